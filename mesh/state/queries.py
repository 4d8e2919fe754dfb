"""Execution of read queries. Each returns its result, its Raft index, and the keys to watch for changes."""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.catalog import MESH_GATEWAY_KIND, NodeServices, ServiceNode
from mesh.model.check import Check, ServiceHealth
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import OVERRULED_KEY, WILDCARD
from mesh.model.kv import Lock
from mesh.model.query import (
    ENTRIES,
    FindAclToken,
    GetAclMode,
    GetAutopilotConfig,
    GetCaConfig,
    GetCaRoots,
    GetConfigEntry,
    GetIntention,
    GetIntentionDefault,
    GetKv,
    GetLabelSites,
    GetNodeServices,
    GetPreparedQuery,
    GetSession,
    GetVirtualIp,
    ListAcl,
    ListConfigEntries,
    ListCoordinates,
    ListImportedHealth,
    ListImportedServices,
    ListIntentions,
    ListKvKeys,
    ListLocks,
    ListMeshGateways,
    ListNodeChecks,
    ListOverriddenEntries,
    ListPeerings,
    ListPreparedQueries,
    ListRemoteClusters,
    ListScopedEntries,
    ListServiceHealth,
    ListServiceNodes,
    ListSessions,
    ListUserLogins,
    ListVirtualIps,
    ListVirtualNetworks,
    MatchIntentions,
    OrderByDistance,
    ReadQuery,
    ResolvePreparedQuery,
)
from mesh.model.remote.peering import EXPORTS_KIND, EXPORTS_NAME, PeeringReport, exports_by_peer
from mesh.model.security.users import UserLogin
from mesh.model.session import Session
from mesh.model.slices import Sliced, run_to_end
from mesh.names import fold
from mesh.state.label_callers import site_states
from mesh.state.replication.overruled_intentions import with_overruling
from mesh.state.replication.replicas import ENTRY_WATCH_KEYS
from mesh.state.scans import SCANS, gateways_of, group_of, group_position, is_selected, selects_unmeshed
from mesh.state.service_addresses import ADDRESS_KEYS, addressed_services, addresses_index
from mesh.state.store import Store
from mesh.state.tables.intentions import by_precedence
from mesh.state.tables.peerings import export_candidates, exported_name
from mesh.state.watch import (
    ACL,
    ACL_PERMISSIONS,
    AUTOPILOT,
    COORDINATES,
    IMPORTS,
    INTENTION_DEFAULT,
    INTENTIONS,
    MESH_GATEWAYS,
    PEERINGS,
    PREPARED_QUERIES,
    REMOTE_CLUSTERS,
    ROOTS,
    SERVICES,
    SESSIONS,
    VIRTUAL_IPS,
    WatchKey,
    config_key,
    config_kind_key,
    config_scope_key,
    imported_key,
    intention_destination_key,
    intention_key,
    intention_source_key,
    kv_key,
    kv_prefix_key,
    node_checks_key,
    node_key,
    node_sessions_key,
    session_key,
)


class Reading[ValueT](msgspec.Struct, frozen=True):
    """A query's result with its blocking-query index, which is at least 1.

    `watch_keys` identifies the parts of the state that the result depends on.
    """

    value: ValueT
    index: int
    watch_keys: tuple[WatchKey, ...]


def run[QueryResultT](store: Store, query: ReadQuery[QueryResultT]) -> Reading[QueryResultT]:
    """Run any query of `mesh.model.query` on the store."""
    reading: Reading[QueryResultT] = _HANDLERS[type(query)](store, query)
    return reading


def is_large(store: Store, query: ReadQuery[object]) -> bool:
    """Return whether the query takes too long for `run` on an event loop. Use `run_in_steps` for such a query."""
    scan = SCANS.get(type(query))
    return scan is not None and scan.is_large(store, query)


def position(store: Store, query: ReadQuery[object]) -> Reading[None]:
    """Return the index and the watch keys that `run` would return, without computing a large result."""
    scan = SCANS.get(type(query))
    if scan is None:
        reading = run(store, query)
        return Reading(None, reading.index, reading.watch_keys)
    index, watch_keys = scan.position(store, query)
    return _reading(None, index, *watch_keys)


