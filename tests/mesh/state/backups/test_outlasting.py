"""A restore replaces rules and keys exactly. Credentials, what running hosts hold, and three settings outlast it."""

import random

import pytest
from msgspec.structs import replace

from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import SERF_HEALTH_ID, Check
from mesh.model.command import (
    AclBootstrap,
    AclCopy,
    AclDelete,
    AclModeSet,
    AclSet,
    CaRootsSet,
    ConfigEntryDelete,
    ConfigEntrySet,
    Deregister,
    FormatsBegin,
    IntentionDefaultSet,
    IntentionDelete,
    IntentionUpsert,
    KvDelete,
    KvSet,
    LabelCallersSet,
    PeeringDelete,
    PeeringSet,
    Register,
    RestoreChunk,
    VirtualIpsAssign,
    VirtualIpsBegin,
)
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, RESOURCE, ConfigEntry
from mesh.model.formats import LEVEL, Level, level_of
from mesh.model.intentions.intention import MODE_KEY, Intention
from mesh.model.intentions.learning import periods_of
from mesh.model.remote.peering import Peering, PeeringSecrets
from mesh.model.security.acl import (
    AclAuthMethod,
    AclBindingRule,
    AclMode,
    AclPolicy,
    AclRole,
    AclSource,
    AclToken,
    Grants,
    Rule,
)
from mesh.model.security.users import ADDED_MARK, User
from mesh.state.backups.returning_access import ending_access
from mesh.state.snapshot import restore_store
from mesh.state.tables import deletions
from tests.mesh.state.backups.timeline import Timeline
from tests.mesh.state.restores import CA, enforced, policy, rules, state, token

OLD = Level.EXACT_RESTORES - 1
ANN = "user:invited/ann"
SERVICES = ("web", "api", "db", "*")


def deleted(*accessors):
    return AclDelete("token", accessors)


def acl_policy(policy_id, level, *, resource="key", name=""):
    return AclSet(AclPolicy(policy_id, name or policy_id, rules=(Rule(resource, "", resource == "key", level),)))


def new_cluster(*commands):
    """Return a cluster with another CA."""
    timeline = Timeline()
    timeline.fsm = state(CaRootsSet("two", (replace(CA.roots[0], root_id="b"),), cas_index=0), cluster_id="two")
    timeline.store = timeline.fsm.store
    timeline.write(*commands)
    return timeline


# -- rules and keys


def rules_and_keys(store):
    def plain(row):
        return replace(row, create_index=0, modify_index=0)

    shared = (row for kind in ("policy", "role") for row in store.acl.select(kind) if not row.name.startswith("app"))
    return (
        {key: row.value for key, row in store.kv.rows.items()},
        {key: plain(row) for key, row in store.intentions.rows.items()},
        {key: (row.body, row.meta) for key, row in store.config.rows.items() if key != CLUSTER_DEFAULTS},
        [*map(plain, shared), *map(plain, store.acl.select("binding-rule"))],
    )


def random_write(pick):
    source, destination, name = pick((*SERVICES, ANN)), pick(SERVICES), pick("abc")
    return pick((
        KvSet(name, pick((b"1", b"2"))),
        KvDelete(name),
        *rules(f"{source} {destination} allow", f"{source} {destination} deny"),
        IntentionDelete(source, destination),
        ConfigEntrySet(ConfigEntry("service-defaults", name, {}, pick(({}, {MODE_KEY: "audit"})))),
        ConfigEntryDelete(*pick((("service-defaults", name), (RESOURCE, "AuthorizationPolicy/default/guard")))),
        POLICIES[pick(range(len(POLICIES)))],
        acl_policy(name, pick(("deny", "read", "write"))),
        AclSet(AclRole(name, name, grants=Grants((pick("abc"),)))),
        AclSet(AclBindingRule(name, "sso", "role", pick("abc"))),
        AclDelete(pick(("policy", "role", "binding-rule")), (name,)),
    ))  # fmt: skip


POLICIES = [policy(action, *methods) for action in ("ALLOW", "DENY") for methods in (["GET"], ["GET", "PUT"])]


