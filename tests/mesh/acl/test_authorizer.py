"""What a caller may do, against a naive reading of the same rules."""

import random
import re
from itertools import combinations

import pytest

from mesh.acl.authorizer import ALLOW_ALL, RESOURCES, WITHOUT_NAMES, AclAuthorizer, Rule
from mesh.acl.builtin import BUILTIN_POLICIES, node_identity, service_identity
from mesh.errors import PermissionDenied
from mesh.model.security.acl import GLOBAL_MANAGEMENT

STRENGTH = {"deny": 0, "read": 1, "list": 2, "write": 3}
PRECEDENCE = ("deny", "write", "list", "read")


def authorizer_with(*rules: tuple, **options) -> AclAuthorizer:
    """Each rule: resource, name (a prefix ends with *), level."""
    made = [Rule(resource, name.removesuffix("*"), name.endswith("*"), level) for resource, name, level in rules]
    return AclAuthorizer(made, **options)


def test_an_exact_rule_wins_over_a_matching_prefix():
    mine = authorizer_with(("key", "a/*", "deny"), ("key", "a/b", "write"))
    assert mine.allows("key", "write", "a/b")
    assert not mine.allows("key", "read", "a/c")


def test_the_longest_prefix_decides():
    mine = authorizer_with(("key", "*", "write"), ("key", "a/*", "read"), ("key", "a/b/*", "deny"))
    assert mine.allows("key", "write", "b")
    assert mine.allows("key", "read", "a/")
    assert not mine.allows("key", "write", "a/")
    assert not mine.allows("key", "read", "a/b/c")


@pytest.mark.parametrize(("winner", "loser"), list(combinations(PRECEDENCE, 2)))
def test_rules_for_one_name_combine_as_deny_write_list_read(winner, loser):
    for first, second in ((winner, loser), (loser, winner)):
        mine = authorizer_with(("key", "a*", first), ("key", "a*", second))
        for access in ("read", "list", "write"):
            assert mine.allows("key", access, "a") == (STRENGTH[winner] >= STRENGTH[access])


def test_an_identity_takes_no_permission_from_a_management_token():
    management = BUILTIN_POLICIES[GLOBAL_MANAGEMENT].rules
    mine = AclAuthorizer((*management, *service_identity("web"), *node_identity("n1")))
    assert mine.allows_all("service", "write")
    assert mine.allows_all("node", "write")
    assert mine.allows("intention", "write", "db")
    assert not mine.allows("intention", "write", "web")  # as in Consul: the identity's exact rule has no `intentions`


def test_write_includes_list_and_list_includes_read():
    mine = authorizer_with(("key", "a*", "list"))
    assert [mine.allows("key", access, "ab") for access in ("read", "list", "write")] == [True, True, False]


def test_a_service_rule_grants_intention_read_but_never_write():
    mine = authorizer_with(("service", "*", "read"), ("intention", "*", "write"), ("service", "web", "write"))
    assert mine.allows("intention", "write", "db")
    assert mine.allows("intention", "read", "web")
    assert not mine.allows("intention", "write", "web")
    assert not authorizer_with(("service", "web", "deny"), default="allow").allows("intention", "read", "web")


def test_a_wildcard_intention_is_read_with_any_permission_and_written_with_permission_on_all():
    one = authorizer_with(("service", "web", "write"), ("intention", "web", "write"))
    assert one.allows("intention", "read", "*")
    assert not one.allows("intention", "write", "*")
    most = authorizer_with(("intention", "*", "write"), ("intention", "web", "read"))
    assert not most.allows("intention", "write", "*")
    assert authorizer_with(("intention", "*", "write")).allows("intention", "write", "*")


def test_operator_is_the_fallback_for_mesh_and_peering_permissions():
    mine = authorizer_with(("operator", "", "write"), ("mesh", "", "read"))
    assert mine.allows("peering", "write")
    assert mine.allows("mesh", "read")
    assert not mine.allows("mesh", "write")


def test_no_default_policy_grants_acl_permissions():
    assert not authorizer_with(default="allow").allows("acl", "read")
    assert authorizer_with(default="allow").allows("operator", "write")
    assert all(ALLOW_ALL.allows(resource, "write", "any") for resource in RESOURCES)
    assert all(ALLOW_ALL.allows_all(resource, "write") for resource in RESOURCES)


