"""ACL checks for read queries, and filters that remove unauthorized data from their results.

As in Consul, a missing permission has one of three effects: the request is denied, items are removed from a list, or
the object is reported as not found.
"""

import operator
from collections.abc import Callable, Mapping
from typing import Any, Final, cast

from msgspec.structs import replace

from mesh.acl import commands, entries
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.secrets import HIDDEN, redact_secrets, shown_check
from mesh.acl.transaction_reads import may_read_row, with_hidden_keys_optional
from mesh.model.catalog import AddressHolder, Node, NodeServices, Service, ServiceNode, VirtualIp
from mesh.model.check import Check, NodeHealth, ServiceHealth
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import Intention
from mesh.model.kv import KvEntry, Lock
from mesh.model.prepared_query import PreparedQuery
from mesh.model.query import (
    FindAclToken,
    FindAddress,
    GetAclMode,
    GetAutopilotConfig,
    GetCaConfig,
    GetCaRoots,
    GetCatalogSummary,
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
    ListChecksInState,
    ListConfigEntries,
    ListCoordinates,
    ListImportedHealth,
    ListImportedServices,
    ListIntentions,
    ListKv,
    ListKvKeys,
    ListLocks,
    ListMeshGateways,
    ListNodeChecks,
    ListNodeHealth,
    ListNodes,
    ListOverriddenEntries,
    ListPeerings,
    ListPreparedQueries,
    ListRemoteClusters,
    ListScopedEntries,
    ListServiceChecks,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
    ListSessions,
    ListUserLogins,
    ListVirtualIps,
    ListVirtualNetworks,
    MatchIntentions,
    OrderByDistance,
    ReadPeer,
    ReadQuery,
    ReadTransaction,
    ResolvePreparedQuery,
)
from mesh.model.remote.destinations import split_label
from mesh.model.remote.remotes import ImportedService, RemoteCluster
from mesh.model.security.acl import AclRow
from mesh.model.session import Session
from mesh.model.summary import CatalogSummary, catalog_summary
from mesh.model.transaction import ResultRow, TransactionAnswer
from mesh.state import queries
from mesh.state.store import Store

ONLY_SECRETS_HIDDEN: Final = (GetPreparedQuery, ListAcl, ResolvePreparedQuery)
"""The query types for which a changed result is not reported as filtered by ACLs."""


def require_read(authorizer: AclAuthorizer, query: ReadQuery[object]) -> None:
    """Raise PermissionDenied if the caller may not run the query at all. Only the query's arguments are checked."""
    require = _QUERY_CHECKS.get(type(query))
    if require is not None:
        require(authorizer, query)


def filter_result[QueryResultT](
    store: Store, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], value: QueryResultT
) -> QueryResultT:
    """Return `value`, the result of `query`, without the data that the caller may not read.

    If nothing is hidden, return `value` itself. Raise PermissionDenied for a single intention or prepared query that
    the caller may not read.
    """
    return cast(QueryResultT, _SEEN[type(query)](store, authorizer, query, value))


def _keep_visible[RowT](rows: tuple[RowT, ...], is_seen: Callable[[RowT], bool]) -> tuple[RowT, ...]:
    kept = tuple([row for row in rows if is_seen(row)])
    return rows if len(kept) == len(rows) else kept


def _redact_each[RowT](rows: tuple[RowT, ...], shown: Callable[[RowT], RowT]) -> tuple[RowT, ...]:
    """Apply the redaction function `shown` to each item of `rows`. If no item changes, return `rows` itself."""
    changed = tuple(map(shown, rows))
    return rows if all(map(operator.is_, changed, rows, strict=False)) else changed


# -- the catalog


def _may_read_node(authorizer: AclAuthorizer, node: Node) -> bool:
    return authorizer.allows("node", "read", node.node)


def _may_read_instance(authorizer: AclAuthorizer, row: ServiceNode | ServiceHealth) -> bool:
    return authorizer.allows("service", "read", row.service.service) and authorizer.allows(
        "node", "read", row.node.node
    )


