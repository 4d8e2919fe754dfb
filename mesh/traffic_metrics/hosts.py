"""The host, or the link between two hosts, that explains the symptoms of several services.

Each edge is a witness. It is healthy, degraded, or unclear if further calls explain its symptom. A host covers the
edges from and to it, and a link those between its two hosts. The cause is the one that covers most degraded edges and
fewest healthy ones. It must cover most of the former, and they must lead to more than one service. One service
is enough if callers' packets do not even reach its sidecar, because the first hop that fails ends most requests.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from statistics import median_low
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from mesh.names import fold
from mesh.traffic_metrics.catalog import Catalog
from mesh.traffic_metrics.instances import (
    UNACKNOWLEDGED,
    UNREACHABLE,
    InstanceMetrics,
    is_response,
    node_of,
    worst_instances,
)
from mesh.traffic_metrics.symptoms import CALLS_MIN, STANDS_OUT, Symptoms

_PLACES_MAX: Final = 20  # each costs a pass over the edges

State = Literal["healthy", "unclear", "slow", "failing", "down"]
Place = frozenset[str]  # one node, or the two ends of a link


class Witness(msgspec.Struct, frozen=True, kw_only=True):
    """An edge with its own symptom. `delay_ms` is the part of a call's delay that no further call explains."""

    edge: Symptoms
    state: State
    delay_ms: float


class _Located(msgspec.Struct, frozen=True, kw_only=True):
    witness: Witness
    sources: Place
    destinations: Place
    is_unreachable: bool  # its callers cannot connect to another host, whose checks of the instances pass

    def places(self) -> Iterator[Place]:
        """Yield the hosts and the link that all of its calls pass."""
        hosts = {nodes for nodes in (self.sources, self.destinations) if len(nodes) == 1}
        yield from hosts
        if len(hosts) == 2:
            yield self.sources | self.destinations


def shared_place(
    witnesses: Iterable[Witness], catalog: Catalog, instances: Iterable[InstanceMetrics]
) -> tuple[Place, list[Witness]] | None:
    """Return the host or the link that is the likely cause, with the degraded edges that it explains."""
    rows: dict[str, list[InstanceMetrics]] = {}
    for row in instances:
        rows.setdefault(fold(row.service), []).append(row)
    located = [_locate(witness, catalog, rows.get(witness.edge.destination, ())) for witness in witnesses]
    if len({node for edge in located for node in edge.sources | edge.destinations}) < 2:
        return None  # everything shares the only host
    covered: dict[Place, list[_Located]] = {}
    for edge in located:
        for place in edge.places():
            if len(place) == 1 or place.isdisjoint(catalog.lost_nodes):
                covered.setdefault(place, []).append(edge)
    degraded = {place: _degraded(edges) for place, edges in covered.items()}

    def merit(place: Place) -> tuple[int, int, int]:
        """Prefer a link to its hosts, and the called host to the calling one, if they explain the same."""
        called = sum(edge.destinations == place for edge in degraded[place])
        healthy = sum(edge.witness.state == "healthy" for edge in covered[place])
        return len(degraded[place]) - healthy, len(place), called

    total = len(_degraded(located))
    likely = [place for place in sorted(covered, key=sorted) if 2 * len(degraded[place]) > total]
    for place in sorted(likely, key=merit, reverse=True)[:_PLACES_MAX]:
        others = [edge.witness for edge in located if place not in edge.places()]
        own = [edge.witness for edge in degraded[place]]
        is_cut_off = any(edge.is_unreachable for edge in degraded[place])
        if merit(place)[0] > 0 and (is_cut_off or (_is_shared(own) and _stands_out(own, others))):
            return place, own
    return None


def _degraded(edges: Iterable[_Located]) -> list[_Located]:
    return [edge for edge in edges if edge.witness.state not in ("healthy", "unclear")]


def _locate(witness: Witness, catalog: Catalog, rows: Sequence[InstanceMetrics]) -> _Located:
    """Narrow a degraded edge to the instances that have the problem, and to the callers' hosts that saw it."""
    edge, state = witness.edge, witness.state
    sources, destinations = (catalog.nodes.get(name, frozenset()) for name in (edge.source, edge.destination))
    worst = worst_instances(rows, is_slow=state == "slow") if state in ("slow", "failing") else []
    destinations = frozenset(filter(None, map(node_of, worst))) or destinations
    responses = 0
    if state == "failing":
        seen_from = frozenset(node for row in worst for node in row.nodes)
        sources = (sources & seen_from if sources else seen_from) or sources
        responses = sum(count for row in worst for cause, count in row.failures.items() if is_response(cause))
    is_own_fault = state == "down" or 2 * responses > sum(row.failed for row in worst)
    # A caller's host cannot make another host's application crash, or respond with an error.
    sources = frozenset() if is_own_fault else sources
    attempts = sum(row.failures.get(UNREACHABLE, 0) + row.failures.get(UNACKNOWLEDGED, 0) for row in worst)
    is_silent = attempts >= CALLS_MIN or any(UNACKNOWLEDGED in row.stalls for row in worst)
    is_unreachable = state == "failing" and is_silent and bool(sources) and sources.isdisjoint(destinations)
    if (
        edge.counts.overflowed
        and state == "failing"
        and not (any(row.failed for row in worst) or edge.edge.stalled.ages)
    ):
        witness = replace(witness, state="unclear")  # only the caller's circuit breaker rejects the calls
    return _Located(witness=witness, sources=sources, destinations=destinations, is_unreachable=is_unreachable)


def _is_shared(witnesses: Collection[Witness]) -> bool:
    """Return whether no single service can be the cause. A starved caller makes its upstreams look slow."""
    ends = [{w.edge.destination, w.edge.source} if w.state == "slow" else {w.edge.destination} for w in witnesses]
    return not set.intersection(*ends)


def _stands_out(witnesses: Collection[Witness], others: Iterable[Witness]) -> bool:
    """Return whether calls fail, or their delay is far above what a third of the other edges have."""
    if len({witness.edge.destination for witness in witnesses if witness.state != "slow"}) > 1:
        return True
    own = [witness.delay_ms for witness in witnesses if witness.state == "slow" and not witness.edge.is_tcp]
    delays = sorted(witness.delay_ms for witness in others if not witness.edge.is_tcp)
    if not own or not delays:
        return bool(delays)
    return median_low(own) >= STANDS_OUT * delays[2 * len(delays) // 3]