@pytest.mark.parametrize("seed", range(40))
def test_any_two_backups_in_either_order_give_the_seconds_rules_and_keys_and_a_rotated_token_works(seed):
    rng = random.Random(seed)
    cluster = Timeline(acl_policy("app-0", "write"), token("0", "app-0"), level=rng.choice((LEVEL, OLD)))
    backups, app, app_policy = [], 0, "app-0"
    for _ in range(60):
        match rng.randrange(12):
            case 0:  # a rotation, sometimes with a new policy
                app += 1
                if rng.random() < 0.5:
                    cluster.write(AclDelete("policy", (app_policy,)), acl_policy(app_policy := f"app-{app}", "write"))
                cluster.write(token(str(app), app_policy), deleted(str(app - 1)))
            case 1 | 2:
                backups.append((cluster.save(), rules_and_keys(cluster.store)))
            case 3 if backups:
                cluster.write(FormatsBegin(LEVEL))
                pair = rng.choices(backups, k=2)
                for backup, expected in (*pair, *reversed(pair)):
                    cluster.restore(backup)
                    assert rules_and_keys(cluster.store) == expected
                    assert cluster.tokens() == {str(app)}
                    (policy_id,) = cluster.store.acl.token_of(f"secret of {app}").grants.policies
                    assert cluster.store.acl.select("policy", policy_id)[0].rules[0].level == "write"
            case _:
                cluster.apply(random_write(rng.choice))


def test_a_restored_primary_serves_an_index_for_which_a_new_secondary_can_wait():
    cluster = Timeline(*rules("web db allow"))
    cluster.restore(cluster.save())
    assert cluster.store.entry_changes.last == cluster.fsm.applied_index


def test_the_acl_mode_a_default_deny_and_stopped_learning_stay():
    learning = ConfigEntry(*CLUSTER_DEFAULTS, {"Config": {}}, {"mesh-learn/mesh": "60"})
    cluster = Timeline(AclModeSet(AclMode("warn")), ConfigEntrySet(learning))
    backup = cluster.save()
    cluster.write(AclModeSet(AclMode("deny")), IntentionDefaultSet("deny"), ConfigEntrySet(replace(learning, meta={})))
    assert cluster.restore(backup, reverts_access=True).withheld == ("learning for mesh",)
    assert (cluster.store.acl.mode.mode, cluster.store.intention_default) == ("deny", "deny")
    assert periods_of(cluster.store.config.get(*CLUSTER_DEFAULTS)) == {}


def test_the_lists_name_what_ends_and_what_returns():
    cluster = Timeline(*rules("web db deny", "cron db allow"), IntentionDefaultSet("deny"))
    later = Timeline(*rules("web db allow", "new db allow"), token("new"))
    assert ending_access(later.store, cluster.store) == (
        "the default policy becomes deny",
        "intention web => db (deny)",
        "intention new => db (allow) is removed",
        "ACL token new is removed",
    )
    assert later.restore(cluster.save()).returned == ("intention cron => db (allow)",)


def test_a_server_of_the_previous_release_stops_a_restore_at_its_first_chunk():
    assert level_of(RestoreChunk("r", 0, b"", is_exact=True)) == Level.EXACT_RESTORES


# -- credentials


def test_a_deleted_token_stays_deleted_and_a_later_one_stays_with_its_role_and_policy():
    cluster = Timeline(token("same"), token("leaked"))
    backup = cluster.save()
    cluster.write(acl_policy("app", "write"), acl_policy("unused", "write"), deleted("leaked"))
    cluster.write(AclSet(AclRole("r", "apps", grants=Grants(("app",)))), token("new", roles=("r",)))
    report = cluster.restore(backup)
    assert cluster.tokens() == {"same", "new"}
    assert (report.returned, report.withheld) == ((), ("ACL token leaked",))
    assert report.kept == ("ACL policy app", "ACL role apps", "ACL token new")


def test_a_token_that_was_created_again_keeps_its_new_secret():
    cluster = Timeline(token("app"))
    backup = cluster.save()
    cluster.write(deleted("app"), AclSet(AclToken("app", "new secret")))
    cluster.restore(backup)
    assert (cluster.store.acl.token_of("secret of app"), cluster.store.acl.token_of("new secret").accessor) == (
        None,
        "app",
    )


def test_a_token_that_was_created_again_with_its_secret_outlasts_the_backup_that_saw_its_deletion():
    cluster = Timeline(token("pod"), deleted("pod"))
    backup = cluster.save()
    cluster.write(token("pod"))
    for _ in range(2):
        cluster.restore(backup)
        assert cluster.tokens() == {"pod"}