def _may_read_check(authorizer: AclAuthorizer, check: Check) -> bool:
    if check.service_id and not authorizer.allows("service", "read", check.service_name):
        return False
    return authorizer.allows("node", "read", check.node)


def _filter_nodes(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[Node, ...]) -> object:
    return _keep_visible(rows, lambda node: _may_read_node(authorizer, node))


def _filter_services(_: Store, authorizer: AclAuthorizer, __: object, tags: dict[str, tuple[str, ...]]) -> object:
    kept = {name: found for name, found in tags.items() if authorizer.allows("service", "read", name)}
    return tags if len(kept) == len(tags) else kept


def _filter_instances(
    _: Store,
    authorizer: AclAuthorizer,
    query: ListServiceNodes | ListServiceHealth,
    rows: tuple[ServiceNode, ...] | tuple[ServiceHealth, ...],
) -> object:
    """Return the service instances for which the caller has both service:read and node:read.

    A query for Connect-capable instances returns nothing unless the caller may also read the requested service.
    """
    if query.connect and not authorizer.allows("service", "read", query.service):
        return ()
    kept = _keep_visible(
        cast(tuple[ServiceNode | ServiceHealth, ...], rows), lambda row: _may_read_instance(authorizer, row)
    )
    return _redact_each(kept, lambda row: _instance_shown(authorizer, row))


def _instance_shown(authorizer: AclAuthorizer, row: ServiceNode | ServiceHealth) -> ServiceNode | ServiceHealth:
    # Only checks that were written to the catalog directly have a definition.
    if not isinstance(row, ServiceHealth) or not any(check.definition for check in row.checks):
        return row
    checks = _redact_each(row.checks, lambda check: shown_check(authorizer, check))
    return row if checks is row.checks else replace(row, checks=checks)


def _visible_checks(authorizer: AclAuthorizer, rows: tuple[Check, ...]) -> tuple[Check, ...]:
    return _redact_each(
        _keep_visible(rows, lambda check: _may_read_check(authorizer, check)),
        lambda check: shown_check(authorizer, check),
    )


def _visible_services(authorizer: AclAuthorizer, rows: tuple[Service, ...]) -> tuple[Service, ...]:
    return _keep_visible(rows, lambda service: authorizer.allows("service", "read", service.service))


def _node_services(_: Store, authorizer: AclAuthorizer, __: object, found: NodeServices | None) -> object:
    if found is None or not _may_read_node(authorizer, found.node):
        return None
    services = _visible_services(authorizer, found.services)
    return found if services is found.services else NodeServices(found.node, services)


def _filter_checks(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[Check, ...]) -> object:
    return _visible_checks(authorizer, rows)


def _node_health(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[NodeHealth, ...]) -> object:
    kept = []
    for row in rows:
        if _may_read_node(authorizer, row.node):
            services = _visible_services(authorizer, row.services)
            checks = _visible_checks(authorizer, row.checks)
            is_whole = services is row.services and checks is row.checks
            kept.append(row if is_whole else NodeHealth(row.node, services, checks))
    is_whole = len(kept) == len(rows) and all(new is old for new, old in zip(kept, rows, strict=True))
    return rows if is_whole else tuple(kept)


def _filter_summary(store: Store, authorizer: AclAuthorizer, __: object, whole: CatalogSummary) -> object:
    if not authorizer.allows_all("node", "read"):  # hidden nodes must be left out of the totals
        health = queries.run(store, ListNodeHealth()).value
        return catalog_summary(cast(tuple[NodeHealth, ...], _node_health(store, authorizer, None, health)))
    services = _keep_visible(whole.services, lambda row: authorizer.allows("service", "read", row.name))
    return whole if services is whole.services else replace(whole, services=services)


def _filter_coordinates(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[NodeCoordinate, ...]) -> object:
    return _keep_visible(rows, lambda row: authorizer.allows("node", "read", row.node))