def run_in_steps[QueryResultT](store: Store, query: ReadQuery[QueryResultT]) -> Sliced[Reading[QueryResultT]]:
    """Run any query in steps, between which the store may change. The result and its index belong to one state."""
    scan = SCANS.get(type(query))
    if scan is None:
        return run(store, query)
    if scan.prepare is not None:
        yield from scan.prepare(store, query)
    index, watch_keys = scan.position(store, query)
    return _reading((yield from scan.value(store, query)), index, *watch_keys)


def _run_scan[QueryResultT](store: Store, query: ReadQuery[QueryResultT]) -> Reading[QueryResultT]:
    return run_to_end(run_in_steps(store, query))


def _reading[ValueT](value: ValueT, index: int, *watch_keys: WatchKey) -> Reading[ValueT]:
    return Reading(value, max(index, 1), watch_keys)


# Service discovery is the most frequent read, so these two use the catalog's cached results and no steps.


def _service_nodes(store: Store, query: ListServiceNodes) -> Reading[tuple[ServiceNode, ...]]:
    if gateways_of(store, query):
        return _run_scan(store, query)
    rows = store.catalog.service_nodes(group_of(query))
    if query.tags or query.node_meta:
        rows = tuple(row for row in rows if is_selected(row, query))
    rows = store.coordinates.nearest_first(rows, query.near, lambda row: row.node.node)
    index, watch_keys = group_position(store, query)
    return _reading(rows, index, *watch_keys)


def _service_health(store: Store, query: ListServiceHealth) -> Reading[tuple[ServiceHealth, ...]]:
    if gateways_of(store, query) or selects_unmeshed(store, query):
        return _run_scan(store, query)
    rows = store.catalog.health(group_of(query), passing_only=query.passing_only)
    if query.tags or query.node_meta:
        rows = tuple(row for row in rows if is_selected(row, query))
    rows = store.coordinates.nearest_first(rows, query.near, lambda row: row.node.node)
    index, watch_keys = group_position(store, query)
    return _reading(rows, index, *watch_keys)


def _node_services(store: Store, query: GetNodeServices) -> Reading[NodeServices | None]:
    catalog, key = store.catalog, fold(query.node)
    node = catalog.nodes.get(key)
    value = None
    if node is not None:
        value = NodeServices(node, tuple(catalog.services[key, one] for one in catalog.service_keys_on(key)))
    return _reading(value, catalog.indexes.node(key), node_key(key))


def _node_checks(store: Store, query: ListNodeChecks) -> Reading[tuple[Check, ...]]:
    key = fold(query.node)
    checks = tuple(store.catalog.checks_on(key))
    return _reading(checks, store.catalog.indexes.node_checks(key), node_checks_key(key))


def _order_by_distance(store: Store, query: OrderByDistance) -> Reading[tuple[str, ...]]:
    table = store.coordinates
    return _reading(table.nearest_first(query.nodes, query.near, str), table.index, COORDINATES)


def _read_coordinates(store: Store, query: ListCoordinates) -> Reading[tuple[NodeCoordinate, ...]]:
    table, wanted = store.coordinates, fold(query.node)
    rows = tuple(row for name, row in sorted(table.rows.items()) if wanted in ("", name))
    return _reading(rows, table.index, COORDINATES)


def _read_kv(store: Store, query: GetKv) -> Reading[object]:
    return _reading(store.kv.rows.get(query.key), store.kv.key_index(query.key), kv_key(query.key))


def cut_keys(keys: Iterable[str], query: ListKvKeys) -> tuple[str, ...]:
    """Cut each key after the first separator that follows the query's prefix, and remove duplicates."""
    if not query.separator:
        return tuple(keys)
    return tuple(dict.fromkeys(_cut_key(key, len(query.prefix), query.separator) for key in keys))


def _cut_key(key: str, start: int, separator: str) -> str:
    at = key.find(separator, start)
    return key if at < 0 else key[: at + len(separator)]


def _read_session(store: Store, query: GetSession) -> Reading[object]:
    row = store.sessions.rows.get(query.session_id)
    index = row.modify_index if row is not None else store.sessions.index
    return _reading(row, index, session_key(query.session_id))


