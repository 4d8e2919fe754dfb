"""The ranking of the services behind an incident, for `mesh check`, `mesh traffic` and the web UI.

A service is a suspect for the extra time and failures in the calls to it, minus those in its own calls. The subtraction
uses totals, so it needs no traces, and holds for any number of calls per request. It has these corrections:

- A caller that lacks CPU or network makes its upstreams look slow. That time goes back to the caller.
- A slow upstream explains its caller's timeouts, and perhaps a queue in its caller.
- Streams that end together, as at their caller's restart, do not explain that caller's short calls.
- More calls of a route that was always slow are no slowdown.
- A suspect must stand out from the delay that unrelated services have at the same time.
- TCP's silence and 4xx responses are often harmless, so they count only if a caller has degraded.
  4xx responses also count if only one version sends them (`versions`).
- An upstream without a healthy instance explains its callers, even if no sidecar sees their attempts.
- A caller that merely fails its health check is a victim of an upstream that stalls, keeps it waiting or fails.
- Connections that Mesh itself has reset explain their caller's failures, and accuse nobody.
- A host or a link that several degraded services share replaces them (`hosts`).
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median_low
from typing import Final, Literal

import msgspec

from mesh.names import fold
from mesh.traffic_metrics import trends
from mesh.traffic_metrics.catalog import Catalog
from mesh.traffic_metrics.counts import NOTHING, Counts, cuts_explain
from mesh.traffic_metrics.hosts import State, Witness, shared_place
from mesh.traffic_metrics.instances import InstanceMetrics
from mesh.traffic_metrics.report import EdgeMetrics
from mesh.traffic_metrics.symptoms import CALLS_MIN, STANDS_OUT, Symptoms, pool_callers
from mesh.traffic_metrics.trends import WINDOW_S, Period
from mesh.traffic_metrics.versions import rejecting_version

SUSPECTS_MAX: Final = 3
_CANDIDATES_MAX: Final = 20  # each costs a walk through the graph
_OWN_SHARE_MIN: Final = 0.3  # of a service's extra time; less may be the calls that were in flight at a poll
_PART_MIN: Final = 0.2  # of a service's symptoms, for an upstream to count as a reason
_TIMEOUT_MS_MIN: Final = 100.0  # the delay in an upstream that can explain one failure
_SIMILAR: Final = 3.0  # the factor within which two delays may have the same cause
_MANY: Final = 3  # services; so many rarely degrade together by chance
_COPES_S: Final = 2 * WINDOW_S  # a caller that works for so long without an upstream does not need it
_NO_CATALOG: Final = Catalog()

Kind = Literal["failing", "slow", "silent", "rejecting", "down"]
Doubt = Literal["queue", "upstreams", "shared-account"]


class Suspect(msgspec.Struct, frozen=True, kw_only=True):
    """A likely cause. `now` and `normal` are the calls of those callers that see the problem.

    `path` leads from an entry to the suspect. `affected` has the direct and indirect callers, nearest first.
    `version` is set if the only evidence is that this version rejects calls.
    """

    service: str
    kind: Kind
    now: Counts
    normal: Counts
    load_factor: float
    since_s: float
    path: tuple[str, ...]
    affected: tuple[str, ...]
    doubts: tuple[Doubt, ...]
    version: str = ""


class SuspectNodes(msgspec.Struct, frozen=True, kw_only=True):
    """A host, or the two ends of a link, as the likely cause.

    `services` are those whose calls degrade there, and `affected` has their direct and indirect callers.
    """

    nodes: tuple[str, ...]
    is_failing: bool
    delay_ms: float
    since_s: float
    services: tuple[str, ...]
    affected: tuple[str, ...]


class Ranking(msgspec.Struct, frozen=True, kw_only=True):
    """The suspects, the likeliest first.

    `explained` maps services to the upstreams that explain their problem, even a brief or a permanent one.
    `unexplained` has the services with a lasting problem if there is no suspect, unless an outage explains it.
    `nodes` precedes the `suspects`.
    """

    suspects: tuple[Suspect, ...]
    explained: dict[str, list[str]]
    unexplained: tuple[str, ...]
    nodes: SuspectNodes | None = None


class _Service:
    """A node of the graph. Its `reasons` are those of its own calls that explain its symptoms."""

    def __init__(self) -> None:
        self.name = ""
        self.inbound: list[Symptoms] = []
        self.outbound: list[Symptoms] = []
        self.reasons: list[Symptoms] = []
        self.returned: list[Symptoms] = []  # its own calls whose delay is its own fault
        self.doubts: list[Doubt] = []
        self.own_failed = 0.0
        self.mix_ms = 0.0
        self.rejecting_version = ""
        self.broken_upstreams: list[Symptoms] = []  # if it has no healthy instance, the calls that may be the reason

    @property
    def has_new_mix(self) -> bool:
        return 2 * self.mix_ms > self.extra_ms

    @property
    def extra_ms(self) -> float:
        return sum(edge.extra_ms for edge in self.inbound)

    @property
    def own_share(self) -> float:
        """The part of its extra time that its own calls do not explain."""
        if self.lost_upstreams:
            return 0.0  # attempts to connect can take any time
        if not self.extra_ms or any(e.is_stalled or (e.is_tcp and e.can_block_caller) for e in self.outbound):
            return 0.0  # any number of requests can wait for one connection
        upstream_ms = sum(edge.extra_ms for edge in self.outbound if edge.is_slow or not edge.is_tcp)
        own_ms = self.extra_ms - upstream_ms
        # Whatever is normal for an upstream, and even if that is unknown, the wait for it is not this service's time.
        served = sum((edge.counts for edge in self.inbound if not edge.is_tcp), NOTHING)
        calls, mean_ms = sum(served.latencies), trends.mean_ms(served)
        for edge in self.outbound:
            if not edge.is_tcp and edge not in self.returned and (wait_ms := trends.mean_ms(edge.counts)) < mean_ms:
                own_ms = min(own_ms, calls * mean_ms - min(calls, edge.calls) * wait_ms)
        return max(0.0, own_ms / self.extra_ms)

    @property
    def lost_upstreams(self) -> list[Symptoms]:
        """Its calls to services that went down shortly before its own problem began, or since then."""
        if not (cut := [edge for edge in self.outbound if edge.is_cut]):
            return []
        onset_s = min((edge.edge.trend.since_s for edge in self.inbound if edge.edge.trend.since_s), default=0.0)
        return [edge for edge in cut if edge.edge.trend.gap.since_s >= onset_s - _COPES_S]

    @property
    def ended_streams(self) -> list[Symptoms]:
        """Its edges with a brief batch of long calls, for which none of its own callers can have waited."""
        if not self.inbound or any(e.is_tcp or e.failed or trends.has_long_calls(e.counts) for e in self.inbound):
            return []
        return [e for e in self.outbound if not e.is_tcp and trends.has_long_calls(e.counts) and not e.lasts()]

    @property
    def is_recovering(self) -> bool:
        """True if an upstream has just begun to work again. The minute's totals then understate that outage."""
        return any(edge.has_resumed for edge in self.outbound)

    @property
    def normal_ms(self) -> float:
        return trends.mean_ms(sum((edge.normal.counts for edge in self.inbound if not edge.is_tcp), NOTHING))

    @property
    def is_slow(self) -> bool:
        return any(edge.is_slow for edge in self.inbound)

    @property
    def has_degraded(self) -> bool:
        """True if its callers have a lasting problem."""
        return any(
            (edge.failed or (edge.is_slow and not edge.is_tcp and not self.has_new_mix)) and edge.lasts()
            for edge in self.inbound
        )

    def keeps(self, edge: Symptoms, delay_ms: float) -> bool:
        """Return whether it keeps failing or delaying an inbound edge's calls by itself."""
        return edge.lasts(delay_ms=delay_ms, upstreams=[call for call in self.outbound if call.is_slow or call.failed])


