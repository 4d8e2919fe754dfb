"""Resources are stored with their real spec, and the forms of earlier releases keep their meaning."""

import json

import msgspec
import pytest

from agent.common.definitions.resources import read_resources
from mesh.agent_levels import PREVIOUS
from mesh.model.command import EntriesApply, FormatsBegin
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.scopes import MESH_WIDE, scopes_of
from mesh.model.formats import LEVEL, Level
from mesh.model.remote.replication import Replica, ReplicationState
from mesh.rules.gateways.resource_access import require_resources
from mesh.rules.resources.document import document_of
from mesh.state.migrations.resources import plain_entry
from mesh.state.store import Store
from tests.support.host.needs import needs_history
from tests.support.resources.ext_authz import EDGE, checked_route, custom, external_auth
from tests.support.resources.field_table import manifest
from tests.support.state.acl_states import authorizer_with
from tests.tools.record_release import RELEASES, run_in_release

pytestmark = needs_history

API = {"group": "", "kind": "Service", "name": "api"}
HOST = {"group": "networking.istio.io", "kind": "Hostname", "name": "api.example.com", "port": 80}
TO_API = {"route": [{"destination": {"host": "api"}}]}
SELECTOR = {"matchLabels": {"app": "api"}}
FROM_SHOP = {"selector": SELECTOR, "rules": [{"from": [{"source": {"namespaces": ["shop"]}}]}]}
DRY_RUN = {"annotations": {"istio.io/dry-run": "true"}}


def route(name, *parents, backend=None):
    rules = [{"backendRefs": [backend or {"name": "api", "port": 80}]}]
    return manifest("HTTPRoute", {"parentRefs": parents, "rules": rules}, name)


def virtual_service(name, *rules, **spec):
    return manifest("VirtualService", {"hosts": ["api"], "http": rules, **spec}, name)


