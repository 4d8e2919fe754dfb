"""Findings of `mesh check` about this host's containers and units."""

from collections.abc import Collection, Iterator
from datetime import datetime

from agent.interfaces.analysis.checks.finding import Finding
from agent.interfaces.analysis.checks.traffic import BLOCKED_AGE_MAX, ObservedEgress
from mesh.model.host_workloads import WorkloadList
from mesh.proxyconfig.plain_names import NameAddresses

_LOG_ADVICE = "correct that, and start it again; see also: journalctl -u mesh-workloads"


def check_workloads(found: WorkloadList, reported: Collection[str]) -> Iterator[Finding]:
    """Report the workloads that are not enrolled, and the problems of others that are not `reported` for a sidecar."""
    for one in found.workloads:
        subject, name = f"the {one.kind} {one.name or one.id}", one.service or one.name or one.id
        for problem in (text for text in one.problems if text not in reported):
            if one.enrolled:
                yield Finding("services", name, "warning", f"{subject}: {problem}", _LOG_ADVICE)
            else:
                yield Finding("services", name, "failure", f"{subject} is not in the mesh: {problem}", _LOG_ADVICE)
    if enrolled := [one for one in found.workloads if one.enrolled]:
        text = f"{len(enrolled)} enrolled, of which {sum(one.ready for one in enrolled)} ready"
        yield Finding("services", "workloads", "well", text)


def check_missing_intentions(found: WorkloadList, observed: ObservedEgress, now: datetime) -> Iterator[Finding]:
    """Report recent calls between this host's workloads that the caller's own sidecar closed, and would still close."""
    addresses = NameAddresses(found.addresses)
    callees = {addresses.address_of(one.service): one.service for one in found.workloads if one.ports}
    allowed = {one.service: one.hosts for one in found.workloads if one.hosts is not None}
    recent = (one for one in observed.hosts if one.outcome == "denied" and now - one.last_at < BLOCKED_AGE_MAX)
    calls = {(one.service, callees[one.host]) for one in recent if one.host in callees and one.service in allowed}
    for caller, callee in sorted(calls):
        if callee not in allowed[caller]:
            text = f"connections from {caller} were closed, because it may not call {callee}"
            fix = f"if they should be allowed: mesh intention create {caller} {callee}"
            yield Finding("services", callee, "warning", text, fix)
