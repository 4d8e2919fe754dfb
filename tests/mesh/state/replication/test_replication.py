"""A secondary datacenter follows the primary's entries, except where it overrides them."""

import random

import pytest
from msgspec.structs import replace

from mesh.acl.commands import require_write
from mesh.errors import PermissionDenied, Refused
from mesh.model.command import (
    AclModeSet,
    ConfigEntryDelete,
    ConfigEntrySet,
    EntriesApply,
    EntriesReplicate,
    FormatsBegin,
    IntentionDelete,
    LabelCallersSet,
    ReplicationSet,
)
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import OWNER_KEY
from mesh.model.formats import LEVEL, Level
from mesh.model.intentions.intention import Intention
from mesh.model.intentions.intention_authors import CALLER_DESCRIPTION
from mesh.model.remote.replication import Cursor, Override, Primary, Replica, packed_replicas, unpacked_replicas
from mesh.model.security.acl import AclMode
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.traffic.graph import by_name
from mesh.state.replication import overrides
from mesh.state.replication import replica_batches as batches
from tests.mesh.state.replication_sites import EMPTY, Site, defaults, federation, resource, rule, sources
from tests.support.state.acl_states import authorizer_with


def test_a_change_costs_only_its_own_entry_and_an_equal_state_costs_nothing():
    primary, secondary = federation(EntriesApply(tuple(defaults(f"s{number}") for number in range(200))))
    primary.write(defaults("s7", "grpc"), ConfigEntryDelete("service-defaults", "s8"))
    secondary.fsm.take_changes()
    batch = secondary.pull(primary)
    assert [one.entry.name for one in unpacked_replicas(batch.packed)] == ["s7"]
    assert {key[2] for key in secondary.fsm.take_changes() if key[0] == "config"} == {"s7", "s8"}
    index, secondary.cursor = secondary.index, None  # as after an election
    assert not secondary.pull(primary).packed
    assert (secondary.index, secondary.bodies()) == (index, primary.bodies())


def test_a_batch_of_several_parts_takes_effect_at_one_index_also_across_a_snapshot():
    primary, secondary = federation(defaults("old"))
    router = ConfigEntry("service-router", "api", {"Routes": []})
    primary.write(EntriesApply((router, defaults(), sources("api", web="deny")), (("service-defaults", "old"),)))
    while secondary.pull(primary, bytes_max=1).cursor is None:
        assert (list(secondary.bodies()), secondary.actions()) == ([("service-defaults", "old")], {})
        secondary.fsm.restore(secondary.index, secondary.fsm.snapshot()())()
    assert (secondary.bodies(), secondary.actions()) == (primary.bodies(), primary.actions())
    rows = (*secondary.store.config.rows.values(), *secondary.store.intentions.all())
    assert {row.modify_index for row in rows} == {secondary.index}


def test_an_override_outlasts_the_primarys_changes_and_its_deletion_brings_back_the_latest():
    primary, secondary = federation(defaults())
    assert "is replicated from the primary" in secondary.rejection(ConfigEntryDelete("service-defaults", "API"))
    assert "is replicated" in secondary.rejection(EntriesApply(deleted=(("service-defaults", "api"),)))
    secondary.write(ConfigEntrySet(secondary.store.config.get("service-defaults", "api")))
    assert overrides.overrides(secondary.store) == (Override("service-defaults", "api", is_identical=True),)
    primary.write(defaults(protocol="grpc"))
    secondary.pull(primary)
    assert secondary.bodies() == {("service-defaults", "api"): {"Protocol": "http"}}
    secondary.write(ConfigEntryDelete("service-defaults", "api"))
    assert (secondary.bodies(), overrides.overrides(secondary.store)) == (primary.bodies(), ())


