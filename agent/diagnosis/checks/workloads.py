"""Findings of `mesh check` about this host's containers and units."""

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.diagnosis.checks.cluster import list_names
from agent.diagnosis.checks.traffic import BLOCKED_AGE_MAX, FindGateways, ObservedEgress
from agent.diagnosis.traffic_metrics import EdgeRow
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import service_ref, service_refs, workload_ref
from mesh.model.host_workloads import WorkloadList
from mesh.model.kubernetes_services import POD_KEY
from mesh.names import fold, is_service_label, split_qualified_name
from mesh.proxy.routing.external_match import is_ip_address

_CEASED_AFTER: Final = timedelta(seconds=20)  # two polls without a call
_PROJECT_ADVICE = "follow the advice in this finding; for details: journalctl -u mesh-workloads"
_LOG_ADVICE = "correct that, and start it again unless it starts by itself; see also: journalctl -u mesh-workloads"


def check_workloads(found: WorkloadList, reported: Collection[str]) -> Iterator[Finding]:
    """Report the workloads that are not enrolled, and the problems of others that are not `reported` for a sidecar."""
    for one in found.workloads:
        if one.crashed and not one.enrolled:  # the catalog has it as a critical instance
            continue
        subject, name = f"the {one.kind} {one.name or one.id}", one.service or one.name or one.id
        objects = [workload_ref(one.kind, one.name or one.id), *service_refs(filter(None, (one.service,)))]
        for problem in (text for text in one.problems if text not in reported):
            if one.kind == "project":
                yield Finding.of(
                    kinds.PROJECT_PROBLEM,
                    f"{subject}: {problem}",
                    _PROJECT_ADVICE,
                    *objects,
                    name=name,
                    qualifier=subject,
                )
            elif one.enrolled:
                yield Finding.of(
                    kinds.WORKLOAD_PROBLEM, f"{subject}: {problem}", _LOG_ADVICE, *objects, name=name, qualifier=subject
                )
            else:
                yield Finding.of(
                    kinds.WORKLOAD_NOT_ENROLLED,
                    f"{subject} is not in the mesh: {problem}",
                    _LOG_ADVICE,
                    *objects,
                    name=name,
                    qualifier=subject,
                )
        yield from (
            Finding.of(
                kinds.WORKLOAD_HINT, f"{subject}: {text}", fix, *objects, name=name, qualifier=f"{subject}: {topic}"
            )
            for topic, (text, fix) in one.hints.items()
        )
    if enrolled := [one for one in found.workloads if one.enrolled]:
        text = f"{len(enrolled)} enrolled, of which {sum(one.ready for one in enrolled)} ready"
        yield Finding.of(kinds.WORKLOADS_OK, text)


RoutesTo = Callable[[str, str], bool]  # whether the rules of an upstream may send its calls to a service