def _read_sessions(store: Store, query: ListSessions) -> Reading[tuple[Session, ...]]:
    table, node = store.sessions, fold(query.node)
    if node:
        return _reading(tuple(table.on_node(node)), table.node_index(node), node_sessions_key(node))
    return _reading(tuple(row for _, row in sorted(table.rows.items())), table.index, SESSIONS)


def _read_locks(store: Store, _: ListLocks) -> Reading[tuple[Lock, ...]]:
    locks = tuple(Lock(key, holder) for holder in sorted(store.kv.holders()) for key in store.kv.held_by(holder))
    return _reading(locks, store.kv.index, kv_prefix_key(""))


def _read_intentions(store: Store, query: ListIntentions) -> Reading[object]:
    if query.of_primary:
        return _reading(store.primary_intentions(), store.intentions.index, INTENTIONS)
    if query.without_plain and not store.overruling:
        rules = [rule for rule in store.intentions.rows.values() if rule.permissions or rule.is_replicated]
        return _reading(by_precedence(rules), store.intentions.index, INTENTIONS)
    overruling = () if query.as_written else store.overruling.values()
    return _reading(with_overruling(store.intentions.all(), overruling), store.intentions.index, INTENTIONS)


def _read_intention(store: Store, query: GetIntention) -> Reading[object]:
    row = store.intentions.get(query.source, query.destination)
    index = row.modify_index if row is not None else store.intentions.index
    return _reading(row, index, intention_key(query.source, query.destination))


def _label_sites(store: Store, query: GetLabelSites) -> Reading[object]:
    sites = site_states(store.intentions, store.config, fold(query.name))
    return _reading(sites, max(store.intentions.index, store.config.index), INTENTIONS, config_kind_key(RESOURCE))


def _match(store: Store, query: MatchIntentions) -> Reading[object]:
    table, names = store.intentions, (fold(query.name), WILDCARD)
    if query.by == "source":
        overruling = (rule for (_, source), rule in store.overruling.items() if source in names)
        watch_keys = (intention_source_key(query.name), intention_source_key(WILDCARD))
        return _reading(with_overruling(table.match_source(query.name), overruling), table.index, *watch_keys)
    watch_keys = (intention_destination_key(query.name), intention_destination_key(WILDCARD))
    overruling = (rule for (destination, _), rule in store.overruling.items() if destination in names)
    return _reading(with_overruling(table.match_destination(query.name), overruling), table.index, *watch_keys)


def _config_entry(store: Store, query: GetConfigEntry) -> Reading[object]:
    if query.kind == SERVICE_INTENTIONS:
        entry = store.intentions.config_entry(query.name)
        index = entry.modify_index if entry is not None else store.intentions.index
        return _reading(entry, index, config_key(query.kind, query.name))
    index = store.config.entry_index(query.kind, query.name)
    return _reading(store.config.get(query.kind, query.name), index, config_key(query.kind, query.name))


def _config_entries(store: Store, query: ListConfigEntries) -> Reading[object]:
    if query.kinds:
        kinds = dict.fromkeys(query.kinds)
        entries = tuple(entry for kind in kinds for entry in store.config.of_kind(kind))
        return _reading(entries, max(map(store.config.list_index, kinds)), *map(config_kind_key, kinds))
    key = config_kind_key(query.kind)
    if query.kind == SERVICE_INTENTIONS:
        table = store.intentions
        return _reading(tuple(table.config_entry(name) for name in sorted(table.entries)), table.index, key)
    return _reading(store.config.of_kind(query.kind), store.config.list_index(query.kind), key)


def _scoped_entries(store: Store, query: ListScopedEntries) -> Reading[object]:
    # Snapshots do not record when an entry left a scope, so only the table's index is the same on every server.
    return _reading(store.config.in_scope(query.scope), store.config.index, config_scope_key(query.scope))


def _overridden_entries(store: Store, query: ListOverriddenEntries) -> Reading[object]:
    if not query.proposed:
        return _reading(store.replicas.overridden(store.config), store.config.index, *ENTRY_WATCH_KEYS)
    rejected = []
    for entry in ENTRIES.decode(query.proposed):
        try:
            store.require_no_weaker((entry,))
        except Refused as error:
            rejected.append(ConfigEntry(entry.kind, entry.name, {}, meta={OVERRULED_KEY: str(error)}))
    return _reading(tuple(rejected), store.config.index, *ENTRY_WATCH_KEYS)


