"""The derivation of a lookup's result from a stored one.

All lookups of one service share a *base query*, which returns every instance with its checks. Without a server, the
host corrects that result with what it knows itself, filters it by ACLs, and then selects what the lookup asks for.

Gossip cannot tell a dead host from one whose agent has stopped, and whose applications and workers still serve. The
instances of a failed host are therefore a last resort, as they are for proxies (`mesh.health.ranks`): a lookup gets
them only if it finds no healthy instance elsewhere.
"""

from collections.abc import Iterable, Sequence, Set, Sized
from typing import Any, Final, cast

import msgspec
from msgspec.structs import replace

from mesh.acl import results
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.secrets import HIDDEN
from mesh.health.tag_roles import is_opt_in
from mesh.model.catalog import TERMINATING_KIND, Node, NodeServices, Service, ServiceNode
from mesh.model.check import SERF_HEALTH_ID, SERF_HEALTH_NAME, Check, NodeHealth, ServiceHealth
from mesh.model.hidden_sidecars import discovered_row
from mesh.model.prepared_query import PreparedQuery
from mesh.model.query import (
    GetNodeServices,
    ListServiceChecks,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
    ReadPeer,
    ReadQuery,
)
from mesh.model.reserved import is_server_service
from mesh.model.slices import run_to_end
from mesh.names import fold
from mesh.state.scans import group_of, has_meta, is_selected
from mesh.state.store import Store
from mesh.state.tables.catalog import groups_of
from mesh.state.tables.catalog_lists import tags_among

_OF_SERVICE: Final = (ListServiceHealth, ListServiceNodes, ListServiceChecks)
_NO_STATE: Final = Store()  # the ACL filters of these queries need only the rows


