"""What is remembered of callers while a cluster only warns, and the policy that comes of it."""

from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.commands import require_write
from mesh.acl.entries import may_read
from mesh.acl.rules import read_rules
from mesh.acl.secrets import shown_check
from mesh.acl.suggestion import SINGLE_NAMES_MAX, least_rules
from mesh.acl.text import rules_text
from mesh.acl.usage import NAMES_MAX, NOTES_MAX, Usage, merge_records, with_current_rules
from mesh.model.catalog import Service
from mesh.model.check import Check, CheckDefinition
from mesh.model.command import Deregister
from mesh.model.security.acl import Rule
from mesh.state.store import Store
from mesh.subscriptions.propagation import require_writer

ALLOWED = AclAuthorizer([Rule("key", "a/", is_prefix=True, level="read")], accessor="app")


def used(*uses: tuple[str, str, str]) -> Usage:
    usage = Usage()
    for resource, access, name in uses:
        assert usage.recording(ALLOWED).allows(resource, access, name) == (resource != "acl")
    return usage


def test_warn_mode_allows_all_but_token_operations_and_marks_would_be_denials():
    usage = used(("key", "read", "a/b"), ("key", "read", "a/b"), ("key", "write", "a/b"), ("acl", "read", ""))
    found = [(note.resource, note.access, note.name, note.refused, note.count) for note in usage.notes()]
    assert found == [("key", "read", "a/b", False, 2), ("key", "write", "a/b", True, 1)]
    usage.recording(ALLOWED).require("operator", "write")
    assert usage.recording(ALLOWED).allows_tree("z")


def test_a_probe_gets_the_decision_of_warn_mode_and_is_not_recorded():
    usage = Usage()
    probe = usage.recording(ALLOWED).unrecorded
    assert (probe.allows("key", "write", "b"), probe.allows("acl", "write")) == (True, False)
    assert ALLOWED.unrecorded is ALLOWED
    of_probe = Usage(is_probe=lambda: True)
    of_probe.recording(ALLOWED).require("operator", "read")
    assert usage.notes() == of_probe.notes() == ()


def test_a_write_permission_that_a_request_can_do_without_is_not_recorded():
    usage = Usage()
    caller, store = usage.recording(ALLOWED), Store()
    store.catalog.services["n1", "web"] = Service("web", "web")
    check = Check("n1", "c", "c", service_id="web", service_name="web", definition=CheckDefinition(body="secret"))
    assert shown_check(caller, check) is check
    assert may_read(caller, "jwt-provider", "okta")
    require_writer(caller)
    require_write(store, caller, Deregister("n1", "web"))
    assert [(note.resource, note.name) for note in usage.notes() if note.access == "write"] == [("service", "web")]


def test_a_use_is_no_longer_denied_once_its_token_has_the_suggested_policy():
    usage = used(("key", "write", "b"), ("node", "read", "n1"))
    usage.recording(ALLOWED).allows_tree("c/")
    usage.recording(ALLOWED).allows_all("service", "read")
    assert all(with_current_rules(note, ALLOWED).refused for note in usage.notes())
    extended = AclAuthorizer(least_rules(usage.notes()))
    assert not any(with_current_rules(note, extended).refused for note in usage.notes())


def test_unbounded_names_are_recorded_as_one():
    usage = used(*(("key", "read", f"k{number}") for number in range(3 * NAMES_MAX)))
    notes = usage.notes()
    assert len(notes) == NAMES_MAX + 1
    assert sum(note.count for note in notes) == 3 * NAMES_MAX
    assert any(note.is_prefix and note.name == "" for note in notes)
    for number in range(2 * NOTES_MAX):
        usage.note(f"t{number}", "key", "read", "k", is_prefix=False, refused=True)
    assert len(usage.notes()) == NOTES_MAX


def test_the_same_use_at_two_agents_is_merged():
    usage = used(("key", "read", "a"))
    (note,) = merge_records((*usage.notes(), *usage.notes()))
    assert note.count == 2


def suggested(*uses: tuple[str, str, str]) -> set[Rule]:
    rules = least_rules(used(*uses).notes())
    with_policies = AclAuthorizer(rules)
    assert all(with_policies.allows(*use) for use in uses)
    return set(rules)


def test_the_policy_covers_the_recorded_use_and_no_other_name():
    assert suggested(("service", "write", "web"), ("service", "read", "web"), ("service", "read", "db")) == {
        Rule("service", "web", is_prefix=False, level="write"),
        Rule("service", "db", is_prefix=False, level="read"),
    }
    assert suggested(("intention", "write", "web")) == {
        Rule("intention", "web", is_prefix=False, level="write"),
        Rule("service", "web", is_prefix=False, level="read"),
    }
    assert suggested(("intention", "read", "web")) == {Rule("service", "web", is_prefix=False, level="read")}


def test_many_names_become_one_rule_which_weaker_ones_do_not_undo():
    many = [("key", "write", f"app/{number}") for number in range(SINGLE_NAMES_MAX + 1)]
    assert suggested(*many, ("key", "read", "app/0"), ("key", "read", "other")) == {
        Rule("key", "app/", is_prefix=True, level="write"),
        Rule("key", "other", is_prefix=False, level="read"),
    }


def test_many_names_never_become_all_keys_or_all_writes():
    carts = [("key", "write", f"carts/{number}") for number in range(3 * NAMES_MAX)]
    assert suggested(*carts, ("key", "write", "locks/migration")) == {
        Rule("key", "carts/", is_prefix=True, level="write"),
        Rule("key", "locks/", is_prefix=True, level="write"),
    }
    for resource, access in (("key", "read"), ("service", "write")):
        assert not any(rule.is_prefix for rule in suggested(*((resource, access, name) for name in "abcdefghij")))


def test_unbounded_folders_are_recorded_as_one():
    assert len(used(*(("key", "read", f"{number}/a") for number in range(3 * NAMES_MAX))).notes()) == 2 * NAMES_MAX + 1


def test_the_suggestion_is_a_valid_policy():
    usage = used(("key", "write", "a"), ("intention", "write", "*"))
    assert usage.recording(ALLOW_ALL).allows("acl", "read")
    rules = least_rules(usage.notes())
    assert 'key "a" {\n  policy = "write"\n}' in rules_text(rules)
    tree = {
        "acl": "read", "key": {"a": {"policy": "write"}},
        "service_prefix": {"": {"policy": "read", "intentions": "write"}},
    }  # fmt: skip
    assert set(read_rules(tree)) == {
        rule._replace(is_prefix=False) if rule.resource == "acl" else rule for rule in rules
    }