def _ca_config(store: Store, query: GetCaConfig) -> Reading[object]:
    return _reading(store.roots.config, store.roots.config.modify_index, ROOTS)


def _ca_roots(store: Store, query: GetCaRoots) -> Reading[object]:
    return _reading(store.roots.public(), store.roots.index, ROOTS)


def _virtual_ips(store: Store, query: ListVirtualIps) -> Reading[object]:
    if query.with_addresses:
        return _reading(addressed_services(store), addresses_index(store), *ADDRESS_KEYS)
    table = store.catalog.virtual_ips
    rows = tuple(row for _, row in sorted(table.rows.items())) if query.with_departed else table.present()
    return _reading(rows, table.index, VIRTUAL_IPS)


def _virtual_networks(store: Store, query: ListVirtualNetworks) -> Reading[object]:
    table = store.catalog.virtual_ips
    return _reading((table.network,) if table.network else (), table.index, VIRTUAL_IPS)


def _virtual_ip(store: Store, query: GetVirtualIp) -> Reading[object]:
    table = store.catalog.virtual_ips
    return _reading(table.get(query.service), table.index, VIRTUAL_IPS)


def _prepared_query(store: Store, query: GetPreparedQuery) -> Reading[object]:
    table = store.prepared_queries
    return _reading(table.rows.get(query.query_id), table.index, PREPARED_QUERIES)


def _prepared_queries(store: Store, query: ListPreparedQueries) -> Reading[object]:
    del query
    table = store.prepared_queries
    return _reading(tuple(row for _, row in sorted(table.rows.items())), table.index, PREPARED_QUERIES)


def _resolved_query(store: Store, query: ResolvePreparedQuery) -> Reading[object]:
    return _reading(store.prepared_queries.resolve(query.name), store.prepared_queries.index, PREPARED_QUERIES)


def _read_autopilot(store: Store, query: GetAutopilotConfig) -> Reading[object]:
    return _reading(store.autopilot, store.autopilot.modify_index, AUTOPILOT)


def _read_acl(store: Store, query: ListAcl) -> Reading[object]:
    return _reading(store.acl.select(query.kind, query.key), store.acl.index, ACL)


def _acl_token(store: Store, query: FindAclToken) -> Reading[object]:
    return _reading(store.acl.token_of(query.secret), store.acl.index, ACL)


def _user_logins(store: Store, query: ListUserLogins) -> Reading[object]:
    del query
    logins = (UserLogin(accessor=key, expires_at_s=end_s) for key, end_s in sorted(store.acl.user_logins.items()))
    return _reading(tuple(logins), store.acl.index, ACL)


def _intention_default(store: Store, query: GetIntentionDefault) -> Reading[object]:
    del query
    # The first leader stores a deny before the CA's root, so from then on the built-in allow is final.
    policy = store.intention_default if store.intention_default_index or store.cluster_id else None
    return _reading(policy, max(store.intention_default_index, store.roots.index), INTENTION_DEFAULT, ROOTS)


def _acl_mode(store: Store, query: GetAclMode) -> Reading[object]:
    del query
    return _reading(store.acl.mode, store.acl.permissions_index, ACL_PERMISSIONS)


def _mesh_gateways(store: Store, query: ListMeshGateways) -> Reading[object]:
    del query
    catalog = store.catalog
    keys = sorted(key for key, service in catalog.services.items() if service.kind == MESH_GATEWAY_KIND)
    return _reading(tuple(map(catalog.health_of, keys)), catalog.indexes.mesh_gateways, MESH_GATEWAYS)


def _remote_clusters(store: Store, query: ListRemoteClusters) -> Reading[object]:
    del query
    exports = exports_by_peer(store.config.get(EXPORTS_KIND, EXPORTS_NAME))
    clusters = tuple(
        replace(cluster, exported=tuple(sorted(exports.get(origin.peer, ()))))
        for origin, cluster in sorted(store.remotes.clusters.items())
    )
    index = max(store.remotes.clusters_index, store.config.kind_index.get(EXPORTS_KIND, 0))
    return _reading(clusters, index, REMOTE_CLUSTERS, config_kind_key(EXPORTS_KIND))