def test_a_local_intention_is_stored_beside_the_primarys_for_other_sources():
    primary, secondary = federation(rule("web", "db"))
    assert "web => db is replicated" in secondary.rejection(IntentionDelete("web", "db"))
    secondary.write(rule("web", "db", "allow"), rule("cron", "db", "allow"))
    primary.write(rule("batch", "db"))
    secondary.pull(primary)
    assert secondary.actions() == {("web", "db"): "allow", ("cron", "db"): "allow", ("batch", "db"): "deny"}
    secondary.write(IntentionDelete("web", "db"))
    assert secondary.actions()["web", "db"] == "deny"
    primary.write(ConfigEntryDelete(SERVICE_INTENTIONS, "db"))
    secondary.pull(primary)
    assert secondary.actions() == {("cron", "db"): "allow"}


def test_a_local_intentions_entry_is_stored_without_the_primarys_intentions():
    primary, secondary = federation(sources("db", web="deny"))
    secondary.write(sources("db", cron="allow"))
    primary.write(rule("batch", "db"))
    secondary.pull(primary)
    assert secondary.actions() == {("cron", "db"): "allow"}
    secondary.write(ConfigEntryDelete(SERVICE_INTENTIONS, "db"))
    assert secondary.actions() == primary.actions()


def test_intentions_keep_their_id_and_a_local_one_gets_the_primarys_jwt_requirement():
    entry = sources("db", web="allow")
    entry = replace(entry, body={**entry.body, "JWT": {"Providers": [{"Name": "okta"}]}})
    primary, secondary = federation(entry, rule("batch", "db", intention_id="id-1"))
    assert secondary.store.intentions.config_entry("db").body == primary.store.intentions.config_entry("db").body
    assert "change its source in the primary" in secondary.rejection(rule("other", "db", intention_id="id-1"))
    secondary.write(rule("cron", "db", "allow"))
    assert secondary.store.intentions.get("cron", "db").asked_token == entry.body["JWT"]


def test_an_intention_for_all_services_of_a_peer_is_replicated():
    entry = ConfigEntry(SERVICE_INTENTIONS, "db", {"Sources": [{"Name": "*", "Peer": "east", "Action": "deny"}]})
    primary, secondary = federation(entry)
    assert secondary.actions() == primary.actions() != {}


def test_keys_exports_and_certificate_orders_stay_in_their_datacenter():
    bundle = resource("Secret", "bundle", ca="public")
    local = [resource(kind) for kind in ("Issuer", "ClusterIssuer", "Certificate", "Order", "AcmeAccount", "Canary")]
    inline = ConfigEntry("inline-certificate", "site", {"Certificate": "public", "PrivateKey": "private"})
    exports = ConfigEntry("exported-services", "default", {"Services": []})
    primary, secondary = federation(bundle, resource("Secret", key="private"), inline, exports, *local)
    assert list(secondary.bodies()) == [bundle.key]
    primary.write(resource("Secret", "bundle", ca="public", key="private"))
    assert not secondary.pull(primary).packed
    assert not secondary.bodies()


def test_the_primarys_owner_does_not_bind_a_secondary_whose_own_owner_may_override():
    owned = (defaults(**{OWNER_KEY: "east"}), sources("db", {OWNER_KEY: "east"}, web="deny"))
    _, secondary = federation(EntriesApply(owned, owner="east"))
    assert secondary.store.config.get("service-defaults", "api").meta == {}
    secondary.write(EntriesApply(tuple(replace(one, meta={OWNER_KEY: "west"}) for one in owned), owner="west"))
    assert "is owned by west" in secondary.rejection(ConfigEntrySet(defaults()))
    secondary.write(EntriesApply(deleted=tuple(one.key for one in owned), owner="west"))
    assert secondary.actions() == {("web", "db"): "deny"}
    assert secondary.store.config.get("service-defaults", "api").is_replicated


def test_resources_keep_the_primarys_order_after_local_ones_and_when_replication_ends():
    def order(site):
        return list(ConfigCompiler().compile(by_name(site.store.config.rows.values()), {}).translations)

    primary, secondary = federation(*(resource("DestinationRule", name, host=name) for name in "cab"))
    assert order(secondary) == order(primary) == [f"DestinationRule/default/{name}" for name in "cab"]
    secondary.write(resource("DestinationRule", "z", host="z"))
    assert order(secondary)[0].endswith("z")
    secondary.write(ReplicationSet("off"))
    assert [name for name in order(secondary) if not name.endswith("z")] == order(primary)


