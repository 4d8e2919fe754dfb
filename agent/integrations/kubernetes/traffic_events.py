"""The leader's task that reads the cluster's traffic metrics for `mesh.kubernetes.traffic_events`."""

import logging
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec
import trio

from agent.common.http.api_client import AgentError
from agent.integrations.kubernetes.context import Context
from agent.integrations.kubernetes.deciding_rules import DecidingRules
from agent.interfaces.analysis.checks.traffic import ObservedEgress, cause_in_metrics
from agent.interfaces.analysis.checks.workloads import denied_pairs
from agent.interfaces.analysis.traffic_metrics import FAILURES_MIN, SuspectRow, Traffic
from agent.system.logs.repeats import RepeatedLog
from mesh.authz.deciding_rule import DecidingRule
from mesh.errors import Unreachable
from mesh.kubernetes.enrollment.index import WorkloadIndex
from mesh.kubernetes.traffic_events import Denial, Observed, Owners, Suspect, UnlistedCall, traffic_events
from mesh.names import fold
from mesh.traffic_metrics.instances import TIMEOUT

PAUSE_S: Final = 20.0  # each read asks every agent
PAUSE_FACTOR: Final = 10  # times the duration of a read
PAUSE_MAX_S: Final = 45.0  # the metrics cover a minute
_RECENT: Final = timedelta(minutes=2)
_BY_CALLER: Final = DecidingRule(kind="intention")  # a caller's proxy enforces only intentions

_LOG = logging.getLogger("mesh.kubernetes")


async def report_traffic(context: Context, index: WorkloadIndex) -> None:
    """Report denied calls and suspects as events, until cancelled."""
    repeats, pause_s, deciding = RepeatedLog(_LOG), PAUSE_S, DecidingRules(context.agent)
    while True:
        await trio.sleep(pause_s)
        began_at = trio.current_time()
        try:
            traffic = await context.agent.get("/v1/mesh/traffic", Traffic)
            egress = await context.agent.get("/v1/mesh/egress", ObservedEgress)
        except (AgentError, Unreachable, msgspec.DecodeError) as error:
            repeats.warning("traffic", "cannot read the traffic metrics for events: %s", error)
            continue
        context.key_failures = traffic.key_failures
        pause_s = min(max(PAUSE_S, PAUSE_FACTOR * (trio.current_time() - began_at)), PAUSE_MAX_S)
        observed = await _observe(traffic, egress, deciding, context.writes.count)
        owners = Owners(context.services.objects, index.placements.values(), context.slices.objects.values())
        for event in traffic_events(observed, owners, context.call_rules()):
            context.events.warn(event.kind, event.subject, event.reason, event.message, event.topic)


def _suspect(row: SuspectRow, traffic: Traffic) -> Suspect:
    cause, fix = cause_in_metrics(row.service, traffic) or ("", "")
    failures = (instance.cause for instance in traffic.failing_instances if fold(instance.service) == fold(row.service))
    edges = [edge for edge in traffic.edges if fold(edge.destination) == fold(row.service)]
    return Suspect(
        service=row.service,
        symptom=row.kind,
        text=row.text,
        cause=cause,
        fix=fix,
        failure=next(failures, ""),
        callers=tuple(edge.source for edge in edges),
        is_http=any(edge.protocol != "tcp" for edge in edges),
        is_overflowing=2 * sum(edge.overflowed for edge in edges) >= max(1, sum(edge.failed for edge in edges)),
    )


def _called_without_http(traffic: Traffic) -> set[str]:
    """Return the HTTP services of which some caller mostly sends something else."""
    return {
        edge.destination
        for edge in traffic.edges
        if edge.source and edge.not_http >= max(FAILURES_MIN, edge.requests / 2)
    }


def _failing(traffic: Traffic) -> dict[str, tuple[str, ...]]:
    """Return the callers whose calls fail, by their destination."""
    found: dict[str, tuple[str, ...]] = {}
    for edge in traffic.edges:
        if edge.level == "failing":
            found[edge.destination] = (*found.get(edge.destination, ()), edge.source)
    return found


async def _observe(traffic: Traffic, egress: ObservedEgress, deciding: DecidingRules, version: object) -> Observed:
    """Return the problems. Denials count at the destinations' proxies and at the callers' own, and one is enough."""
    now = datetime.now(UTC)
    recent = tuple(row for row in egress.hosts if row.outcome != "listed" and now - row.last_at < _RECENT)
    at_callers = denied_pairs(ObservedEgress(tuple(row for row in recent if row.outcome != "unlisted")), now)
    denied = (edge for edge in traffic.edges if edge.denied)
    statuses = {(edge.source, edge.destination): "" if edge.protocol == "tcp" else "403" for edge in denied}
    await deciding.update({pair: status for pair, status in statuses.items() if pair[0]}, version)
    rules = {pair: deciding.of(pair) for pair in statuses} | dict.fromkeys(at_callers, _BY_CALLER)
    return Observed(
        denials=tuple(Denial(source=pair[0], destination=pair[1], rule=rules[pair]) for pair in sorted(rules)),
        unlisted=tuple(
            UnlistedCall(source=row.service, host=row.host, port=row.port, is_blocked=row.outcome != "unlisted")
            for row in recent
            if (row.service, row.host) not in at_callers
        ),
        suspects=tuple(_suspect(row, traffic) for row in traffic.suspects),
        not_http=frozenset(_called_without_http(traffic)),
        failing=_failing(traffic),
        timing_out=frozenset(fold(row.service) for row in traffic.failing_instances if row.cause == TIMEOUT),
    )
