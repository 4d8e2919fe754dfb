"""Resources are stored with their real spec, and this release and the previous one read each other's entries alike."""

import json

import msgspec
import pytest

from agent.common.definitions.resources import read_resources
from mesh.agent_levels import PREVIOUS
from mesh.model.command import EntriesApply, FormatsBegin
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.scopes import MESH_WIDE, scopes_of
from mesh.model.formats import LEVEL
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
WIDER_SCOPES = {  # at servers of the previous release
    "AuthorizationPolicy/default/dry-run": {MESH_WIDE},
    "AuthorizationPolicy/default/custom-dry-run": {MESH_WIDE},
    "Telemetry/default/targeted": {"label:namespace=default", "any-label"},
}
IN_PREVIOUS = """
import sys, msgspec
from agent.common.definitions.resources import read_resources
from mesh.model.config_entry import ConfigEntry
from mesh.model.scopes import scopes_of
from mesh.resources.document import document_of
from mesh.resources.istio.telemetry import log_rules

def meaning(entry):
    found = document_of(entry)
    spec = {**found.spec, "accessLogging": repr(log_rules(found.table))}
    return spec, found.dry_run, found.predates_namespaces, found.annotations, found.notes

text, ours = msgspec.json.decode(sys.stdin.read(), type=tuple[str, dict[str, ConfigEntry]])
own = [accepted.entry for accepted in read_resources({"": text.encode()}).accepted]
sys.stdout.buffer.write(msgspec.json.encode({
    entry.name: (entry, meaning(entry), meaning(ours[entry.name]), scopes_of(entry), scopes_of(ours[entry.name]))
    for entry in own
}))
"""


class InPrevious(msgspec.Struct, array_like=True):
    """The entry that the previous release writes for a manifest, and how it reads that and ours."""

    entry: ConfigEntry
    meaning: object
    meaning_of_ours: object
    scopes: frozenset[str]
    scopes_of_ours: frozenset[str]


@pytest.fixture(scope="module")
def previous():
    output = run_in_release(RELEASES[-1], IN_PREVIOUS, msgspec.json.encode((TEXT, ENTRIES)))
    found = msgspec.json.decode(output, type=dict[str, InPrevious])
    assert len(found) == len(ENTRIES) == len(MANIFESTS)
    return found


def previous_store():
    store = Store()
    store.formats = PREVIOUS.formats
    return store


def as_json(entry):
    return json.loads(json.dumps(entry.body))


@pytest.mark.parametrize("name", ENTRIES)
def test_a_resource_is_stored_with_its_real_spec(name):
    assert ENTRIES[name].body["spec"] == document_of(ENTRIES[name]).spec


@pytest.mark.parametrize("name", ENTRIES)
def test_the_previous_release_reads_our_entry_like_its_own(previous, name):
    assert previous[name].meaning_of_ours == previous[name].meaning


@pytest.mark.parametrize("name", ENTRIES)
def test_previous_servers_send_our_entry_to_every_proxy_that_needs_it(previous, name):
    scopes = previous[name].scopes_of_ours
    assert scopes >= NARROWER_SCOPES.get(name, previous[name].scopes) or scopes == WIDER_SCOPES.get(name)


@pytest.mark.parametrize("name", ENTRIES)
def test_an_entry_of_the_previous_release_does_not_differ_from_ours(previous, name):
    theirs, ours = previous[name].entry, ENTRIES[name]
    assert as_json(plain_entry(theirs)) == as_json(plain_entry(ours))
    assert document_of(theirs) == document_of(ours)


def test_a_team_may_still_write_through_an_agent_of_the_previous_release(previous):
    names = "AuthorizationPolicy/default/dry-run", "AuthorizationPolicy/default/custom", "Canary/default/api"
    require_resources(
        {}, authorizer_with("service:write:api", "intention:write:api"), [previous[name].entry for name in names]
    )


def test_the_migration_gives_the_rows_that_this_release_writes_and_leaves_the_others_alone(previous):
    store = previous_store()
    store.apply(5, EntriesApply(tuple(one.entry for one in previous.values())), set())
    store.apply(9, FormatsBegin(LEVEL), set())
    rows = store.config.of_kind(RESOURCE)
    assert {row.name: as_json(row) for row in rows} == {name: as_json(entry) for name, entry in ENTRIES.items()}
    assert {row.create_index for row in rows} == {5}
    assert [row.name for row in rows if row.modify_index == 5] == ["HTTPRoute/default/at-service"]


def test_the_migration_leaves_a_secondarys_replicas_to_the_primary(previous):
    store, entry = previous_store(), previous["AuthorizationPolicy/default/custom"].entry
    store.replicas.state = ReplicationState("on")
    store.replicas.rows[entry.key] = Replica(msgspec.structs.replace(entry, create_index=1))
    store.replicas.merge((entry.key,), store.config, store.intentions, 3, set())
    store.apply(9, FormatsBegin(LEVEL), set())
    assert (store.config.rows[entry.key].body, store.config.rows[entry.key].modify_index) == (entry.body, 3)


@pytest.mark.parametrize("name", ENTRIES)
def test_proxies_get_both_forms_of_a_resource_in_the_same_scopes(previous, name):
    stores = previous_store(), previous_store()
    for store, entry in zip(stores, (previous[name].entry, ENTRIES[name]), strict=True):
        store.apply(5, EntriesApply((entry,)), set())
    scopes = {*previous[name].scopes, *previous[name].scopes_of_ours, *scopes_of(plain_entry(ENTRIES[name]))}
    theirs, ours = ({scope for scope in scopes if store.config.in_scope(scope)} for store in stores)
    assert theirs == ours == NARROWER_SCOPES.get(name, previous[name].scopes)