def test_opting_in_keeps_what_is_stored_and_the_preview_names_the_rest():
    primary, secondary = Site(), Site()
    primary.write(defaults(), defaults("db"), rule("web", "db"), rule("cron", "db"))
    secondary.write(defaults(protocol="tcp"), rule("cron", "db", "allow"), ReplicationSet("on"))
    before = overrides.entries_copy(secondary.store)
    secondary.pull(primary, bootstrapped=[("service-defaults", "api")])
    changes = overrides.planned_changes(before, secondary.store)
    assert [(one.change, one.name, one.source) for one in changes] == [
        ("create", "db", ""),
        ("update", "db", "cron"),
        ("create", "db", "web"),
    ]
    assert [(one.name, one.source) for one in overrides.overrides(secondary.store)] == [("api", ""), ("db", "cron")]


def test_the_bootstrap_entries_of_a_new_secondary_give_way_to_the_primarys():
    primary, secondary = Site(), Site("initial")
    entries = (defaults(protocol="tcp"), defaults("own"), defaults("edited"), sources("db", web="allow"))
    primary.write(defaults(), defaults("edited"), rule("web", "db"))
    secondary.write(*entries, defaults("edited", "grpc"))
    secondary.pull(primary, bootstrapped=[one.key for one in entries])
    protocols = {name: body["Protocol"] for (_, name), body in secondary.bodies().items()}
    assert (protocols, secondary.actions()) == ({"api": "http", "own": "http", "edited": "grpc"}, primary.actions())


def test_stopping_keeps_the_entries_as_local_ones_and_voids_a_batch_in_flight():
    primary, secondary = federation(defaults(), rule("web", "db"))
    late = EntriesReplicate(secondary.store.replicas.state.set_index, EMPTY.primary, is_complete=True)
    secondary.write(ReplicationSet("off"))
    assert (secondary.bodies(), secondary.actions()) == (primary.bodies(), primary.actions())
    secondary.write(ConfigEntryDelete("service-defaults", "api"), IntentionDelete("web", "db"), ReplicationSet("on"))
    assert not secondary.apply(late).ok
    assert (secondary.bodies(), secondary.actions()) == ({}, {})


@pytest.mark.parametrize("mode", [None, "off", "on"])
def test_a_restore_in_a_secondary_brings_back_its_local_entries_and_keeps_the_primarys(mode):
    primary, earlier = Site(), Site(mode)
    primary.write(rule("web", "db", "allow"), defaults("gone"))
    earlier.write(rule("own", "db"))
    if mode == "on":
        earlier.pull(primary)
    primary.write(rule("web", "db"), ConfigEntryDelete("service-defaults", "gone"))
    secondary = Site("initial")
    secondary.pull(primary)
    secondary.write(rule("web", "db", "allow"))
    secondary.restore(earlier.backup())
    assert (secondary.actions(), secondary.bodies()) == ({("web", "db"): "deny", ("own", "db"): "deny"}, {})
    primary.write(defaults())
    secondary.pull(primary)
    assert secondary.bodies() == primary.bodies()


def test_a_replacement_that_has_not_reached_the_primary_gets_the_replicas_of_its_backup():
    primary, lost = federation(rule("web", "db"))
    for backup, actions in ((lost.backup(), primary.actions()), (Site("off").backup(), {})):
        replacement = Site("initial")
        replacement.restore(backup)
        assert (replacement.actions(), replacement.store.replicas.state.is_enabled) == (actions, True)


def test_deleting_an_override_needs_the_permission_to_write_the_entry_that_it_uncovers():
    _, secondary = federation(defaults(**{"mesh-intentions": "audit"}), defaults("db"))
    secondary.write(defaults(), defaults("db", "tcp"))
    owner = authorizer_with("service:write:api", "service:write:db")
    require_write(secondary.store, owner, ConfigEntryDelete("service-defaults", "db"))
    with pytest.raises(PermissionDenied, match="audit mode"):
        require_write(secondary.store, owner, ConfigEntryDelete("service-defaults", "API"))


