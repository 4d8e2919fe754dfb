"""The steps that bring the rows of an earlier release to today's level."""

import pytest

from mesh.model.catalog import Node
from mesh.model.check import Check
from mesh.model.command import ConfigEntryDelete, ConfigEntrySet, FormatsBegin, Register, ReplicationSet
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS, ConfigEntry
from mesh.model.config.ownership import MIGRATED_KEY, OWNER_KEY
from mesh.model.config.scopes import MESH_WIDE
from mesh.model.formats import LEVEL, Level
from mesh.model.remote.replication import Replica, ReplicationState
from mesh.proxy_settings import ALWAYS_ON, SETTINGS
from mesh.rules.traffic.effective import TrafficConfig
from mesh.state.migrations.defaults import STORED_DEFAULTS
from mesh.state.store import Store


def old_store(cluster=None, proxy=None, *, primarys=None, owner=""):
    """Return a store of 0.9.0 with these settings. `primarys` are the entries of a primary."""
    store = Store()
    store.formats, store.roots.cluster_id = Level.AUTOMATIC_INTENTIONS_YIELD, "a-cluster"
    for key, config in ((CLUSTER_DEFAULTS, cluster), (PROXY_DEFAULTS, proxy)):
        meta = {OWNER_KEY: owner} if owner and key == PROXY_DEFAULTS else {}
        if config is not None:
            store.config.put(ConfigEntry(*key, {"Config": config}, meta), None, 2, set())
    if primarys is not None:
        store.replicas.state = ReplicationState("on")
        for key, config in primarys.items():
            store.replicas.rows[key] = Replica(ConfigEntry(*key, {"Config": config}, create_index=1))
        store.replicas.merge(primarys, store.config, store.intentions, 3, set())
    return store


def upgraded(store):
    store.apply(10, FormatsBegin(LEVEL), set())
    return store


def settings(store, key):
    entry = store.config.get(*key)
    return entry and entry.body["Config"]


def protocols(store):
    """Return an undeclared service's protocol in the stored entries, and in those that proxies get."""
    served = {entry.key: entry for entry in store.config.in_scope(MESH_WIDE)}
    return {TrafficConfig(rows).service("api").protocol.value for rows in (store.config.rows, served)}


def test_the_stored_defaults_are_the_built_in_ones():
    assert {key for key in STORED_DEFAULTS if key not in SETTINGS} == ALWAYS_ON
    for key in STORED_DEFAULTS.keys() - ALWAYS_ON - {"protocol"}:
        assert STORED_DEFAULTS[key] == SETTINGS[key].default


def test_a_cluster_without_defaults_gets_them_and_keeps_tcp_as_a_setting():
    store = old_store()
    assert protocols(store) == {"tcp"}
    upgraded(store)
    assert (settings(store, CLUSTER_DEFAULTS), settings(store, PROXY_DEFAULTS)) == (
        STORED_DEFAULTS,
        {"protocol": "tcp"},
    )
    assert MIGRATED_KEY in store.config.get(*PROXY_DEFAULTS).meta
    assert protocols(store) == {"tcp"}
    store.apply(11, ConfigEntryDelete(*PROXY_DEFAULTS), set())
    assert protocols(store) == {"auto"}


def test_a_new_cluster_is_not_migrated():
    assert upgraded(Store()).config.rows == {}


def test_a_cluster_with_all_defaults_is_not_written_to():
    store = upgraded(old_store(dict(STORED_DEFAULTS), {"protocol": "auto", "hide_error_details": True}))
    assert store.config.index == 2


def test_an_operators_choices_stay_and_the_switches_for_old_behaviour_go():
    proxy = {"protocol": "http", "move_dialed_calls": False, "strict_paths": False}
    store = upgraded(old_store({"hide_error_details": False, "scale_workers": False}, proxy))
    assert settings(store, CLUSTER_DEFAULTS) == {**STORED_DEFAULTS, "hide_error_details": False}
    assert settings(store, PROXY_DEFAULTS) == {"protocol": "http", "move_dialed_calls": False}


def test_an_owners_proxy_defaults_are_left_alone():
    store = upgraded(old_store(proxy={"route_labels": True}, owner="kubernetes/a"))
    assert (settings(store, PROXY_DEFAULTS), protocols(store)) == ({"route_labels": True}, {"tcp"})


@pytest.mark.parametrize(
    "command", [ConfigEntryDelete(*CLUSTER_DEFAULTS), ConfigEntrySet(ConfigEntry(*CLUSTER_DEFAULTS, {"Config": {}}))]
)
def test_cluster_defaults_cannot_lose_the_built_in_values(command):
    store = upgraded(old_store({"protocol": "auto", "move_dialed_calls": False}))
    store.apply(11, command, set())
    assert settings(store, CLUSTER_DEFAULTS) == STORED_DEFAULTS