def _virtual_ips(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[VirtualIp, ...]) -> object:
    return _keep_visible(rows, lambda row: authorizer.allows("service", "read", split_label(row.service)[0]))


def _virtual_ip(_: Store, authorizer: AclAuthorizer, __: object, row: VirtualIp | None) -> object:
    return row if row is None or authorizer.allows("service", "read", split_label(row.service)[0]) else None


def _filter_address(_: Store, authorizer: AclAuthorizer, __: object, holder: AddressHolder | None) -> object:
    if holder is None:
        return None
    is_seen = (
        authorizer.allows("node", "read", holder.node)
        if holder.node
        else authorizer.allows("service", "read", holder.service)
    )
    return holder if is_seen else None


# -- keys and sessions


def _authorize_key(authorizer: AclAuthorizer, query: GetKv) -> None:
    authorizer.require("key", "read", query.key)


def may_read_tree(authorizer: AclAuthorizer, prefix: str) -> bool:
    """Return whether the keys under a prefix need no check each. In ACL `warn` mode, every check must be recorded."""
    return authorizer.actual is authorizer and authorizer.reads_tree(prefix)


def _filter_keys(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[KvEntry | Lock, ...]) -> object:
    return _keep_visible(rows, lambda row: authorizer.allows("key", "read", row.key))


def _key_names(store: Store, authorizer: AclAuthorizer, query: ListKvKeys, names: tuple[str, ...]) -> object:
    """Return the KV key names that the caller may read.

    If the query has a separator, a name can stand for a folder. A folder is kept if any key under it is readable.
    """
    if may_read_tree(authorizer, query.prefix):
        return names
    whole = names if not query.separator else queries.run(store, ListKvKeys(query.prefix)).value
    kept = _keep_visible(whole, lambda name: authorizer.allows("key", "read", name))
    if kept is whole:
        return names
    return queries.cut_keys(kept, query) if query.separator else kept


def _filter_session(_: Store, authorizer: AclAuthorizer, __: object, row: Session | None) -> object:
    return row if row is None or authorizer.allows("session", "read", row.node) else None


def _filter_sessions(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[Session, ...]) -> object:
    return _keep_visible(rows, lambda row: authorizer.allows("session", "read", row.node))


def filter_transaction_result(authorizer: AclAuthorizer, answer: TransactionAnswer) -> TransactionAnswer:
    """Return a transaction's response without the keys, nodes, services and checks that the caller may not read."""

    def shown(row: ResultRow) -> ResultRow:
        check = row.check and shown_check(authorizer, row.check)
        return row if check is row.check else replace(row, check=check)

    rows = _redact_each(_keep_visible(answer.rows, lambda row: may_read_row(authorizer, row)), shown)
    return answer if rows is answer.rows else TransactionAnswer(rows, answer.errors)


def _filter_transaction(
    store: Store, authorizer: AclAuthorizer, query: ReadTransaction, result: TransactionAnswer
) -> object:
    denied = commands.denied_operations(store, authorizer, query.operations)
    if denied:
        return TransactionAnswer((), denied)
    if (
        result.errors
        and (operations := with_hidden_keys_optional(authorizer, query.operations)) is not query.operations
    ):
        result = queries.run(store, ReadTransaction(operations)).value
    return filter_transaction_result(authorizer, result)


# -- intentions and entries


def _may_read_intention(authorizer: AclAuthorizer, row: Intention) -> bool:
    return authorizer.allows("intention", "read", row.destination) or authorizer.allows("intention", "read", row.source)


def _filter_intentions(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[Intention, ...]) -> object:
    return _keep_visible(rows, lambda row: _may_read_intention(authorizer, row))


def _filter_intention(_: Store, authorizer: AclAuthorizer, __: object, row: Intention | None) -> object:
    if row is not None and not _may_read_intention(authorizer, row):
        raise authorizer.denial("intention", "read", row.destination)
    return row


