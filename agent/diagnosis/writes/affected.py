"""The services whose inbound listeners a write can change, so that its dry run need not render the others."""

from collections.abc import Iterable, Sequence, Set
from functools import partial

import msgspec

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload, uncovered_entries
from agent.diagnosis.writes.dry_run import Proposal
from agent.host.sidecars.inputs import health_of
from mesh.model.addresses.workload_ports import ruling_services
from mesh.model.catalog import TERMINATING_KIND, Service
from mesh.model.check import NodeHealth
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.model.query import (
    GetConfigEntry,
    ListConfigEntries,
    ListIntentions,
    ListNodeHealth,
    MatchIntentions,
    ReadOptions,
)
from mesh.names import fold
from mesh.rules.resources.document import document_of
from mesh.rules.resources.gateway_api.parents import ROUTE_KINDS
from mesh.rules.resources.mesh_wide import WorkloadPolicies, workload_policies
from mesh.rules.resources.names import is_external_host, labels_of, spellings
from mesh.rules.resources.translate import translate_or_skip
from mesh.rules.resources.validity import SECURITY_KINDS
from mesh.rules.traffic.external_hosts import is_external
from mesh.state.tables.intentions import by_precedence, pair_key

_KINDS_FOR_ONE_SERVICE = ("service-defaults", SERVICE_INTENTIONS)
_READS_MAX = 8  # that are made one by one; for more, one read of the whole list costs less


class Affected(msgspec.Struct, frozen=True, kw_only=True):
    """The affected `services` by case-folded name, or None if the write can affect all.

    The catalog does not list the services behind terminating gateways. `at_gateways` has the policies that may select
    those.
    """

    services: frozenset[str] | None = None
    at_gateways: WorkloadPolicies | None = None

    def includes(self, service: str) -> bool:
        if self.services is None or fold(service) in self.services:
            return True
        return self.at_gateways is not None and self.at_gateways.selects(service, labels_of(service, {}))

    @property
    def is_none(self) -> bool:
        return self.services is not None and not self.services and self.at_gateways is None

    @property
    def listed(self) -> tuple[str, ...]:
        """All affected services, or none if they cannot be listed."""
        return tuple(sorted(self.services or ())) if self.at_gateways is None else ()


async def affected_by(backend: Backend, proposal: Proposal) -> Affected:
    """Find the services that a proposal can affect. `backend` must hide nothing."""
    if proposal.restored is not None:
        return Affected()
    entries = (*proposal.written, *proposal.deleted)
    resources = [entry for entry in entries if _is_policy(entry) or _is_route(entry)]
    names = {fold(entry.name) for entry in entries if entry.kind in _KINDS_FOR_ONE_SERVICE}
    names.update([fold(proposal.single.destination)] if proposal.single else ())
    if len(resources) + sum(entry.kind in _KINDS_FOR_ONE_SERVICE for entry in entries) < len(entries):
        return Affected()
    if resources:  # the version that a write replaces, or that a deletion uncovers, may be for other services
        keys = {entry.key for entry in resources}
        resources += await _stored_resources(backend, keys)
        resources += (await uncovered_entries(backend, keys & {entry.key for entry in proposal.deleted})).values()
    policies, routes = [*filter(_is_policy, resources)], [*filter(_is_route, resources)]
    names |= await offload({}, lambda: {name for route in routes for name in _routed_names(route)}, rows=len(routes))
    if any(WILDCARD in name for name in names):
        return Affected()
    if not (names or policies):
        return Affected(services=frozenset())
    query = ListNodeHealth(ruled_by=() if policies else tuple(sorted(names)))
    nodes = (await backend.read(query, ReadOptions())).value
    rows = sum(len(node.services) for node in nodes) + len(policies)
    return await offload({}, partial(_in_catalog, nodes, names, policies), rows=rows)


async def intentions_for(backend: Backend, services: Iterable[str], proposal: Proposal) -> Sequence[Intention]:
    """Return at least the stored intentions that a dry run of a proposal needs for the calls to these services."""
    names = set(map(fold, services))
    if len(names) <= _READS_MAX:
        for name in sorted(names):
            rows = (await backend.read(health_of(name), ReadOptions())).value
            names.update(fold(one) for row in rows if row.service.proxy for one in ruling_services(row.service.proxy))
    names.update(map(fold, (*proposal.destinations, *proposal.affected)))
    if len(names) > _READS_MAX or any(map(is_external_host, names)):  # wildcards may cover a host
        return (await backend.read(ListIntentions(), ReadOptions())).value
    results = [await backend.read(MatchIntentions("destination", name), ReadOptions()) for name in sorted(names)]
    return by_precedence({pair_key(rule): rule for result in results for rule in result.value}.values())


async def _stored_resources(backend: Backend, keys: Set[tuple[str, str]]) -> list[ConfigEntry]:
    if len(keys) > _READS_MAX:
        stored = (await backend.read(ListConfigEntries(RESOURCE), ReadOptions())).value
        return [entry for entry in stored if entry.key in keys]
    results = [await backend.read(GetConfigEntry(*key), ReadOptions()) for key in sorted(keys)]
    return [result.value for result in results if result.value is not None]


def _is_policy(entry: ConfigEntry) -> bool:
    return entry.kind == RESOURCE and entry.name.partition("/")[0] in SECURITY_KINDS


def _is_route(entry: ConfigEntry) -> bool:
    return entry.kind == RESOURCE and entry.name.partition("/")[0] in ("VirtualService", *ROUTE_KINDS)


def _routed_names(route: ConfigEntry) -> set[str]:
    """Return the services whose protocol a route can decide, or `*` if that depends on other resources."""
    document = document_of(route)
    translation = translate_or_skip(document)
    is_delegate = document.kind == "VirtualService" and not document.spec.get("hosts")
    if is_delegate or translation.delegates or any(is_external(service.name) for service in translation.services):
        return {WILDCARD}
    return {fold(name) for service in translation.services for name in spellings(service)}


def _in_catalog(nodes: Iterable[NodeHealth], names: Set[str], entries: Sequence[ConfigEntry]) -> Affected:
    policies = workload_policies(map(document_of, entries)) if entries else None
    registered = [service for node in nodes for service in node.services]
    found = {
        fold(service.proxy.destination_service_name)
        for service in registered
        if service.proxy is not None and _is_affected(service, names, policies)
    }
    has_gateway = any(service.kind == TERMINATING_KIND for service in registered)
    return Affected(services=frozenset((*names, *found)), at_gateways=policies if has_gateway else None)


def _is_affected(sidecar: Service, names: Set[str], policies: WorkloadPolicies | None) -> bool:
    """Return whether the change concerns a sidecar's service, or another one whose rules apply to one of its ports."""
    assert sidecar.proxy is not None
    deciding = ruling_services(sidecar.proxy)
    if not names.isdisjoint(map(fold, deciding)):
        return True
    return policies is not None and any(
        policies.selects(name, labels_of(name, sidecar.meta, sidecar.tags)) for name in deciding
    )