def test_writing_a_tree_needs_write_on_every_possible_key_in_it():
    mine = authorizer_with(("key", "a/*", "write"), ("key", "a/b/c", "read"))
    assert mine.allows_tree("a/x")
    assert not mine.allows_tree("a/")
    assert not mine.allows_tree("a/b")
    assert not mine.allows_tree("")
    assert not mine.allows_all("key", "write")
    assert mine.allows_any("key", "write")


def test_a_denial_does_not_advise_granting_more_to_a_host():
    host = AclAuthorizer((), accessor="6a121b2c-0000-4000-8000-000000000001", host="host1")
    assert str(host.denial("acl", "write")).endswith(
        "lacks permission 'acl:write'. It is the token of the host host1: run this on a server instead"
    )


def test_a_denial_has_the_text_that_clients_match():
    accessor = "6a121b2c-0000-4000-8000-000000000001"
    mine = authorizer_with(accessor=accessor)
    with pytest.raises(PermissionDenied) as caught:
        mine.require("service", "write", 'we"b')
    assert str(caught.value) == (
        f"Permission denied: token with AccessorID '{accessor}' lacks permission 'service:write' on \"we\\\"b\"."
        f" To grant it: mesh acl grant {accessor} service:write 'we\"b'"
    )
    with pytest.raises(PermissionDenied, match=re.escape("anonymous token lacks permission 'operator:read'. The")):
        authorizer_with().require("operator", "read")
    assert str(mine.denial("node", "read")).endswith("node:read -prefix")
    assert str(mine.denial("key", "write", "a/", is_prefix=True)).endswith("key:write a/ -prefix")
    assert str(mine.denial("intention", "write", "*")).endswith("intention:write -prefix")
    assert "To grant" not in str(mine.denial("key", "read", "a\nb"))  # nobody pastes a line that is two
    assert "To grant" not in str(authorizer_with(accessor="agent of node n1").denial("key", "read", "a"))


def naive(rules: list[Rule], default: str, resource: str, name: str) -> int:
    """By trying every rule, from the weakest claim to the strongest."""
    mine = [rule for rule in rules if rule.resource == resource]
    if resource in ("mesh", "peering") and not mine:
        return naive(rules, default, "operator", name)
    if resource == "intention":
        taken = {(rule.name, rule.is_prefix) for rule in mine}
        services = [rule for rule in rules if rule.resource == "service" and (rule.name, rule.is_prefix) not in taken]
        mine += [rule._replace(level="deny" if rule.level == "deny" else "read") for rule in services]
    for length in (None, *range(len(name), -1, -1)):
        fitting = [
            rule.level
            for rule in mine
            if (
                not rule.is_prefix and rule.name == name
                if length is None
                else rule.is_prefix and rule.name == name[:length]
            )
        ]
        if fitting:
            return STRENGTH[next(level for level in PRECEDENCE if level in fitting)]
    return 3 if default == "allow" and resource != "acl" else 0


@pytest.mark.parametrize("seed", range(200))
def test_the_authorizer_agrees_with_a_naive_implementation(seed):
    chance = random.Random(seed)
    names = ["", "a", "aa", "ab", "aab", "b", "ba", "é"]
    rules = []
    for _ in range(chance.randrange(40)):
        resource = chance.choice(["key", "service", "intention", "operator", "mesh", "peering", "acl"])
        is_named = resource not in WITHOUT_NAMES
        rules.append(
            Rule(resource, chance.choice(names) if is_named else "", is_named and chance.random() < 0.5,
                 chance.choice(["deny", "read", "write", *(["list"] if resource == "key" else [])]))
        )  # fmt: skip
    default = chance.choice(["allow", "deny"])
    mine = AclAuthorizer(rules, default=default)
    universe = [*names, "aaa", "abab", "c"]
    for resource in ("key", "service", "intention", "operator", "mesh", "peering", "acl"):
        levels = {
            name: naive(rules, default, resource, name)
            for name in (universe if resource not in WITHOUT_NAMES else [""])
        }
        for name, strength in levels.items():
            for access in ("read", "list", "write"):
                assert mine.allows(resource, access, name) == (strength >= STRENGTH[access]), (resource, access, name)
    for prefix in names:
        # a name that no rule is about stands for all the others below its prefix
        below = [name for name in [*names, *(name + "~" for name in names), prefix + "~"] if name.startswith(prefix)]
        assert mine.allows_tree(prefix) == all(naive(rules, default, "key", name) == 3 for name in below)
    everywhere = [naive(rules, default, "intention", name) for name in [*names, *(name + "~" for name in names)]]
    assert mine.allows("intention", "write", "*") == (min(everywhere) == 3)
    assert mine.allows("intention", "read", "*") == (max(everywhere) >= 1)