MANIFESTS = (
    manifest("AuthorizationPolicy", FROM_SHOP, "namespaces"),
    manifest("AuthorizationPolicy", FROM_SHOP, "dry-run", **DRY_RUN),
    custom("/admin"),
    custom("/admin", name="custom-dry-run", **DRY_RUN),
    route("at-service", API),
    route("at-gateway", EDGE),
    route("at-both", EDGE, API),
    route("to-host", API, backend=HOST),
    route("at-entry", {"group": "networking.istio.io", "kind": "ServiceEntry", "name": "outside"}, backend=HOST),
    checked_route(external_auth(), parent=EDGE),
    virtual_service("mirrored", TO_API | {"mirror": {"host": "copy"}}),
    virtual_service("at-gateway", TO_API, gateways=["edge"]),
    virtual_service("at-both", TO_API, gateways=["edge", "mesh"]),
    virtual_service("delegating", {"delegate": {"name": "team"}}, TO_API),
    manifest("DestinationRule", {"host": "api", "workloadSelector": SELECTOR}),
    manifest("ServiceEntry", {"hosts": ["a.example"], "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}]}),
    manifest("Canary", {"host": "api", "from": "v1", "to": "v2", "percent": 5, "connections": True}),
    manifest("Telemetry", {"targetRefs": [API], "accessLogging": [{"disabled": True}]}, "targeted"),
    manifest("Telemetry", {"accessLogging": [{"filter": {"expression": "'/a' != request.path"}}]}, "filtered"),
)
TEXT = "\n---\n".join(map(json.dumps, MANIFESTS))
ENTRIES = {accepted.entry.name: accepted.entry for accepted in read_resources({"": TEXT.encode()}).accepted}
# The stand-ins of these were also sent to proxies that do not need them.
NARROWER_SCOPES = {"Canary/default/api": {"service:api"}, "VirtualService/default/delegating": {"service:api"}}
LAST_WITH_STAND_INS = "89038bac"
WRITE_STAND_INS = """
import sys, msgspec
from agent.common.definitions.resources import read_resources
from mesh.model.scopes import scopes_of

own = [accepted.entry for accepted in read_resources({"": sys.stdin.buffer.read()}).accepted]
sys.stdout.buffer.write(msgspec.json.encode({entry.name: (entry, scopes_of(entry)) for entry in own}))
"""
IN_PREVIOUS = """
import sys, msgspec
from agent.common.definitions.resources import read_resources
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.config.scopes import scopes_of
from mesh.rules.resources.document import document_of
from mesh.state.migrations.resources import plain_entry

def meaning(entry):
    return document_of(entry), sorted(scopes_of(plain_entry(entry)))

text, ours = msgspec.json.decode(sys.stdin.read(), type=tuple[str, dict[str, ConfigEntry]])
own = [accepted.entry for accepted in read_resources({"": text.encode()}).accepted]
sys.stdout.buffer.write(msgspec.json.encode({one.name: (one, meaning(one), meaning(ours[one.name])) for one in own}))
"""


class StandIn(msgspec.Struct, array_like=True):
    """The entry that 0.9.0 stored for a manifest, and the scopes in which its servers sent that to proxies."""

    entry: ConfigEntry
    scopes: frozenset[str]


class InPrevious(msgspec.Struct, array_like=True):
    """The entry that the previous release writes for a manifest, and how it reads that and ours."""

    entry: ConfigEntry
    meaning: object
    meaning_of_ours: object


@pytest.fixture(scope="module")
def stand_ins():
    output = run_in_release(LAST_WITH_STAND_INS, WRITE_STAND_INS, TEXT.encode())
    found = msgspec.json.decode(output, type=dict[str, StandIn])
    assert len(found) == len(ENTRIES) == len(MANIFESTS)
    return found


@pytest.fixture(scope="module")
def previous():
    output = run_in_release(RELEASES[-1], IN_PREVIOUS, msgspec.json.encode((TEXT, ENTRIES)))
    found = msgspec.json.decode(output, type=dict[str, InPrevious])
    assert len(found) == len(MANIFESTS)
    return found


def store_at(level, *entries):
    store = Store()
    store.formats = level
    store.apply(5, EntriesApply(entries), set())
    return store


def as_json(entry):
    return json.loads(json.dumps(entry.body))


@pytest.mark.parametrize("name", ENTRIES)
def test_a_resource_is_stored_with_only_its_real_spec(name):
    assert ENTRIES[name].body["spec"] == document_of(ENTRIES[name]).spec
    assert plain_entry(ENTRIES[name]) is ENTRIES[name]


@pytest.mark.parametrize("name", ENTRIES)
def test_the_previous_release_reads_our_entry_like_its_own(previous, name):
    assert previous[name].meaning_of_ours == previous[name].meaning


@pytest.mark.parametrize("name", ENTRIES)
def test_an_entry_of_an_earlier_release_does_not_differ_from_ours(stand_ins, previous, name):
    for theirs in (stand_ins[name].entry, previous[name].entry):
        assert as_json(plain_entry(theirs)) == as_json(ENTRIES[name])
        assert document_of(theirs) == document_of(ENTRIES[name])


def test_a_team_may_still_write_through_an_agent_of_the_previous_release(previous):
    allowed = {
        "namespaces": {"from": "Selector", "selector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}}
    }
    listeners = [{"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": allowed}]
    gateway = manifest("Gateway", {"gatewayClassName": "mesh", "listeners": listeners}, "edge")
    (stored,) = (accepted.entry for accepted in read_resources({"": json.dumps(gateway).encode()}).accepted)
    entry = previous["HTTPRoute/default/at-gateway"].entry
    assert "full_spec" in entry.body
    require_resources({stored.key: stored}, authorizer_with("service:write:api"), [entry])


@pytest.mark.parametrize("written_at", [Level.AUTOMATIC_INTENTIONS_YIELD, Level.ONE_SET_OF_DEFAULTS])
def test_the_migration_gives_the_rows_that_this_release_writes_and_leaves_the_others_alone(stand_ins, written_at):
    store = store_at(written_at, *(one.entry for one in stand_ins.values()))
    store.apply(9, FormatsBegin(LEVEL), set())
    rows = store.config.of_kind(RESOURCE)
    assert {row.name: as_json(row) for row in rows} == {name: as_json(entry) for name, entry in ENTRIES.items()}
    assert {row.create_index for row in rows} == {5}
    assert [row.name for row in rows if row.modify_index == 5] == ["HTTPRoute/default/at-service"]


def test_the_released_step_still_gives_the_rows_of_its_release(stand_ins, previous):
    store = store_at(Level.AUTOMATIC_INTENTIONS_YIELD, *(one.entry for one in stand_ins.values()))
    store.apply(9, FormatsBegin(Level.ONE_SET_OF_DEFAULTS), set())
    rows = {row.name: as_json(row) for row in store.config.of_kind(RESOURCE)}
    assert rows == {name: as_json(one.entry) for name, one in previous.items()}


def test_the_migration_leaves_a_secondarys_replicas_to_the_primary(stand_ins):
    store, entry = store_at(Level.AUTOMATIC_INTENTIONS_YIELD), stand_ins["AuthorizationPolicy/default/custom"].entry
    store.replicas.state = ReplicationState("on")
    store.replicas.rows[entry.key] = Replica(msgspec.structs.replace(entry, create_index=1))
    store.replicas.merge((entry.key,), store.config, store.intentions, 3, set())
    store.apply(9, FormatsBegin(LEVEL), set())
    assert (store.config.rows[entry.key].body, store.config.rows[entry.key].modify_index) == (entry.body, 3)


@pytest.mark.parametrize("name", ENTRIES)
def test_proxies_get_all_forms_of_a_resource_in_the_same_scopes(stand_ins, previous, name):
    scopes = {MESH_WIDE, *stand_ins[name].scopes, *scopes_of(ENTRIES[name])}
    for entry in (stand_ins[name].entry, previous[name].entry, ENTRIES[name]):
        store = store_at(PREVIOUS.formats, entry)
        found = {scope for scope in scopes if store.config.in_scope(scope)}
        assert found == NARROWER_SCOPES.get(name, stand_ins[name].scopes)