def test_a_local_intentions_entry_does_not_inherit_the_primarys_audit_mode():
    _, secondary = federation(rule("web", "db", meta={"mesh-intentions": "audit"}))
    secondary.write(sources("db", web="deny"))
    assert not secondary.store.intentions.get("web", "db").audit


def test_an_id_stays_unique_when_the_primary_changes_the_source_of_an_overridden_intention():
    primary, secondary = federation(rule("web", "db", "allow", intention_id="id-1"))
    secondary.write(rule("web", "db"))
    primary.write(rule("cron", "db", "allow", intention_id="id-1"))
    secondary.pull(primary)
    assert {one.source: one.intention_id for one in secondary.store.intentions.all()} == {"web": "", "cron": "id-1"}


def test_a_comparison_ends_although_the_datacenters_encode_entries_differently(monkeypatch):
    primary, secondary = federation(defaults(), rule("web", "db"))
    batch_for = primary.batch_for

    def upgraded(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr("mesh.model.remote.replication.canonical", lambda one: repr(one).encode())
            return batch_for(*arguments)

    primary.batch_for, secondary.cursor = upgraded, None
    assert [secondary.pull(primary, bytes_max=1).cursor is not None for _ in range(2)] == [False, True]
    assert (secondary.bodies(), secondary.actions()) == (primary.bodies(), primary.actions())


@pytest.mark.parametrize(
    "replica",
    [
        Replica(ConfigEntry("a-later-kind", "api", create_index=1)),
        Replica(ConfigEntry("inline-certificate", "site", {"PrivateKey": "private"}, create_index=1)),
        Replica(ConfigEntry(RESOURCE, "Sidecar/default/one", {"spec": b"bytes"}, create_index=1)),
        Replica(ConfigEntry(SERVICE_INTENTIONS, "db", create_index=1)),
        Replica(ConfigEntry(SERVICE_INTENTIONS, "db", create_index=1), (Intention("web", "other"),)),
        Replica(ConfigEntry(SERVICE_INTENTIONS, "db", create_index=1), (Intention("web", "db", None),)),
    ],
)
def test_a_batch_with_an_invalid_entry_changes_nothing(replica):
    _, secondary = federation(defaults())
    batch = replace(EMPTY, cursor=Cursor("", 1), packed=packed_replicas([replica]), deleted=(defaults().key,))
    (command,) = batches.commands_of(secondary.store, batch)
    assert "is invalid here" in secondary.rejection(command)
    assert "are damaged" in secondary.rejection(replace(command, packed=b"not zlib"))


def test_a_secondary_rejects_a_primary_that_is_open_newer_or_replaced():
    _, secondary = federation()
    with pytest.raises(Refused, match="newer version"):
        batches.require_acceptable(secondary.store, replace(EMPTY, formats=LEVEL + 1))
    secondary.write(AclModeSet(AclMode("deny", "deny")))
    with pytest.raises(Refused, match="dc1 does not,"):
        batches.require_acceptable(secondary.store, EMPTY)
    with pytest.raises(Refused, match="now a different cluster"):
        batches.require_same_cluster(secondary.store, replace(EMPTY, primary=Primary("dc1", "second")))
    batches.require_same_cluster(secondary.store, replace(EMPTY, primary=Primary("dc3", "third")))


def random_change(rng):
    name, source, action = rng.choice("abc"), rng.choice("xyz"), rng.choice(("allow", "deny"))
    return rng.choice(
        [
            ConfigEntrySet(defaults(name, rng.choice(("http", "tcp")))),
            ConfigEntryDelete("service-defaults", name),
            rule(source, name, action),
            IntentionDelete(source, name),
            ConfigEntrySet(sources(name, **{source: action})),
            ConfigEntryDelete(SERVICE_INTENTIONS, name),
        ]
    )


@pytest.mark.parametrize("seed", range(15))
def test_after_any_history_removing_the_overrides_leaves_the_primarys_entries(seed, monkeypatch):
    monkeypatch.setattr(batches, "BATCH_DELETIONS_MAX", 1)
    rng = random.Random(seed)
    primary, secondary = federation()
    backup = primary.backup()
    for _ in range(120):
        step = rng.random()
        if step < 0.75:
            (primary if step < 0.5 else secondary).apply(random_change(rng))
        elif step < 0.93:
            secondary.pull(primary, rng.choice((1, 10_000)))
        elif step < 0.97:
            before = secondary.fsm.state_hash()
            secondary.fsm.restore(secondary.index, secondary.fsm.snapshot()())()
            assert secondary.fsm.state_hash() == before
        else:
            older, backup, secondary.cursor = backup, primary.backup(), None
            primary.restore(older)
    secondary.pull(primary)
    for name in "abc":
        for kind in ("service-defaults", SERVICE_INTENTIONS):
            secondary.apply(ConfigEntryDelete(kind, name))
    assert (secondary.bodies(), secondary.actions()) == (primary.bodies(), primary.actions())


LABEL = LabelCallersSet(node="host", service="pay", callers=("web",))
FLAG = rule("web", "pay", "allow", description=CALLER_DESCRIPTION)


@pytest.mark.parametrize("allow", [LABEL, FLAG])
def test_a_flag_or_label_yields_to_the_primarys_deny_and_does_not_return(allow):
    primary, secondary = federation()
    secondary.write(allow, rule("jobs", "pay", "allow"))
    backup = secondary.backup()
    primary.write(rule("web", "pay"), rule("jobs", "pay"))
    secondary.pull(primary)
    denied = {("web", "pay"): "deny", ("jobs", "pay"): "allow"}
    assert secondary.actions() == denied
    secondary.restore(backup)
    assert secondary.actions() == denied
    secondary.write(allow)
    assert secondary.actions() == denied
    primary.write(IntentionDelete("web", "pay"))
    secondary.pull(primary)
    assert secondary.actions() == {("jobs", "pay"): "allow"}


def test_an_upgrade_lets_the_primarys_deny_replace_an_existing_flag():
    primary, secondary = Site(), Site("initial", Level.AUTOMATIC_INTENTIONS_YIELD - 1)
    secondary.write(FLAG)
    primary.write(rule("web", "pay"))
    secondary.pull(primary)
    assert secondary.actions() == {("web", "pay"): "allow"}
    secondary.write(FormatsBegin(LEVEL))
    assert secondary.actions() == {("web", "pay"): "deny"}


@pytest.mark.parametrize(("allow", "stays"), [(LABEL, True), (FLAG, True), (rule("web", "pay", "allow"), False)])
def test_a_secondarys_label_outlasts_the_primarys_flag_or_label_but_not_its_operators_intention(allow, stays):
    primary, secondary = federation(allow)
    assert secondary.actions() == {("web", "pay"): "allow"}
    secondary.write(LABEL)
    primary.write(IntentionDelete("web", "pay"))
    secondary.pull(primary)
    secondary.write(LABEL)
    assert bool(secondary.actions()) == stays


@pytest.mark.parametrize("leaves", [False, True])
def test_the_primarys_label_does_not_erase_a_secondarys_withdrawal(leaves):
    primary, secondary = federation()
    secondary.write(LABEL, IntentionDelete("web", "pay"))
    primary.write(LABEL)
    secondary.pull(primary)
    if leaves:
        secondary.write(LabelCallersSet(node="host", service="pay", callers=(), keeps_intentions=True))
    secondary.write(LABEL)
    primary.write(LabelCallersSet(node="host", service="pay", callers=()))
    secondary.pull(primary)
    secondary.write(LABEL)
    assert secondary.actions() == {}


@pytest.mark.parametrize("allow", [LABEL, FLAG])
@pytest.mark.parametrize("pair", [("*", "pay"), ("web", "*")])
def test_the_primarys_wildcard_deny_overrules_a_flag_or_label(allow, pair):
    primary, secondary = federation()
    secondary.write(allow)
    primary.write(rule(*pair))
    secondary.pull(primary)
    assert secondary.store.overruling["pay", "web"].action == "deny"