def _authorize_match(authorizer: AclAuthorizer, query: MatchIntentions | GetLabelSites) -> None:
    authorizer.require("intention", "read", query.name)


def _authorize_entry(authorizer: AclAuthorizer, query: GetConfigEntry) -> None:
    entries.require_read(authorizer, query.kind, query.name)


def _filter_entries(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[ConfigEntry, ...]) -> object:
    return _keep_visible(rows, lambda row: entries.may_read(authorizer, row.kind, row.name))


# -- prepared queries


def _is_named(query: PreparedQuery) -> bool:
    return bool(query.name) or query.is_template


def _without_secret(authorizer: AclAuthorizer, query: PreparedQuery) -> PreparedQuery:
    return replace(query, token=HIDDEN) if query.token and not authorizer.actual.allows("acl", "write") else query


def _query(_: Store, authorizer: AclAuthorizer, __: object, query: PreparedQuery | None) -> object:
    """Return the prepared query, with its ACL token redacted unless the caller has acl:write.

    For a named query or a template, raise PermissionDenied unless the caller has query:read on its name. Any other
    query may be read by every caller that knows its ID.
    """
    if query is None:
        return None
    if _is_named(query):
        authorizer.require("query", "read", query.name)
    return _without_secret(authorizer, query)


def _filter_queries(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[PreparedQuery, ...]) -> object:
    def is_seen(row: PreparedQuery) -> bool:
        return authorizer.allows("query", "read", row.name) if _is_named(row) else authorizer.allows("acl", "write")

    return _redact_each(_keep_visible(rows, is_seen), lambda row: _without_secret(authorizer, row))


def _visible_query(_: Store, authorizer: AclAuthorizer, __: object, query: PreparedQuery | None) -> object:
    """Return the prepared query to execute, with its ACL token redacted unless the caller has acl:write.

    Any caller may execute a prepared query. Its results are filtered by ACLs separately.
    """
    return None if query is None else _without_secret(authorizer, query)


# -- ACL objects


def _authorize_acl(authorizer: AclAuthorizer, _: object) -> None:
    authorizer.require("acl", "read")


def _filter_acl(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[AclRow, ...]) -> object:
    return rows if authorizer.actual.allows("acl", "write") else tuple(map(redact_secrets, rows))


# -- remote clusters


def _authorize_imported(authorizer: AclAuthorizer, query: ListImportedHealth) -> None:
    if query.origin.datacenter:  # watching it makes the leader import the service
        authorizer.require("service", "read", query.service)


def _authorize_peerings(authorizer: AclAuthorizer, _: object) -> None:
    authorizer.require("peering", "read")


def _mesh_gateways(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[ServiceHealth, ...]) -> object:
    kept: tuple[ServiceNode | ServiceHealth, ...] = _keep_visible(rows, lambda row: _may_read_instance(authorizer, row))
    return _redact_each(kept, lambda row: _instance_shown(authorizer, row))


def _remote_clusters(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[RemoteCluster, ...]) -> object:
    return _keep_visible(rows, lambda row: not row.origin.peer or authorizer.allows("mesh", "read"))


def may_read_peers(authorizer: AclAuthorizer) -> bool:
    """Return whether the caller may discover the services of peers, whose names the local rules do not describe.

    As in Consul, that takes service:write on any service, or service:read and node:read on all.
    """
    if authorizer.actual.allows_any("service", "write"):  # `warn` mode must not suggest this permission
        return True
    return authorizer.allows_all("service", "read") and authorizer.allows_all("node", "read")


def hides_peer(authorizer: AclAuthorizer, query: ReadQuery[object]) -> bool:
    """Return whether the query's whole result is hidden. That is reported even for an empty one, to reveal nothing."""
    return isinstance(query, ReadPeer) and not may_read_peers(authorizer)