@pytest.mark.parametrize("primarys", [{}, {CLUSTER_DEFAULTS: {}}, {PROXY_DEFAULTS: {"route_labels": True}}])
def test_a_secondary_leaves_the_migration_to_its_primary_until_replication_ends(primarys):
    store = upgraded(old_store(primarys=primarys))
    assert all(entry.is_replicated for entry in store.config.rows.values())
    assert protocols(store) == {"tcp"}
    store.apply(11, ReplicationSet("off"), set())
    assert settings(store, CLUSTER_DEFAULTS).keys() == STORED_DEFAULTS.keys()
    assert protocols(store) == {"tcp"}


def test_a_secondary_with_its_own_proxy_defaults_migrates_itself():
    store = upgraded(old_store(proxy={"route_labels": True}, primarys={}))
    assert settings(store, PROXY_DEFAULTS) == {"route_labels": True, "protocol": "tcp"}
    assert settings(store, CLUSTER_DEFAULTS) == {**STORED_DEFAULTS, "protocol": "tcp"}


def test_writing_the_operators_unchanged_proxy_defaults_again_keeps_tcp():
    store = upgraded(old_store(proxy={"route_labels": True}))
    store.apply(11, ConfigEntrySet(ConfigEntry(*PROXY_DEFAULTS, {"Config": {"route_labels": True}})), set())
    assert protocols(store) == {"tcp"}


@pytest.mark.parametrize(("primarys", "protocol"), [({}, "tcp"), ({CLUSTER_DEFAULTS: STORED_DEFAULTS}, "auto")])
def test_a_secondary_that_writes_cluster_defaults_keeps_its_primarys_protocol(primarys, protocol):
    store = upgraded(old_store(primarys=primarys))
    store.apply(11, ConfigEntrySet(ConfigEntry(*CLUSTER_DEFAULTS, {"Config": {}, "MetricsPort": 9102})), set())
    assert protocols(store) == {protocol}


def test_a_protocol_in_another_letter_case_takes_effect_for_all_agents_at_once():
    store = old_store(proxy={"Protocol": "http", "Envoy_Tracing_JSON": "{}", "Team": "a"})
    assert protocols(store) == {"tcp"}
    assert protocols(upgraded(store)) == {"http"}
    assert settings(store, PROXY_DEFAULTS) == {"protocol": "http", "envoy_tracing_json": "{}", "Team": "a"}


def test_a_write_cannot_undo_the_respelling():
    store, entry = old_store(), ConfigEntry(*PROXY_DEFAULTS, {"Config": {"Protocol": "http"}})
    store.apply(9, ConfigEntrySet(entry), set())
    assert settings(store, PROXY_DEFAULTS) == {"Protocol": "http"}  # as old logs replay
    upgraded(store).apply(11, ConfigEntrySet(entry), set())
    assert settings(store, PROXY_DEFAULTS) == {"protocol": "http"}


LAST_RESORT = " (it gets calls only while no other instance is healthy)"
STOPPING = f"It is stopping or restarting{LAST_RESORT}"


@pytest.mark.parametrize("written_at", [Level.AUTOMATIC_INTENTIONS_YIELD, Level.ONE_SET_OF_DEFAULTS])
@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"output": 'Aliased check "Service Maintenance Mode" failing: a reason'}, "maintenance"),
        ({"output": "The pod is terminating, and gets calls only while no other instance is healthy"}, "terminating"),
        ({"output": "The pod is not ready, or is terminating"}, "not_ready"),
        ({"output": "refused (only the check of its port fails)"}, "port_closed"),
        ({"output": f'Aliased check "api" failing: {STOPPING}'}, "stopping"),
        ({"output": f"Its own health check has not passed yet{LAST_RESORT}"}, "starting"),
        ({"output": f"Its HEALTHCHECK fails{LAST_RESORT}"}, "unhealthy_container"),
        ({"output": "The unit is starting", "name": "The unit is ready"}, "unreported"),
        ({"output": "The unit is starting"}, None),
        ({"output": f'"{STOPPING}"'}, None),
        ({"output": STOPPING, "status": "passing"}, None),
        ({"output": STOPPING, "cause": ""}, ""),
    ],
)
def test_a_critical_check_without_a_cause_gets_the_one_in_its_output(written_at, fields, cause):
    store, check = Store(), Check(**{"node": "N1", "check_id": "own", "name": "own", **fields})
    store.formats = written_at
    store.apply(5, Register(Node("N1", "10.0.0.1"), None, (check,)), set())
    (migrated,) = upgraded(store).catalog.checks.values()
    assert (migrated.cause, migrated.output, migrated.modify_index) == (cause, check.output, 10 if cause else 5)
