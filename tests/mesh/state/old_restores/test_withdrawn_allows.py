"""A restore in an old log revives no deleted allow, permission or peering, unless the operator asks for that."""

import pytest

from mesh.model.command import AclSet, IntentionDefaultSet, IntentionUpsert, PeeringSet
from mesh.model.config.config_entry import RESOURCE
from mesh.model.intentions.intention import Intention
from mesh.model.remote.peering import Peering, PeeringSecrets
from mesh.model.remote.remotes import RemoteCluster
from mesh.model.security.acl import AclPolicy, AclRole, Grants, Rule
from tests.mesh.state.restores import enforced, policy, restore, restore_report, rules, token
from tests.mesh.state.restores import old_cluster as cluster

DENY = IntentionDefaultSet("deny")


def acl_policy(policy_id, *texts, name="", **fields):
    parsed = tuple(Rule("key", prefix, True, level) for prefix, level in map(str.split, texts))
    return AclSet(AclPolicy(policy_id, name or policy_id, rules=parsed, **fields))


def peering(peering_id="first", state="ACTIVE", secret="old"):
    row = Peering("east", peering_id, state)
    return PeeringSet(row, 0, PeeringSecrets(stream=secret), RemoteCluster(row.origin))


@pytest.mark.parametrize(
    ("saved", "running", "restored"),
    [
        (["web db allow"], [], []),
        (["* db allow"], ["web db allow", "web api allow"], ["web db allow"]),
        (["web db allow"], ["* db allow"], ["web db allow"]),
        (["* db deny", "web db allow"], [], ["* db deny"]),
    ],
    ids=["deleted", "narrowed", "widened", "a deleted deny"],
)
def test_a_deleted_allow_stays_deleted_and_its_replacement_stays(saved, running, restored):
    assert enforced(restore(cluster(DENY, *rules(*running)), cluster(DENY, *rules(*saved)))) == set(restored)


def test_under_a_default_allow_a_deny_returns_with_its_exceptions():
    saved = "* db deny", "web db allow"
    assert enforced(restore(cluster(IntentionDefaultSet("allow")), cluster(*rules(*saved)))) == set(saved)


def test_an_allow_that_was_limited_to_a_path_stays_limited():
    limited = Intention("web", "db", None, ({"Action": "allow", "HTTP": {"PathPrefix": "/public"}},))
    store = restore(cluster(DENY, IntentionUpsert(limited)), cluster(DENY, *rules("web db allow")))
    assert store.intentions.get("web", "db").permissions == limited.permissions


def test_a_narrowed_allow_policy_stays_narrowed():
    current = cluster(policy("ALLOW", "GET"))
    expected = [entry.body for entry in current.store.config.of_kind(RESOURCE)]
    store = restore(current, cluster(policy("ALLOW", "GET", "PUT")))
    assert [entry.body for entry in store.config.of_kind(RESOURCE)] == expected


@pytest.mark.parametrize(
    ("running", "stays"),
    [
        (acl_policy("p", "app read"), True),
        (acl_policy("p", "other write"), True),
        (acl_policy("p", "app write", "app/secret read"), True),
        (acl_policy("p", "app write", "other deny"), True),
        (acl_policy("p", "app write", datacenters=("dc2",)), True),
        (acl_policy("p", "app write", "other read"), False),
    ],
)
def test_a_policy_keeps_its_current_version_if_it_has_lost_a_permission(running, stays):
    saved = acl_policy("p", "app write")
    (row,) = restore(cluster(running), cluster(saved)).acl.select("policy")
    expected = (running if stays else saved).row
    assert (row.rules, row.datacenters) == (expected.rules, expected.datacenters)


@pytest.mark.parametrize(("policies", "stays"), [(("less",), True), (("p", "less"), True), (("p", "more"), False)])
def test_a_token_and_a_role_keep_the_policies_that_narrowed_them(policies, stays):
    def holders(*policy_ids):
        return token("t", *policy_ids), AclSet(AclRole("r", "r", grants=Grants(policy_ids)))

    wide, later = acl_policy("p", "app write"), (acl_policy("less", "app/a read"), acl_policy("more", "b read"))
    acl = restore(cluster(wide, *later, *holders(*policies)), cluster(wide, *holders("p"))).acl
    assert {acl.rows[key].grants.policies for key in (("token", "t"), ("role", "r"))} == {policies if stays else ("p",)}
    assert bool(acl.select("policy", "less")) == stays


def test_a_deleted_policy_leaves_its_name_to_its_successor():
    current, backup = (
        cluster(acl_policy("new", "a read", name="app")),
        cluster(acl_policy("old", "a write", name="app")),
    )
    assert [row.policy_id for row in restore(current, backup).acl.select("policy")] == ["new"]


@pytest.mark.parametrize("running", [peering(state="DELETING"), peering(secret="new"), peering("second", secret="new")])
def test_a_peering_regains_no_earlier_secret(running):
    current = cluster(running)
    expected = dict(current.store.peerings.secrets), set(current.store.remotes.clusters)
    store = restore(current, cluster(peering()))
    assert (store.peerings.secrets, set(store.remotes.clusters)) == expected
    assert store.peerings.rows["east"].peering_id == running.peering.peering_id


def test_the_report_lists_what_stays_withdrawn_and_the_flag_brings_it_back():
    role = AclSet(AclRole("r", "r", grants=Grants(("p",))))
    backup = cluster(DENY, *rules("web db allow"), policy("ALLOW", "GET"), peering(), acl_policy("p", "a read"), role)
    current = cluster(DENY)
    report = restore_report(current, backup)
    lines = {"intention web => db (allow)", "AuthorizationPolicy/default/guard", "peering east"}
    lines |= {"ACL policy p", "ACL role r"}
    assert (set(report.withheld), report.returned, current.store.remotes.clusters) == (lines, (), {})
    report = restore_report(cluster(DENY), backup, reverts_access=True)
    assert (set(report.returned), report.withheld) == (lines, ())