class HostView(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that a host knows without a server. Its sets have case-folded names."""

    own: NodeHealth  # as the host would write it to the catalog
    unproven: frozenset[str] = frozenset()  # the checks that have not run since the agent started
    failed: frozenset[str] = frozenset()  # the hosts whose agents do not respond to gossip
    left: frozenset[str] = frozenset()  # the hosts that have left the cluster


def is_service_lookup(query: ReadQuery[object]) -> bool:
    """Return whether a read of the HTTP API is one by which applications find services."""
    inner = query.query if isinstance(query, ReadPeer) else query
    return isinstance(inner, (*_OF_SERVICE, GetNodeServices)) or inner == ListServices()


def may_select_role(query: ReadQuery[object], stable_tags: Iterable[str]) -> bool:
    """Return whether a lookup selects by a tag that could name a role. The operator vouches for the `stable_tags`."""
    inner = query.query if isinstance(query, ReadPeer) else query
    if not isinstance(inner, ListServiceHealth | ListServiceNodes):
        return False
    return not all(is_opt_in(tag) or fold(tag) in map(fold, stable_tags) for tag in inner.tags)


def base_of(query: ReadQuery[object]) -> ReadQuery[object]:
    """Return the query whose result answers this one. Both always have the same index."""
    if not isinstance(query, _OF_SERVICE):
        return query
    return ListServiceHealth(fold(query.service), connect=not isinstance(query, ListServiceChecks) and query.connect)


def row_count(value: object) -> int:
    if isinstance(value, NodeServices):
        return 1 + len(value.services)
    return len(value) if isinstance(value, Sized) else int(value is not None)


def without_secrets(value: object) -> object:
    """Return a result without a prepared query's token, and without the definitions of checks, which have headers."""
    if isinstance(value, PreparedQuery):
        return replace(value, token=HIDDEN) if value.token else value
    if isinstance(value, tuple):
        return tuple(map(without_secrets, value))
    if isinstance(value, ServiceHealth) and any(check.definition for check in value.checks):
        return replace(value, checks=tuple(replace(check, definition=None) for check in value.checks))
    return replace(value, definition=None) if isinstance(value, Check) else value


def with_own_instances(base: ReadQuery[object], value: object, host: HostView) -> object:
    """Return a service's instances with those of the host as they are now. Return any other result unchanged."""
    if not isinstance(base, ListServiceHealth):
        return value
    name, group = fold(host.own.node.node), group_of(base)
    known = cast(tuple[ServiceHealth, ...], value)
    listed = {fold(row.service.service_id): row for row in known if fold(row.node.node) == name}
    services = tuple(
        service
        for service in host.own.services
        if group in groups_of(service)
        or (base.connect and service.kind == TERMINATING_KIND and fold(service.service_id) in listed)
    )
    current = replace(host.own, services=services).instances()
    own = (_own_row(row, listed.get(fold(row.service.service_id)), host) for row in current)
    others = (row for row in known if fold(row.node.node) != name or is_server_service(row.service.service))
    rows = (*others, *(own if base.connect else map(discovered_row, own)))
    return tuple(sorted(rows, key=lambda row: (fold(row.node.node), fold(row.service.service_id))))


def _own_row(row: ServiceHealth, listed: ServiceHealth | None, host: HostView) -> ServiceHealth:
    """Return a local instance as the catalog would have it. A check that has not run yet keeps its last result."""
    known = {check.check_id: check for check in listed.checks} if listed else {}
    agent = known.get(SERF_HEALTH_ID, Check(row.node.node, SERF_HEALTH_ID, SERF_HEALTH_NAME))
    checks = [replace(agent, status="passing")]
    for check in row.checks:
        former = known.get(check.check_id)
        checks.append(former if former and fold(check.check_id) in host.unproven else _with_indexes(check, former))
    checks.sort(key=lambda check: (bool(check.service_id), fold(check.check_id)))
    if listed is None:
        return replace(row, checks=tuple(checks))
    return ServiceHealth(_with_indexes(row.node, listed.node), _with_indexes(row.service, listed.service), (*checks,))


def _with_indexes[RowT: (Node, Service, Check)](row: RowT, listed: RowT | None) -> RowT:
    return row if listed is None else replace(row, create_index=listed.create_index, modify_index=listed.modify_index)


def as_seen_by(base: ReadQuery[object], value: object, host: HostView) -> object:
    """Return a result without the instances that are gone. A list of services gains the host's own."""
    if isinstance(base, ListServiceHealth):
        rows = cast(tuple[ServiceHealth, ...], value)
        return tuple(row for row in rows if not _is_gone(row, host))
    if isinstance(base, ListServices) and isinstance(value, dict):
        own = run_to_end(tags_among(host.own.services))
        return {name: tuple(sorted({*value.get(name, ()), *own.get(name, ())})) for name in sorted({*value, *own})}
    if isinstance(base, GetNodeServices) and isinstance(value, NodeServices):
        if fold(value.node.node) == fold(host.own.node.node):
            reserved = (service for service in value.services if is_server_service(service.service))
            return replace(value, services=(*reserved, *host.own.services))
        if fold(value.node.node) in host.left:
            return replace(value, services=())
        if fold(value.node.node) in host.failed:
            return replace(value, services=tuple(one for one in value.services if not is_server_service(one.service)))
    return value


def _is_gone(row: ServiceHealth, host: HostView) -> bool:
    """Return whether an instance's host has left, or has failed while the instance cannot be a last resort."""
    may_serve = row.status != "critical" and not is_server_service(row.service.service)
    return _is_on(row, host.left) or (_is_on(row, host.failed) and not may_serve)


def _is_on(row: ServiceHealth, hosts: Set[str]) -> bool:
    """Return whether an instance belongs to the agent of one of these hosts."""
    return fold(row.node.node) in hosts and any(check.check_id == SERF_HEALTH_ID for check in row.checks)


def failed_hosts(base: ReadQuery[object], value: object, host: HostView) -> frozenset[str]:
    """Return the failed hosts that have one of a service's instances. Any other result has none."""
    rows = cast(tuple[ServiceHealth, ...], value) if isinstance(base, ListServiceHealth) else ()
    return frozenset(fold(row.node.node) for row in rows if _is_on(row, host.failed))


def _preferred(rows: Sequence[ServiceHealth], failed: Set[str]) -> Sequence[ServiceHealth]:
    """Return the instances without those of failed hosts, unless none of the others is healthy."""
    others = [row for row in rows if not _is_on(row, failed)]
    return others if any(row.status != "critical" for row in others) else rows


def select(query: ReadQuery[object], value: object, authorizer: AclAuthorizer, failed: Set[str]) -> tuple[object, bool]:
    """Return a lookup's result from that of its base query, and whether ACLs have hidden a part of the latter."""
    base = base_of(query)
    results.require_read(authorizer, query)
    visible: Any = results.filter_result(_NO_STATE, authorizer, base, value)
    is_less = results.hides_peer(authorizer, base) or (
        visible is not value and not isinstance(base, results.ONLY_SECRETS_HIDDEN)
    )
    if not isinstance(query, _OF_SERVICE):
        return visible, is_less
    rows = sorted(visible, key=lambda row: fold(row.node.node) != fold(query.near))  # distances need a server
    if isinstance(query, ListServiceChecks):
        rows = [row for row in rows if has_meta(row.node, query.node_meta)]
        return tuple(check for row in _preferred(rows, failed) for check in row.checks if check.service_id), is_less
    rows = [row for row in rows if is_selected(row, query)]
    if isinstance(query, ListServiceNodes):
        return tuple(ServiceNode(row.node, row.service) for row in _preferred(rows, failed)), is_less
    rows = [row for row in rows if not query.passing_only or row.status == "passing"]
    return tuple(_preferred(rows, failed)), is_less