class _Upstream(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    destination_name: str = ""


class _Proxy(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    mode: str = ""
    upstreams: tuple[_Upstream, ...] | None = None

    def may_call(self, service: str, routes_to: RoutesTo) -> bool:
        """Return False if it has only explicit upstreams, and none of them leads to this service."""
        names = {fold(upstream.destination_name) for upstream in self.upstreams or ()}
        if self.mode == "transparent" or not names or fold(service) in names:
            return True
        return any(routes_to(name, service) for name in names)


class CatalogSidecar(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A sidecar in /v1/catalog/connect."""

    service_proxy: _Proxy = _Proxy()
    service_meta: dict[str, str] | None = None


def may_still_call(sidecars: Sequence[CatalogSidecar], service: str, is_declared: Callable[[], bool]) -> bool:
    """Return whether a caller can repeat its calls to a service without instances.

    A Kubernetes Service is declared for as long as it exists. After its deletion, pods cannot resolve its name.
    """
    are_pods = bool(sidecars) and all(POD_KEY in (sidecar.service_meta or ()) for sidecar in sidecars)
    if are_pods and split_qualified_name(service)[0] != service and not is_declared():
        return False
    return has_upstream(sidecars, service, lambda *_: False)


def has_upstream(sidecars: Sequence[CatalogSidecar], service: str, routes_to: RoutesTo) -> bool:
    """Return False if it is certain that no upstream of a caller's sidecars leads to a service."""
    return not sidecars or any(sidecar.service_proxy.may_call(service, routes_to) for sidecar in sidecars)


def with_corrected_upstreams(
    findings: Iterable[Finding], edges: Sequence[EdgeRow], is_upstream: Callable[[EdgeRow], bool], now: datetime
) -> Iterator[Finding]:
    """Reduce the failed calls to a service to a warning if they have ceased, and no caller has that upstream.

    Such a service cannot recover by successful calls. The calls must have ceased, because a filter needs no upstream.
    """

    def is_corrected(edge: EdgeRow) -> bool:
        has_ceased = edge.last_at is not None and now - datetime.fromisoformat(edge.last_at) >= _CEASED_AFTER
        return has_ceased and not is_upstream(edge)

    for finding in findings:
        failed = [edge for edge in edges if edge.failed and fold(edge.destination) == fold(finding.name)]
        if finding.code == kinds.CALLS_FAIL.code and failed and all(map(is_corrected, failed)):
            callers = sorted({edge.source for edge in failed})
            text = (
                f"recent calls from {list_names(callers)} have failed, but it is no longer an upstream of any of them"
            )
            fix = f"confirm that the callers have recovered: mesh traffic {callers[0]}"
            finding = replace(finding, level="warning", text=text, fix=fix)
        yield finding


def check_missing_instances(
    edges: Iterable[EdgeRow], known: Collection[str], find_gateways: FindGateways
) -> Iterator[Finding]:
    """Report the services without an instance whose calls all fail, however few. `known` has the other folded names."""
    callers: dict[str, set[str]] = {}
    for edge in edges:
        is_missing = is_service_label(edge.destination) and fold(edge.destination) not in known
        if is_missing and edge.source and 0 < edge.requests <= edge.failed:
            callers.setdefault(edge.destination, set()).add(edge.source)
    for name in sorted(callers):
        if not find_gateways(name):
            text = f"it has no instance, so recent calls from {list_names(sorted(callers[name]))} have failed"
            yield Finding.of(
                kinds.CALLS_FAIL,
                text,
                "start it, or remove it from the settings of its callers",
                service_ref(name),
                *service_refs(callers[name]),
                level="failure",
            )


class Rule(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """An intention in /v1/connect/intentions/match."""

    source_name: str
    destination_name: str
    action: str = ""


def denied_pairs(observed: ObservedEgress, now: datetime) -> set[tuple[str, str]]:
    """Return the callers and services of the recent calls that the caller's own sidecar has denied."""
    recent = (one for one in observed.hosts if one.outcome == "denied" and now - one.last_at < BLOCKED_AGE_MAX)
    return {(one.service, one.host) for one in recent if one.protocol == "tcp" and not is_ip_address(one.host)}


def check_missing_intentions(
    pairs: Collection[tuple[str, str]], rules_of: Callable[[str], Sequence[Rule]]
) -> Iterator[Finding]:
    """Report the pairs that no intention allows yet. `rules_of` returns a caller's intentions by precedence."""
    for caller, callee in sorted(pairs):
        if (flag := create_flag(rules_of(caller), callee)) is not None:
            text = f"calls from {caller} were denied, because it may not call {callee}"
            command = f"mesh intention create {flag}{shlex.join((caller, callee))}"
            fix = f"if they should be allowed, run on a server or a host of {callee}: {command}"
            yield Finding.of(kinds.CALLS_DENIED, text, fix, service_ref(callee), service_ref(caller), qualifier=caller)


def create_flag(rules: Sequence[Rule], callee: str) -> str | None:
    """Return the flag that a new intention needs, if any, or None if one of a caller's `rules` may allow the call."""
    rule = next((one for one in rules if fold(one.destination_name) in (fold(callee), "*")), None)
    if rule and rule.action != "deny":
        return None
    return "-replace " if rule and "*" not in (rule.source_name, rule.destination_name) else ""
