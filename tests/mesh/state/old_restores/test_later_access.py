"""A restore in an old log keeps deleted tokens deleted and later denies in effect, and locks no operator out."""

import pytest
from msgspec.structs import replace

from mesh.model.command import (
    AclBootstrap,
    AclCopy,
    AclSet,
    ConfigEntrySet,
    EntriesApply,
    IntentionUpsert,
)
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import OWNER_KEY
from mesh.model.formats import Level
from mesh.model.intentions.intention import MODE_KEY, Intention
from mesh.model.security.acl import ANONYMOUS_ACCESSOR, AclAuthMethod, AclPolicy, AclRole, AclSource, AclToken, Grants
from mesh.model.security.users import User
from tests.mesh.state.restores import enforced, policy, restore, restore_report, rules, token
from tests.mesh.state.restores import old_cluster as cluster

AUDIT = {MODE_KEY: "audit"}


def tokens(fsm):
    return {row.accessor for row in fsm.store.acl.select("token")} - {ANONYMOUS_ACCESSOR}


def test_a_deleted_token_stays_deleted_and_its_replacement_stays_with_its_role_and_policy():
    policy, role = AclSet(AclPolicy("p", "app")), AclSet(AclRole("r", "apps", grants=Grants(("p",))))
    current = cluster(token("same"), policy, role, AclSet(AclPolicy("u", "unused")), token("new", roles=("r",)))
    report = restore_report(current, cluster(token("same"), token("leaked")))
    assert tokens(current) == {"same", "new"}
    assert [row.name for row in current.store.acl.select("policy")] == ["app"]
    assert (report.returned, report.withheld) == ((), ("ACL token leaked",))
    assert report.kept == ("ACL policy app", "ACL role apps", "ACL token new")


def test_a_policy_that_was_created_again_keeps_its_name():
    current = cluster(token("old", "first"), AclSet(AclPolicy("second", "app")), token("new", "second"))
    report = restore_report(current, cluster(AclSet(AclPolicy("first", "app")), token("old", "first")))
    assert [row.name for row in current.store.acl.select("policy")] == ["app-restored-101", "app"]
    assert "is now app-restored-101" in report.kept[0]


def test_an_edit_that_withdraws_nothing_is_undone():
    current = cluster(AclSet(AclPolicy("p", "app", text="mistake")), token("old", "p"), token("new", "p"))
    report = restore_report(current, cluster(AclSet(AclPolicy("p", "app", text="good")), token("old")))
    assert report.returned == ("ACL policy app, as it was", "ACL token old, as it was")


def test_a_later_login_ends_with_its_later_auth_method():
    earlier, later = (AclSet(AclAuthMethod(name, "jwt")) for name in ("earlier", "later"))
    current = cluster(earlier, later, token("a", auth_method="earlier"), token("b", auth_method="later"))
    restore(current, cluster(earlier))
    assert tokens(current) == {"a"}


def test_a_backup_from_before_the_bootstrap_allows_no_second_one():
    assert restore(cluster(AclBootstrap(AclToken("first", "secret"))), cluster()).acl.bootstrapped_at


def test_a_secondary_keeps_its_local_tokens_and_its_copies():
    policy = AclPolicy("of primary", "app")
    copies = AclCopy(AclSource("primary", 5), (policy, AclToken("global", "", digest=b"d")), ())
    current = cluster(AclSet(AclPolicy("local", "app")), copies, token("new", "local", "of primary", is_local=True))
    restore_report(current, cluster(token("leaked", is_local=True)), operator="global")
    assert tokens(current) == {"global", "new"}
    assert current.store.acl.copies == {("policy", "of primary"), ("token", "global")}
    assert len(current.store.acl.select("policy")) == 2


@pytest.mark.parametrize(
    ("current", "options"),
    [
        ({}, {"reverts_access": True}),
        ({"cluster_id": "two"}, {}),
        ({"level": Level.ONE_SET_OF_DEFAULTS - 1}, {}),
    ],
    ids=["on request", "a new cluster", "an old log"],
)
def test_the_snapshots_tokens_and_rules_replace_the_current_ones(current, options):
    fsm = cluster(token("new"), *rules("web db deny"), **current)
    report = restore_report(fsm, cluster(token("old"), *rules("web db allow"), level=fsm.store.formats), **options)
    assert (tokens(fsm), enforced(fsm.store)) == ({"old"}, {"web db allow"})
    assert report.withheld == report.kept == ()


def test_a_new_cluster_with_the_lost_ones_ca_withholds_no_token():
    current = cluster(began_at_s=2.0)
    restore(current, cluster(token("old")))
    assert tokens(current) == {"old"}


