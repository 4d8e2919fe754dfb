"""The scopes of config entries and resources, and the query for one scope."""

import random

import pytest

from mesh.model.command import ConfigEntryDelete, ConfigEntrySet, EntriesApply
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.scopes import ANY_LABEL, MESH_WIDE, SERVICE_ENTRIES, label_scope, scopes_of, service_scope
from mesh.model.query import ListScopedEntries
from mesh.rules.resources.document import Document, entry_of
from mesh.rules.resources.kinds import KINDS
from mesh.rules.resources.translate import translate_or_skip
from mesh.rules.traffic.external_hosts import is_external
from mesh.state.fsm import Fsm
from mesh.state.queries import run
from mesh.state.store import Store
from tests.mesh.state.state_log import Log
from tests.support.resources.security_resources import DENY_ALL, selector, stored
from tests.support.resources.shaped_documents import any_document
from tests.support.state.acl_states import authorizer_with, read, store_with

WEB = ListScopedEntries(service_scope("web"))
ROUTING_KINDS = ("VirtualService", "DestinationRule", "HTTPRoute", "GRPCRoute", "Canary")


def names(store: Store, scope: str) -> list[str]:
    return [entry.name for entry in run(store, ListScopedEntries(scope)).value]


def test_a_write_wakes_only_the_scopes_that_the_entry_enters_or_leaves():
    log = Log()
    scopes = [MESH_WIDE, *(label_scope("app", name) for name in ("web", "api", "db"))]
    keys = {run(log.store, ListScopedEntries(scope)).watch_keys[0]: scope for scope in scopes}

    def woken(command) -> set[str]:
        log.apply(command)
        return {keys[key] for key in log.fsm.take_changes() if key in keys}

    web, api = (stored("AuthorizationPolicy", DENY_ALL | selector(app=name)) for name in ("web", "api"))
    assert woken(EntriesApply((web,))) == {scopes[1]}
    assert [names(log.store, scope) for scope in scopes] == [[], [web.name], [], []]
    assert woken(EntriesApply((api,))) == {scopes[1], scopes[2]}
    assert [names(log.store, scope) for scope in scopes] == [[], [], [api.name], []]
    assert woken(ConfigEntrySet(ConfigEntry("service-defaults", "db"))) == set()
    assert woken(EntriesApply((), ((RESOURCE, api.name),))) == {scopes[2]}
    assert names(log.store, ANY_LABEL) == []


def test_a_rejected_apply_leaves_the_scopes_unchanged():
    log = Log()
    log.apply(ConfigEntrySet(ConfigEntry("service-defaults", "Web")))
    before = run(log.store, WEB)
    permissive = ConfigEntry("service-defaults", "db", {"MutualTLSMode": "permissive"})
    log.rejection(EntriesApply((ConfigEntry("service-resolver", "web"), permissive), (("service-defaults", "web"),)))
    assert run(log.store, WEB) == before
    assert names(log.store, WEB.scope) == ["Web"]


def test_a_server_restored_from_a_snapshot_has_the_same_scopes_and_indexes():
    log, other = Log(), Fsm(Store())
    for kind in ("service-resolver", "service-defaults"):
        log.apply(ConfigEntrySet(ConfigEntry(kind, "web")))
    assert len(run(log.store, WEB).value) == 2
    log.apply(ConfigEntryDelete("service-resolver", "web"))
    assert run(other.store, WEB).value == ()
    other.restore(log.index, log.fsm.snapshot()())()
    assert run(other.store, WEB) == run(log.store, WEB)


@pytest.mark.parametrize(
    "entry",
    [
        stored("FuturePolicy", selector(app="web")),
        stored("AuthorizationPolicy", DENY_ALL, "istio-system"),
        stored("AuthorizationPolicy", {"selector": "web"}),
        stored("AuthorizationPolicy", {"selector": {"matchLabels": {"app": 1}}}),
        stored("AuthorizationPolicy", {"targetRefs": []} | selector(app="web")),
        stored("AuthorizationPolicy", {"targetRefs": [{"name": "web"}, 7]}),
        stored("VirtualService", {"hosts": ["web"], "http": ["route"]}),
        ConfigEntry(RESOURCE, "a/b/c", stored("AuthorizationPolicy", selector(app="web")).body | {"notes": 7}),
        ConfigEntry(RESOURCE, "a/b/c", stored("AuthorizationPolicy", selector(app="web")).body | {"future": True}),
    ],
)
def test_a_resource_of_unknown_kind_or_schema_is_mesh_wide(entry):
    assert scopes_of(entry) == {MESH_WIDE}


def renamed(value: object, rng: random.Random, field: str = "") -> object:
    """Give every field that could name a service a value of its own."""
    if isinstance(value, dict):
        return {name: renamed(member, rng, name) for name, member in value.items()}
    if isinstance(value, list):
        return [renamed(item, rng, field) for item in value]
    return f"s{rng.randrange(10**6)}" if field in ("host", "hosts", "name") else value


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.name in ROUTING_KINDS], ids=lambda kind: kind.name)
def test_a_routing_resource_is_in_the_scope_of_every_service_that_it_affects(kind):
    rng, affected = random.Random(1), 0
    for _ in range(400):
        document = Document(kind.name, "one", "shop", renamed(any_document(kind.spec, rng), rng))
        try:
            services = translate_or_skip(document).services
        except KeyError, ValueError:  # a field that the schema rejects
            continue
        scopes = scopes_of(entry_of(document))
        if MESH_WIDE not in scopes:
            affected += len(services)
            assert {SERVICE_ENTRIES if is_external(one.name) else service_scope(one.name) for one in services} <= scopes
    assert affected >= 10


def test_a_scope_shows_only_the_entries_that_the_token_may_read():
    rule = stored("DestinationRule", {"host": "web"})
    store = store_with(EntriesApply((ConfigEntry("service-defaults", "web"), rule)))
    assert read(store, authorizer_with("service:read:db"), WEB) == ()
    assert [entry.kind for entry in read(store, authorizer_with("service:read:web"), WEB)] == ["service-defaults"]
    assert [entry.kind for entry in read(store, authorizer_with("mesh:read:"), WEB)] == [RESOURCE]