def _filter_peer(_: Store, authorizer: AclAuthorizer, read: ReadPeer, value: object) -> object:
    if may_read_peers(authorizer):
        return value
    return None if isinstance(read.query, GetNodeServices) else {} if isinstance(read.query, ListServices) else ()


def _imported_services(_: Store, authorizer: AclAuthorizer, __: object, rows: tuple[ImportedService, ...]) -> object:
    return rows if authorizer.actual.allows("mesh", "read") or may_read_peers(authorizer) else ()


def _imported_health(
    _: Store, authorizer: AclAuthorizer, query: ListImportedHealth, rows: tuple[ServiceHealth, ...]
) -> object:
    return _keep_visible(
        rows, lambda row: authorizer.allows("service", "read", query.service) and _may_read_node(authorizer, row.node)
    )


# -- the cluster


def _authorize_ca_config(authorizer: AclAuthorizer, _: object) -> None:
    authorizer.require("operator", "write")


def _authorize_autopilot(authorizer: AclAuthorizer, _: object) -> None:
    authorizer.require("operator", "read")


def _keep_all(_: Store, __: AclAuthorizer, ___: object, value: object) -> object:
    return value


_QUERY_CHECKS: Final[Mapping[type[object], Callable[[AclAuthorizer, Any], None]]] = {
    GetKv: _authorize_key,
    GetLabelSites: _authorize_match,
    MatchIntentions: _authorize_match,
    GetConfigEntry: _authorize_entry,
    GetCaConfig: _authorize_ca_config,
    GetAutopilotConfig: _authorize_autopilot,
    ListAcl: _authorize_acl,
    ListUserLogins: _authorize_acl,
    ListPeerings: _authorize_peerings,
    ListImportedHealth: _authorize_imported,
}

_SEEN: Final[Mapping[type[object], Callable[[Store, AclAuthorizer, Any, Any], object]]] = {
    ListNodes: _filter_nodes,
    ListServices: _filter_services,
    ListServiceNodes: _filter_instances,
    GetNodeServices: _node_services,
    ListNodeChecks: _filter_checks,
    ListServiceChecks: _filter_checks,
    ListChecksInState: _filter_checks,
    ListServiceHealth: _filter_instances,
    ListNodeHealth: _node_health,
    GetCatalogSummary: _filter_summary,
    ListCoordinates: _filter_coordinates,
    OrderByDistance: _keep_all,
    GetKv: _keep_all,
    ListKv: _filter_keys,
    ListKvKeys: _key_names,
    GetSession: _filter_session,
    ListSessions: _filter_sessions,
    ListLocks: _filter_keys,
    ReadTransaction: _filter_transaction,
    ListIntentions: _filter_intentions,
    GetIntention: _filter_intention,
    GetLabelSites: _keep_all,
    MatchIntentions: _keep_all,
    GetConfigEntry: _keep_all,
    ListConfigEntries: _filter_entries,
    ListScopedEntries: _filter_entries,
    ListOverriddenEntries: _filter_entries,
    GetCaRoots: _keep_all,
    GetCaConfig: _keep_all,
    ListVirtualNetworks: _keep_all,
    ListVirtualIps: _virtual_ips,
    GetVirtualIp: _virtual_ip,
    FindAddress: _filter_address,
    GetPreparedQuery: _query,
    ListPreparedQueries: _filter_queries,
    ResolvePreparedQuery: _visible_query,
    GetAutopilotConfig: _keep_all,
    ListAcl: _filter_acl,
    FindAclToken: _keep_all,  # the caller already has the secret
    GetAclMode: _keep_all,
    ListUserLogins: _keep_all,
    GetIntentionDefault: _keep_all,
    ListMeshGateways: _mesh_gateways,
    ListRemoteClusters: _remote_clusters,
    ListPeerings: _keep_all,
    ListImportedServices: _imported_services,
    ListImportedHealth: _imported_health,
    ReadPeer: _filter_peer,
}

RULED: Final = frozenset(_SEEN)
"""The query types that have an ACL rule. A type that is missing here cannot be queried."""