def test_the_backups_policy_keeps_a_name_that_a_later_tokens_policy_has_taken():
    cluster = Timeline(acl_policy("first", "read", name="app"))
    backup = cluster.save()
    cluster.write(AclDelete("policy", ("first",)), acl_policy("second", "write", name="app"), token("new", "second"))
    cluster.restore(backup)
    first, second = cluster.store.acl.select("policy")
    assert (first.name, second.name.startswith("app-kept-"), second.rules[0].level) == ("app", True, "write")


@pytest.mark.parametrize("level", [LEVEL, OLD], ids=["recorded", "before the upgrade"])
def test_a_restores_own_removals_are_no_deletions(level):
    cluster = Timeline(token("old"), level=level)
    first = cluster.save()
    cluster.write(deleted("old"), token("new"), PeeringSet(Peering("east", "1", "ACTIVE"), 0))
    second = cluster.save()
    cluster.write(FormatsBegin(LEVEL))
    cluster.restore(first, reverts_access=True)
    assert (cluster.tokens(), cluster.store.peerings.rows) == ({"old"}, {})
    assert cluster.restore(second).withheld == ()
    assert list(cluster.store.peerings.rows) == ["east"]
    assert cluster.tokens() == ({"new"} if level == LEVEL else {"old", "new"})  # an old backup has no records


def test_a_token_that_was_deleted_before_the_upgrade_stays_deleted():
    cluster = Timeline(token("leaked"), token("same"), level=OLD)
    backup = cluster.save()
    cluster.write(deleted("leaked"), FormatsBegin(LEVEL))
    for _ in range(2):
        assert cluster.restore(backup).withheld == ("ACL token leaked",)
        assert cluster.tokens() == {"same"}


def test_a_deletion_outlasts_the_limit_of_the_records(monkeypatch):
    monkeypatch.setattr(deletions, "RECORDS_MAX", 3)
    cluster = Timeline(token("leaked"), token("same"))
    backup = cluster.save()
    cluster.write(deleted("leaked"), *(one for name in "abcde" for one in (token(name), deleted(name))))
    cluster.restore(backup)
    assert (cluster.tokens(), len(cluster.store.deletions.rows)) == ({"same"}, 3)


@pytest.mark.parametrize("level", [LEVEL, OLD])
def test_a_new_cluster_takes_a_later_backup_after_an_earlier_one(level):
    lost = Timeline(token("old"), level=level)
    first = lost.save()
    lost.write(token("new"))
    cluster = new_cluster()
    cluster.restore(first)
    cluster.restore(lost.save())
    assert cluster.tokens() == {"old", "new"}


@pytest.mark.parametrize("order", [1, -1])
def test_a_new_cluster_learns_the_deletions_in_a_backup(order):
    lost = Timeline(token("old"))
    first = lost.save()
    lost.write(token("new"), deleted("old"))
    cluster = new_cluster()
    for backup in (first, lost.save())[::order]:
        cluster.restore(backup)
    assert cluster.tokens() == {"new"}


def test_a_later_login_ends_with_its_later_auth_method():
    cluster = Timeline(AclSet(AclAuthMethod("earlier", "jwt")))
    backup = cluster.save()
    cluster.write(
        AclSet(AclAuthMethod("later", "jwt")), token("a", auth_method="earlier"), token("b", auth_method="later")
    )
    cluster.restore(backup)
    assert cluster.tokens() == {"a"}


def test_a_backup_from_before_the_bootstrap_allows_no_second_one():
    cluster = Timeline()
    backup = cluster.save()
    cluster.write(AclBootstrap(AclToken("first", "secret")))
    cluster.restore(backup)
    assert cluster.store.acl.bootstrapped_at


def test_a_backup_without_acls_leaves_the_tokens():
    cluster = Timeline(token("app"))
    cluster.restore(b"".join(state(CA).snapshot()()), reverts_access=True)
    assert cluster.tokens() == {"app"}