def _imported_services(store: Store, query: ListImportedServices) -> Reading[object]:
    services = store.remotes.services
    origins = sorted(origin for origin in services if origin.peer and query.peer in ("", origin.peer))
    rows = (services[origin][name][0] for origin in origins for name in sorted(services[origin]))
    return _reading(tuple(replace(row, modify_index=0) for row in rows), store.remotes.names_index, IMPORTS)


def _imported_health(store: Store, query: ListImportedHealth) -> Reading[object]:
    service, instances = store.remotes.imported(query.origin, query.service)
    rows = map(instances.__getitem__, sorted(instances))
    if query.connect:
        found = tuple(row for row in rows if row.service.kind or row.service.connect_native)
    else:
        found = tuple(row for row in rows if not row.service.kind)
    index = store.remotes.names_index if service is None else service.modify_index
    return _reading(found, index, imported_key(query.origin, query.service))


def _read_peerings(store: Store, query: ListPeerings) -> Reading[object]:
    catalog, remotes = store.catalog, store.remotes
    by_peer = exports_by_peer(store.config.get(EXPORTS_KIND, EXPORTS_NAME))
    reports = []
    for name, peering in sorted(store.peerings.rows.items()):
        if query.name in ("", name):
            cluster = remotes.clusters.get(peering.origin)
            roots = () if cluster is None else cluster.roots_pem
            exports = by_peer.get(name, {}) if roots else {}
            exported = (exported_name(catalog, exports, key) for key in export_candidates(catalog, exports))
            imported = (service.name for service, _ in remotes.services.get(peering.origin, {}).values())
            reports.append(
                PeeringReport(peering, roots, tuple(sorted(imported)), tuple(sorted(filter(None, exported))))
            )
    index = max(store.peerings.index, remotes.names_index, store.config.kind_index.get(EXPORTS_KIND, 0))
    keys = (PEERINGS, IMPORTS, config_kind_key(EXPORTS_KIND))
    if any(WILDCARD in exports for exports in by_peer.values()):
        return _reading(tuple(reports), max(index, catalog.indexes.services), *keys, SERVICES)
    return _reading(tuple(reports), index, *keys)


# Each function takes the query type that it is stored under, which the dict's type cannot express.
_HANDLERS: dict[type[object], Callable[[Store, Any], Reading[Any]]] = {
    **dict.fromkeys(SCANS, _run_scan),
    ListServiceNodes: _service_nodes,
    GetNodeServices: _node_services,
    ListNodeChecks: _node_checks,
    ListServiceHealth: _service_health,
    ListCoordinates: _read_coordinates,
    OrderByDistance: _order_by_distance,
    GetKv: _read_kv,
    GetSession: _read_session,
    ListSessions: _read_sessions,
    ListLocks: _read_locks,
    ListIntentions: _read_intentions,
    GetIntention: _read_intention,
    GetLabelSites: _label_sites,
    MatchIntentions: _match,
    GetConfigEntry: _config_entry,
    ListConfigEntries: _config_entries,
    ListScopedEntries: _scoped_entries,
    ListOverriddenEntries: _overridden_entries,
    GetCaRoots: _ca_roots,
    GetCaConfig: _ca_config,
    ListVirtualNetworks: _virtual_networks,
    ListVirtualIps: _virtual_ips,
    GetVirtualIp: _virtual_ip,
    GetPreparedQuery: _prepared_query,
    ListPreparedQueries: _prepared_queries,
    ResolvePreparedQuery: _resolved_query,
    GetAutopilotConfig: _read_autopilot,
    ListAcl: _read_acl,
    FindAclToken: _acl_token,
    GetAclMode: _acl_mode,
    ListUserLogins: _user_logins,
    GetIntentionDefault: _intention_default,
    ListMeshGateways: _mesh_gateways,
    ListRemoteClusters: _remote_clusters,
    ListImportedServices: _imported_services,
    ListImportedHealth: _imported_health,
    ListPeerings: _read_peerings,
}