@pytest.mark.parametrize("reverts_access", [False, True])
@pytest.mark.parametrize("cluster_id", ["one", "two"])
@pytest.mark.parametrize("saved", [(), (token("operator"),), (AclSet(AclToken("twin", "secret of operator")),)])
def test_the_operator_keeps_its_token_and_permissions(saved, cluster_id, reverts_access):
    current = cluster(AclSet(AclPolicy("p", "admin", text="acl write")), token("operator", "p"), cluster_id=cluster_id)
    backup = cluster(AclSet(AclPolicy("p", "admin", text="acl read")), *saved)
    restore_report(current, backup, operator="operator", reverts_access=reverts_access)
    assert current.store.acl.token_of("secret of operator").grants.policies == ("p",)
    assert current.store.acl.select("policy", "p")[0].text == "acl write"


@pytest.mark.parametrize(
    ("saved", "running", "restored"),
    [
        (["web db allow", "cron db allow"], ["web db deny", "new db allow"], ["web db deny"]),
        (["web db deny"], ["web db allow"], ["web db deny"]),
        (["old db allow", "bad db deny"], ["* db deny", "new db allow"], ["* db deny", "new db allow", "bad db deny"]),
        (["* db deny", "web db allow"], ["* db deny"], ["* db deny"]),
        (
            ["* db allow", "cron db allow"],
            ["web * deny", "web api allow"],
            ["web * deny", "web api allow"],
        ),
        (["web db allow"], ["* * deny", "cron * allow"], ["* * deny", "cron * allow"]),
        (
            ["user:invited/ann db allow"],
            ["* db deny", "user:invited/ann api allow"],
            ["* db deny"],
        ),
    ],
    ids=["a pair", "a lifted deny", "exceptions", "an earlier deny", "a caller", "everything", "a user"],
)
def test_later_denies_stay_with_their_exceptions(saved, running, restored):
    assert enforced(restore(cluster(*rules(*running)), cluster(*rules(*saved)))) == set(restored)


def test_the_report_has_each_intention_that_differs_from_the_snapshot():
    report = restore_report(cluster(*rules("* db deny", "new db allow")), cluster(*rules("old db allow")))
    assert report.kept == ("intention * => db (deny)", "intention new => db (allow)")
    assert (report.withheld, report.returned) == (("intention old => db (allow)",), ())


def test_a_later_deny_of_a_path_stays():
    deny = Intention("web", "db", None, ({"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},))
    store = restore(cluster(IntentionUpsert(deny)), cluster(*rules("web db allow")))
    assert store.intentions.get("web", "db").permissions == deny.permissions


def intentions_entry(action, meta):
    return ConfigEntry(SERVICE_INTENTIONS, "db", {"Sources": [{"Name": "web", "Action": action}]}, meta)


def test_audit_mode_does_not_return():
    defaults = ConfigEntry("service-defaults", "db", {}, AUDIT)
    backup = cluster(ConfigEntrySet(defaults), ConfigEntrySet(intentions_entry("deny", AUDIT)))
    store = restore(cluster(ConfigEntrySet(replace(defaults, meta={})), *rules("web db deny")), backup)
    assert (enforced(store), store.config.get("service-defaults", "db").meta) == ({"web db deny"}, {})


def test_an_owners_deny_stays_its_owners():
    current, backup = (
        cluster(EntriesApply(written=(intentions_entry(action, {OWNER_KEY: "k8s"}),), owner="k8s"))
        for action in ("deny", "allow")
    )
    store = restore(current, backup)
    assert (enforced(store), store.intentions.entries["db"].shared) == ({"web db deny"}, {})


@pytest.mark.parametrize(
    ("saved", "running", "stays"),
    [
        ((), ("DENY", "PUT"), True),
        (("DENY", "PUT"), ("DENY", "PUT", "POST"), True),
        (("DENY", "PUT", "POST"), ("DENY", "PUT"), False),
        ((), ("ALLOW", "PUT"), False),
    ],
)
def test_a_policy_stays_if_it_denies_more(saved, running, stays):
    current, backup = cluster(policy(*running)), cluster(policy(*saved)) if saved else cluster()
    expected = [entry.body for entry in (current if stays else backup).store.config.of_kind(RESOURCE)]
    report = restore_report(current, backup)
    assert [entry.body for entry in current.store.config.of_kind(RESOURCE)] == expected
    assert report.kept == ("AuthorizationPolicy/default/guard",) * stays


def test_a_renewed_login_stays_unless_it_has_permissions():
    user = User(name="user:invited/ann")
    current = cluster(token("renewed", user=user), token("admin", "all", user=user))
    assert list(restore(current, cluster(token("old", user=user))).acl.user_logins) == ["renewed"]