def test_a_secondary_keeps_its_local_tokens_and_its_copies():
    cluster = Timeline(token("leaked", is_local=True))
    backup = cluster.save()
    copies = AclCopy(AclSource("primary", 5), (AclPolicy("of primary", "app"), AclToken("global", "", digest=b"d")), ())
    cluster.write(deleted("leaked"), AclSet(AclPolicy("local", "app")), copies, token("new", "local", is_local=True))
    cluster.restore(backup, operator="global")
    assert cluster.tokens() == {"global", "new"}
    assert cluster.store.acl.copies == {("policy", "of primary"), ("token", "global")}
    assert len(cluster.store.acl.select("policy")) == 2


@pytest.mark.parametrize("reverts_access", [False, True])
@pytest.mark.parametrize("start", [Timeline, new_cluster])
@pytest.mark.parametrize("saved", [(), (token("operator"),), (AclSet(AclToken("twin", "secret of operator")),)])
def test_the_caller_is_never_locked_out(saved, start, reverts_access):
    backup = Timeline(acl_policy("admin", "read", resource="acl"), *saved).save()
    cluster = start(
        AclModeSet(AclMode("deny")), acl_policy("admin", "write", resource="acl"), token("operator", "admin")
    )
    cluster.restore(backup, operator="operator", reverts_access=reverts_access)
    assert cluster.store.acl.token_of("secret of operator").grants.policies == ("admin",)
    assert cluster.store.acl.select("policy", "admin")[0].rules[0].level == "write"


def test_the_callers_other_policies_are_restored():
    cluster = Timeline(
        acl_policy("admin", "write", resource="acl"), acl_policy("kv", "read"), token("me", "admin", "kv")
    )
    backup = cluster.save()
    cluster.write(acl_policy("kv", "write"))
    cluster.restore(backup, operator="me")
    assert cluster.store.acl.select("policy", "kv")[0].rules[0].level == "read"


@pytest.mark.parametrize("level", [LEVEL, OLD], ids=["recorded", "before the upgrade"])
def test_a_removed_user_stays_removed_unless_credentials_are_rewound(level):
    job = AclSet(AclAuthMethod("ci", "jwt")), AclSet(AclBindingRule("1", "ci", "user", "42", description=ADDED_MARK))
    cluster = Timeline(token("login", user=User(name=ANN)), *job, *rules(f"{ANN} db allow"), level=level)
    backup = cluster.save()
    cluster.write(deleted("login"), AclDelete("auth-method", ("ci",)), IntentionDelete(ANN, "db", level == LEVEL))
    cluster.write(FormatsBegin(LEVEL))
    assert len(cluster.restore(backup).withheld) == 3
    assert (cluster.tokens(), enforced(cluster.store), cluster.store.acl.select("auth-method")) == (set(), set(), ())
    cluster.restore(backup, reverts_access=True)
    assert (cluster.tokens(), enforced(cluster.store)) == ({"login"}, {f"{ANN} db allow"})
    assert cluster.store.acl.select("auth-method", "ci")


def test_the_intention_of_a_user_who_was_added_again_is_a_rule():
    allow = IntentionUpsert(Intention(ANN, "db"))
    cluster = Timeline(allow, IntentionDelete(ANN, "db", removes_user=True), allow)
    backup = cluster.save()
    cluster.write(IntentionDelete(ANN, "db"))
    cluster.restore(backup)
    assert enforced(cluster.store) == {f"{ANN} db allow"}


def peering(cluster, state="ACTIVE", peering_id="1", secret="old"):
    former = cluster.store.peerings.rows.get("east")
    return PeeringSet(
        Peering("east", peering_id, state), former.modify_index if former else 0, PeeringSecrets("", secret)
    )


@pytest.mark.parametrize("is_gone", [False, True])
def test_a_deleted_peering_stays_deleted(is_gone):
    cluster = Timeline()
    cluster.write(peering(cluster))
    backup = cluster.save()
    cluster.write(peering(cluster, "DELETING"))
    if is_gone:
        cluster.write(PeeringDelete("east", cluster.store.peerings.rows["east"].modify_index))
    assert (cluster.restore(backup).withheld, cluster.store.peerings.rows) == (("peering east",), {})
    cluster.restore(backup, reverts_access=True)
    assert cluster.store.peerings.secrets["east"].stream == "old"