def rank(
    edges: Iterable[EdgeMetrics],
    accounts: Iterable[tuple[str, str]] = (),
    mix_ms: Mapping[str, float] = {},
    instances: Iterable[InstanceMetrics] = (),
    catalog: Catalog = _NO_CATALOG,
) -> Ranking:
    """Rank the causes in the last minute's `edges`. The next three arguments are as in `TrafficMetrics`."""
    compared = list(_compare([edge for edge in edges if fold(edge.source) != fold(edge.destination)], catalog))
    pool_callers(compared)
    instances = tuple(instances)
    versions = _rejecting_versions(compared, instances)
    if not versions and not any(edge.is_slow or edge.counts.failed >= CALLS_MIN or edge.failed for edge in compared):
        return Ranking(suspects=(), explained={}, unexplained=())
    return _Graph(compared, accounts, mix_ms, catalog).rank(instances, versions)


def _rejecting_versions(edges: Iterable[Symptoms], instances: Iterable[InstanceMetrics]) -> dict[str, str]:
    """Return the `rejecting_version` of each service that has one, and has more 4xx responses than normally."""
    rows: dict[str, list[InstanceMetrics]] = {edge.destination: [] for edge in edges if edge.rejected}
    for row in instances:
        rows.get(fold(row.service), []).append(row)
    return {name: version for name, own in rows.items() if (version := rejecting_version(own))}


