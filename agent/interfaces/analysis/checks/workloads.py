"""Findings of `mesh check` about this host's containers and units."""

import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime

import msgspec

from agent.interfaces.analysis.checks.finding import Finding
from agent.interfaces.analysis.checks.traffic import BLOCKED_AGE_MAX, ObservedEgress
from mesh.model.host_workloads import WorkloadList
from mesh.names import fold
from mesh.proxy.external_match import is_ip_address

_PROJECT_ADVICE = "follow the advice in this finding; for details: journalctl -u mesh-workloads"
_LOG_ADVICE = "correct that, and start it again unless it starts by itself; see also: journalctl -u mesh-workloads"


def check_workloads(found: WorkloadList, reported: Collection[str]) -> Iterator[Finding]:
    """Report the workloads that are not enrolled, and the problems of others that are not `reported` for a sidecar."""
    for one in found.workloads:
        subject, name = f"the {one.kind} {one.name or one.id}", one.service or one.name or one.id
        for problem in (text for text in one.problems if text not in reported):
            if one.kind == "project":
                yield Finding("services", name, "warning", f"{subject}: {problem}", _PROJECT_ADVICE)
            elif one.enrolled:
                yield Finding("services", name, "warning", f"{subject}: {problem}", _LOG_ADVICE)
            else:
                yield Finding("services", name, "failure", f"{subject} is not in the mesh: {problem}", _LOG_ADVICE)
        yield from (Finding("services", name, "well", f"{subject}: {text}", fix) for text, fix in one.hints.values())
    if enrolled := [one for one in found.workloads if one.enrolled]:
        text = f"{len(enrolled)} enrolled, of which {sum(one.ready for one in enrolled)} ready"
        yield Finding("services", "workloads", "well", text)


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
            yield Finding("services", callee, "warning", text, fix)


def create_flag(rules: Sequence[Rule], callee: str) -> str | None:
    """Return the flag that a new intention needs, if any, or None if one of a caller's `rules` may allow the call."""
    rule = next((one for one in rules if fold(one.destination_name) in (fold(callee), "*")), None)
    if rule and rule.action != "deny":
        return None
    return "-replace " if rule and "*" not in (rule.source_name, rule.destination_name) else ""