@pytest.mark.parametrize("peering_id", ["1", "2"])
def test_a_renewed_peering_keeps_its_secret(peering_id):
    cluster = Timeline()
    cluster.write(peering(cluster))
    backup = cluster.save()
    cluster.write(peering(cluster, peering_id=peering_id, secret="new"))
    assert (cluster.restore(backup).kept, cluster.store.peerings.secrets["east"].stream) == (("peering east",), "new")


# -- what running hosts hold


def sidecar(service, *tags, node="host"):
    proxy = Service(f"{service}-proxy", f"{service}-proxy", kind="connect-proxy", proxy=Proxy(service), tags=tags)
    checks = (Check(node, SERF_HEALTH_ID, "Serf", "passing"),) if node == "host" else ()
    return Register(Node(node, "10.0.0.1"), proxy, checks)


def addresses(store):
    """Return each service's virtual IP, after checking that its instances have the same."""
    found = {row.service: row.address for row in store.catalog.virtual_ips.present()}
    for service in store.catalog.services.values():
        assert service.tagged_addresses["consul-virtual"].address == found[service.proxy.destination_service_name]
    return found


@pytest.mark.parametrize("is_first", [False, True], ids=["with virtual IPs", "before them"])
def test_running_services_keep_their_virtual_ips(is_first):
    cluster, begin = Timeline(sidecar("web")), VirtualIpsBegin("240.0.0.0/4")
    cluster.write(*[begin] * (not is_first))
    backup = cluster.save()
    cluster.write(begin, sidecar("orders", "primary"), sidecar("billing"), VirtualIpsAssign("orders", ("10.9.0.1",)))
    before, table = addresses(cluster.store), cluster.store.catalog.virtual_ips
    cluster.restore(backup)
    assert addresses(cluster.store) == before == {"web": "240.0.0.1", "orders": "240.0.0.2", "billing": "240.0.0.3"}
    assert cluster.store.catalog.virtual_ips.get("orders") == table.get("orders")


@pytest.mark.parametrize("seed", range(20))
def test_no_virtual_ip_passes_to_another_service(seed):
    rng, cluster = random.Random(seed), Timeline(VirtualIpsBegin("240.0.0.0/4"))
    backups, owners = [cluster.save()], {}
    for _ in range(40):
        name, node = rng.choice("abcdefgh"), rng.choice(("host", "external"))
        match rng.randrange(6):
            case 0:
                backups.append(cluster.save())
            case 1:
                cluster.restore(rng.choice(backups))
            case 2:
                cluster.write(Deregister(node, f"{name}-proxy"))
            case _:
                cluster.write(sidecar(name, node=node))
        found = addresses(cluster.store)
        assert found.keys() == {one.proxy.destination_service_name for one in cluster.store.catalog.services.values()}
        assert all(owners.setdefault(address, service) == service for service, address in found.items())
        assert len(set(owners.values())) == len(owners)


def test_a_restored_service_whose_address_was_reused_gets_another():
    cluster = Timeline(VirtualIpsBegin("10.8.0.0/29"), sidecar("old", node="external"))
    backup = cluster.save()
    cluster.write(Deregister("external"), *map(sidecar, "abcdef"), Deregister("host", "a-proxy"))
    before = addresses(cluster.store)
    cluster.restore(backup)
    assert (before["f"], addresses(cluster.store)) == ("10.8.0.1", before | {"old": "10.8.0.2"})


def test_a_new_cluster_skips_the_addresses_that_the_lost_one_assigned_after_its_backup():
    lost = Timeline(VirtualIpsBegin("240.0.0.0/4"), sidecar("web"))
    backup = lost.save()
    lost.write(sidecar("orders"))
    cluster = new_cluster(VirtualIpsBegin("240.0.0.0/4"), sidecar("billing"))
    cluster.restore(backup)
    found = addresses(cluster.store)
    assert found["web"] == addresses(restore_store([backup]))["web"]
    assert found["billing"] not in addresses(lost.store).values()


def test_the_labels_of_running_containers_keep_their_callers():
    def labels(*callers):
        return LabelCallersSet(node="host", service="db", callers=callers)

    cluster = Timeline(sidecar("db"), labels("dropped", "deleted"))
    backup = cluster.save()
    cluster.write(labels("deleted", "added", "never"), IntentionDelete("deleted", "db"), IntentionDelete("never", "db"))
    cluster.restore(backup)
    assert enforced(cluster.store) == {"deleted db allow", "added db allow"}