def _compare(edges: Sequence[EdgeMetrics], catalog: Catalog) -> Iterator[Symptoms]:
    """Compare each edge with its normal. A caller with too short a past gets that of all the service's callers."""
    new = {edge.destination for edge in edges if edge.trend.normal.counts.requests < CALLS_MIN}
    shared: dict[str, Period] = defaultdict(Period)
    for edge in edges:
        if edge.destination in new and edge.trend.normal.counts.latencies:
            shared[edge.destination] += edge.trend.normal
    for edge in edges:
        is_new = edge.protocol == "http" and edge.trend.normal.counts.requests < CALLS_MIN
        is_cut = edge.trend.gap.since_s > 0 and fold(edge.destination) in catalog.down
        if is_cut or not edge.counts.is_empty or edge.stalled.ages:
            symptoms = Symptoms(edge, shared[edge.destination] if is_new else edge.trend.normal)
            was_blocked = edge.counts.denied > 0 or symptoms.destination in catalog.recovered
            symptoms.is_cut, symptoms.has_resumed = is_cut, was_blocked and edge.trend.gap.has_resumed
            yield symptoms


class _Graph:
    def __init__(
        self, edges: list[Symptoms], accounts: Iterable[tuple[str, str]], mix_ms: Mapping[str, float], catalog: Catalog
    ) -> None:
        self._edges, self._catalog = edges, catalog
        self._services: dict[str, _Service] = defaultdict(_Service)
        for edge in edges:
            caller, callee = self._services[edge.source], self._services[edge.destination]
            caller.name, callee.name = caller.name or edge.edge.source, edge.edge.destination
            caller.outbound.append(edge)
            callee.inbound.append(edge)
        self._join(accounts)
        for service in self._services.values():
            for edge in service.ended_streams:
                edge.ignore_long_calls()
        for edge in edges:
            if trends.has_long_calls(edge.normal.counts):  # streams hide a delay that is visible further down
                below_ms = sum(call.extra_ms for call in self._services[edge.destination].outbound if call.is_slow)
                edge.extra_ms = max(edge.extra_ms, min(edge.counts.total_ms, below_ms))
        self._shares = {name: service.own_share for name, service in self._services.items()}
        self._with_routes = {service for name, service in self._services.items() if name in mix_ms}
        for name, service in self._services.items():
            service.mix_ms = mix_ms[name] if name in mix_ms else _forwarded_mix_ms(service)
            service.returned = self._delayed_by(service) if service.is_slow else []
        self._victims: dict[Symptoms, list[_Service]] = defaultdict(list)
        self._delays_ms = {edge: edge.delay_ms * self._shares[edge.destination] for edge in edges}
        self._slow = {edge for edge in edges if self._is_slow_by_itself(edge)}
        for service in self._services.values():
            for edge in service.returned:
                edge.extra_ms, edge.is_slow = 0.0, False
        for service in self._services.values():
            _explain(service)
            if fold(service.name) in catalog.down:
                service.broken_upstreams = [edge for edge in service.outbound if edge.can_fail_check]
                service.reasons = list(dict.fromkeys((*service.reasons, *service.broken_upstreams)))
            for edge in service.reasons:
                self._victims[edge].append(service)
        for service in filter(self._has_broken_upstream, self._services.values()):
            service.own_failed = 0.0

    def _is_slow_by_itself(self, edge: Symptoms) -> bool:
        """Return whether an edge has a lasting delay that is not due to its destination's calls or routes."""
        service, share = self._services[edge.destination], self._shares[edge.destination]
        if not edge.is_slow or share < _OWN_SHARE_MIN or service.has_new_mix:
            return False
        if any(call.can_block_caller for call in service.outbound):
            return False
        is_large = edge.is_tcp or share * edge.delay_ms >= _bar_ms(service, edge)
        return is_large and service.keeps(edge, _PART_MIN * share * edge.delay_ms)

    def _join(self, accounts: Iterable[tuple[str, str]]) -> None:
        """Give Services the calls of their accounts. Within one account, a callee is normally the faster of two."""
        members: dict[str, dict[str, float]] = defaultdict(dict)
        for name, account in sorted(accounts):
            if name in self._services and account in self._services and self._services[name].inbound:
                members[account][name] = self._services[name].normal_ms
        for account, normals in members.items():
            calls, self._services[account].outbound = self._services[account].outbound, []
            for name, normal_ms in normals.items():
                self._services[name].outbound += [e for e in calls if normals.get(e.destination, -1.0) < normal_ms]
                if len(normals) > 1 and any(edge.destination in normals for edge in calls):
                    self._services[name].doubts.append("shared-account")

    def _delayed_by(self, caller: _Service) -> list[Symptoms]:
        """Return a caller's slow calls if most of them have a similar delay, or if other callers have none."""
        calls = [edge for edge in caller.outbound if not edge.is_tcp and edge.normal.counts.latencies]
        slow = [edge for edge in calls if edge.is_slow and self._shares[edge.destination] >= _OWN_SHARE_MIN]
        others = {edge: self._delay_of_others(edge) for edge in slow}
        slow = [edge for edge in slow if _SIMILAR * (others[edge] or 0.0) < edge.delay_ms]
        is_slow_itself = caller.own_share >= _PART_MIN
        typical_ms = median_low([edge.delay_ms for edge in slow] or [0.0])
        similar = [edge for edge in slow if edge.delay_ms <= _SIMILAR * typical_ms]
        if len(similar) >= max(_MANY - is_slow_itself, len(calls) / 2):
            return similar
        return [edge for edge in slow if is_slow_itself and others[edge] is not None]

    def _delay_of_others(self, edge: Symptoms) -> float | None:
        others = [other for other in self._services[edge.destination].inbound if other is not edge and not other.is_tcp]
        calls = sum(other.calls for other in others)
        return sum(other.extra_ms for other in others) / calls if calls >= CALLS_MIN else None

    def rank(self, instances: Iterable[InstanceMetrics], versions: Mapping[str, str]) -> Ranking:
        services = self._services.values()
        found = {service: evidence for service in services if (evidence := self._evidence(service))}
        for name, version in versions.items():
            if (service := self._services[name]) not in found and not service.reasons:
                service.rejecting_version = version
                found[service] = "rejecting", [edge for edge in service.inbound if edge.counts.refused]
        scores = {service: self._harm(service, edges) for service, (_, edges) in found.items()}
        worst = sorted(found, key=lambda service: (-scores[service], service.name))[:_CANDIDATES_MAX]
        ranked = [service for service in worst if self._stands_out(service, *found[service])]
        for service in tuple(ranked):
            for victim in self._affected(service, [edge for edge in found[service][1] if edge.can_block_caller]):
                if victim in ranked and not victim.own_failed and ranked.index(victim) < ranked.index(service):
                    victim.doubts.append("queue")
                    ranked.remove(service)
                    ranked.insert(ranked.index(victim), service)
        if nodes := self._suspect_nodes(instances):
            ranked = [service for service in ranked if service.name not in (*nodes.services, *nodes.affected)]
        is_settled = ranked or nodes or any(service.is_recovering for service in services)
        return Ranking(
            nodes=nodes,
            suspects=tuple(self._suspect(service, *found[service]) for service in ranked[:SUSPECTS_MAX]),
            explained={
                service.name: sorted({edge.edge.destination for edge in service.reasons})
                for service in services
                if service.reasons and not service.own_failed
            },
            unexplained=() if is_settled else self._unexplained(),
        )

    def _witnesses(self) -> Iterator[Witness]:
        for edge in self._edges:
            service = self._services[edge.destination]
            state: State
            if self._has_broken_upstream(service):
                state = "unclear"
            elif self._shows_outage(edge):
                state = "down"
            elif service.is_recovering:
                state = "unclear"
            elif edge.failed and service.own_failed and service.keeps(edge, math.inf):
                state = "failing"
            elif edge in self._slow:
                state = "slow"
            elif not (edge.failed or edge.is_slower or edge.is_cut) and (edge.is_tcp or edge.calls >= CALLS_MIN):
                state = "healthy"
            else:
                state = "unclear"
            yield Witness(edge=edge, state=state, delay_ms=self._delays_ms[edge])

    def _suspect_nodes(self, instances: Iterable[InstanceMetrics]) -> SuspectNodes | None:
        if not self._catalog.nodes or not (shared := shared_place(self._witnesses(), self._catalog, instances)):
            return None
        place, witnesses = shared
        edges = [witness.edge for witness in witnesses]
        names = {edge.edge.destination for edge in edges}
        callers = {caller.name for caller in self._affected(_Service(), edges)}
        delays = [witness.delay_ms for witness in witnesses if witness.state == "slow" and not witness.edge.is_tcp]
        return SuspectNodes(
            nodes=tuple(sorted(place)),
            is_failing=any(witness.state != "slow" for witness in witnesses),
            delay_ms=median_low(delays or [0.0]),
            since_s=_onset(edges),
            services=tuple(sorted(names)),
            affected=tuple(sorted(callers - names)),
        )

    def _shows_outage(self, edge: Symptoms) -> bool:
        """Return whether an edge's destination is down, and that has harmed its calls or its caller for long."""
        if edge.destination not in self._catalog.down:
            return False
        has_victim = edge.is_cut and any(victim.has_degraded for victim in self._victims[edge])
        return has_victim or (edge.failed > 0 and edge.lasts(delay_ms=math.inf))

    def _has_broken_upstream(self, service: _Service) -> bool:
        """Return whether an upstream explains a service's failing check. Two that call each other explain nothing."""
        upstreams = (self._services[edge.destination] for edge in service.broken_upstreams)
        return any(all(self._services[e.destination] is not service for e in up.broken_upstreams) for up in upstreams)

    def _unexplained(self) -> tuple[str, ...]:
        """Return the degraded services without a known cause. One that is down is a cause before it is a suspect."""
        down = [service for name, service in self._services.items() if name in self._catalog.down]
        harmful = [edge for service in down for edge in service.inbound if self._victims[edge]]
        explained = {*down, *self._affected(_Service(), harmful)}
        names = (
            service.name
            for service in self._services.values()
            if service.has_degraded
            and service not in explained
            and not any(self._services[edge.destination].has_new_mix for edge in service.reasons)
        )
        return tuple(sorted(names))

    def _evidence(self, service: _Service) -> tuple[Kind, list[Symptoms]] | None:
        """Return a service's own lasting problem, and the edges that show it."""
        # A health check can fail for lack of an upstream.
        is_victim = bool(service.reasons and service.lost_upstreams) or self._has_broken_upstream(service)
        if (lost := list(filter(self._shows_outage, service.inbound))) and not is_victim:
            return "down", lost
        if service.is_recovering or self._has_broken_upstream(service):
            return None
        failing = [edge for edge in service.inbound if edge.failed and service.keeps(edge, math.inf)]
        if failing and service.own_failed:
            return "failing", failing
        harmful = [
            edge
            for edge in service.inbound
            if any(victim.has_degraded or edge in victim.broken_upstreams for victim in self._victims[edge])
        ]
        share = service.own_share
        if share >= _OWN_SHARE_MIN:
            slow = [edge for edge in service.inbound if edge.is_slow]
            slow = [edge for edge in slow if service.keeps(edge, _PART_MIN * share * edge.delay_ms)]
            if silent := [edge for edge in slow if edge.is_tcp and edge in harmful]:
                return "silent", silent
            if 2 * service.mix_ms > share * service.extra_ms:  # unless a caller's usual routes suffer from it
                slow = [edge for edge in slow if edge in harmful and self._with_routes & {*self._victims[edge]}]
            if slow := [edge for edge in slow if not edge.is_tcp and share * edge.delay_ms >= _bar_ms(service, edge)]:
                return "slow", slow
        # A brief delay, as of the calls that were held during its deployment, explains no lasting failures.
        rejecting = [edge for edge in harmful if edge.rejected > edge.failed and not (edge.is_slow and edge.lasts())]
        return ("rejecting", rejecting) if rejecting else None

    def _harm(self, service: _Service, edges: list[Symptoms]) -> float:
        victims = {victim for edge in edges for victim in self._victims[edge] if not victim.own_failed}
        failed = max(service.own_failed, sum(edge.failed for victim in victims for edge in victim.inbound))
        return service.own_share * sum(edge.extra_ms for edge in edges) + trends.FAILURE_MS * failed

    def _stands_out(self, service: _Service, kind: Kind, slow: list[Symptoms]) -> bool:
        """Return whether a service's delay is far above what a third of the unrelated edges have."""
        is_mute = kind == "silent" and any(not p.counts.bytes_received for e in slow for p in e.edge.trend.recent or ())
        if kind in ("failing", "rejecting", "down") or (is_mute and any(edge.can_block_caller for edge in slow)):
            return True
        related = {*service.inbound, *service.returned}
        delays = sorted(
            edge.delay_ms * self._shares[edge.destination]
            for edge in self._edges
            if edge not in related and not edge.is_tcp and not self._services[edge.destination].has_new_mix
        )
        above = [call for edge in slow if edge.is_tcp for victim in self._victims[edge] for call in victim.inbound]
        calls = max(sum(edge.calls for edge in edges) for edges in (slow, above, service.returned))
        bar_ms = calls * STANDS_OUT * delays[2 * (len(delays) - 1) // 3] if len(delays) >= _MANY else 0.0
        is_steady = any(service.keeps(edge, bar_ms / sum(call.calls for call in slow)) for edge in slow)
        return is_steady and service.own_share * sum(edge.extra_ms for edge in slow) >= bar_ms

    def _affected(self, suspect: _Service, edges: list[Symptoms]) -> dict[_Service, _Service]:
        """Map each affected caller to its next hop toward the suspect, nearest first."""
        toward: dict[_Service, _Service] = {}
        queue = [(suspect, edges)]
        for callee, calls in queue:
            for edge in sorted(calls, key=lambda edge: edge.calls):
                for caller in self._victims[edge] or [self._services[edge.source]]:
                    if caller.name and caller is not suspect and caller not in toward:
                        toward[caller] = callee
                        if self._victims[edge]:
                            queue.append((caller, [call for call in caller.inbound if call.is_slow or call.failed]))
        return toward

    def _suspect(self, service: _Service, kind: Kind, edges: list[Symptoms]) -> Suspect:
        # A frozen database fails one caller's new connections, and only keeps another's pool waiting.
        harmful = [edge for edge in service.inbound if edge in edges or self._victims[edge]]
        toward = self._affected(service, harmful)
        entries = [caller for caller in toward if not any(edge.source for edge in caller.inbound)]
        path = [[service, *toward, *entries][-1]]
        while path[-1] is not service:
            path.append(toward[path[-1]])
        if service.returned:
            service.doubts.append("upstreams")
        calls = [edge.edge for edge in service.inbound if not edge.is_tcp]
        normal_rate = sum(edge.trend.normal_rate for edge in calls)
        dated = [call for caller in toward for call in caller.inbound] if kind == "rejecting" else edges
        return Suspect(
            service=service.name,
            kind=kind,
            now=sum((edge.counts for edge in edges), NOTHING),
            normal=sum((edge.normal.counts for edge in edges), NOTHING),
            load_factor=sum(edge.counts.requests for edge in calls) / WINDOW_S / normal_rate if normal_rate else 1.0,
            since_s=_onset(dated),
            path=tuple(hop.name for hop in path),
            affected=tuple(caller.name for caller in toward),
            doubts=tuple(dict.fromkeys(service.doubts)),
            version=service.rejecting_version,
        )


def _onset(edges: Iterable[Symptoms]) -> float:
    times_s = (edge.edge.trend.gap.since_s if edge.is_cut else edge.edge.trend.since_s for edge in edges)
    return median_low(list(filter(None, times_s)) or [0.0])


def _forwarded_mix_ms(service: _Service) -> float:
    """Return the extra time that more calls to a slow upstream cause in a service that forwards each request once.

    A gateway reports no routes, so its upstreams stand for them.
    """

    def at_normal_speed(edges: list[Symptoms]) -> tuple[int, float]:
        pairs = [trends.comparable(edge.counts, edge.normal.counts) for edge in edges if not edge.is_tcp]
        calls = [(sum(now.latencies), trends.mean_ms(normal)) for now, normal in pairs]
        return sum(count for count, _ in calls), sum(count * mean_ms for count, mean_ms in calls)

    (served, served_ms), (sent, sent_ms) = at_normal_speed(service.inbound), at_normal_speed(service.outbound)
    return max(0.0, sent_ms - served_ms) if math.isclose(served, sent, rel_tol=_PART_MIN) else 0.0


def _bar_ms(service: _Service, edge: Symptoms) -> float:
    """Return the delay from which a service is slow. Its own time must double, and is taken as half of a caller's."""
    normal_ms = trends.mean_ms(trends.comparable(edge.counts, edge.normal.counts)[1])
    return max(trends.EXTRA_MS_MIN, normal_ms / 2 if service.outbound else normal_ms)


def _explain(service: _Service) -> None:
    """Set a service's `reasons` and `own_failed`. Permanent failures explain only permanent failures."""
    extra_ms, new = service.extra_ms, sum(edge.failed for edge in service.inbound)
    blocking = [edge for edge in service.outbound if edge.can_block_caller or edge.is_stalled]
    slow = [e for e in service.outbound if e in blocking or (e.is_slow and e.extra_ms >= _PART_MIN * extra_ms)]
    lost = service.lost_upstreams
    service.reasons = list(dict.fromkeys((*slow, *lost))) if service.is_slow else []
    failed, calls = new or sum(e.counts.failed for e in service.inbound), sum(e.calls for e in service.inbound)
    if not new and failed < max(CALLS_MIN, trends.FAILED_SHARE_MIN * calls):
        return
    parts = {e: e.failed + e.rejected if new else e.counts.failed + e.counts.denied for e in service.outbound}
    for edge in service.outbound if new else ():
        # The same failures can be significant for a service, and just miss that for the upstream that causes them.
        if edge.surplus_failed / edge.calls >= _PART_MIN * failed / calls:
            parts[edge] = edge.surplus_failed + edge.rejected
    for edge, part in parts.items():
        # Callers eject a failing service, which then makes fewer calls than it fails.
        fails_as_often = part >= _PART_MIN * failed and part / edge.calls >= failed / calls
        times_out = edge in slow and (service.is_slow or edge.is_tcp) and edge.extra_ms >= _TIMEOUT_MS_MIN * failed
        if (
            fails_as_often
            or times_out
            or (new and edge in lost)
            or (edge.is_tcp and (edge.can_block_caller or edge.is_stalled or 2 * part >= edge.calls))
            or (new and cuts_explain(edge.counts.cuts_by_reason, failed))
        ):
            parts[edge] = failed
    if 2 * sum(parts.values()) < failed:
        service.own_failed = max(0.0, new - sum(parts.values()))
    else:
        least = _PART_MIN * min(failed, max(parts.values()))
        service.reasons = [edge for edge, part in parts.items() if part >= least or edge in service.reasons]
