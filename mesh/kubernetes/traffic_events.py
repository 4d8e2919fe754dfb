"""The events for denied and failed calls, and the suspects of an incident. Traffic never changes a status.

A denial is reported at both ends. Each message names only the other end, and no rule of another namespace.
"""

from collections.abc import Iterator

import msgspec

from mesh.authz.deciding_rule import DecidingRule
from mesh.errors import format_list
from mesh.kubernetes.catalog_owners import Owners, key_of, namespaces_of, shown_name
from mesh.kubernetes.denial_advice import denial_advice
from mesh.kubernetes.events import WarningEvent
from mesh.kubernetes.failure_advice import WRONG_PROTOCOL, Advice, Failure, RecentAdvice, endpoint_advice
from mesh.kubernetes.kinds import SERVICE, Key
from mesh.kubernetes.resources.call_rules import DELAYS, TIMEOUTS, CallRules, Rule
from mesh.kubernetes.resources.kinds import WATCHED
from mesh.kubernetes.sync.slice_problems import port_mismatch
from mesh.names import fold, is_service_label, qualified_name, split_qualified_name
from mesh.traffic_metrics.instances import TIMEOUT, describe_cause


class Denial(msgspec.Struct, frozen=True, kw_only=True):
    """Recent calls that an intention or a policy has denied. `source` is empty for callers outside the mesh.

    The names are those of the catalog.
    """

    source: str
    destination: str
    rule: DecidingRule


class UnlistedCall(msgspec.Struct, frozen=True, kw_only=True):
    """Recent connections to a name or an address for which the caller's proxy has no service."""

    source: str
    host: str
    port: int
    is_blocked: bool


class Suspect(msgspec.Struct, frozen=True, kw_only=True):
    """A service that is the likely cause of an incident. `text` has the symptom, and may name its direct callers."""

    calls: Failure
    symptom: str
    text: str


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """The problems in the traffic metrics."""

    denials: tuple[Denial, ...] = ()
    unlisted: tuple[UnlistedCall, ...] = ()
    failures: tuple[Failure, ...] = ()
    suspects: tuple[Suspect, ...] = ()


def traffic_events(
    observed: Observed, owners: Owners, rules: CallRules, recent: RecentAdvice, now: float
) -> Iterator[WarningEvent]:
    """Yield the events for the services that belong to this cluster."""
    for denial in observed.denials:
        yield from _of_denial(denial, owners, rules)
    for call in observed.unlisted:
        yield from _of_unlisted(call, owners, rules)
    known = recent.update(observed.failures, owners, rules, now)
    for failure in observed.failures:
        if advice := known.get(fold(failure.service)):
            yield from _of_advice(failure.service, advice, owners)
        if failure.cause == TIMEOUT:
            yield from _of_timeouts(failure, rules)
    denying = {fold(denial.destination) for denial in observed.denials}
    for suspect in observed.suspects:
        name = fold(suspect.calls.service)
        if not (suspect.symptom == "rejecting" and name in denying):
            yield from _of_suspect(suspect, known.get(name), owners, rules)
    for key, slices in owners.slices.items():
        if (service := rules.cluster.services.get(key)) and (mismatch := port_mismatch(service, slices)):
            yield WarningEvent(
                kind=SERVICE, subject=service, reason="PortNameMismatch", message=". Fix: ".join(mismatch)
            )


def _of_denial(denial: Denial, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield the events for both ends. Their topic outlasts the resource, as the metrics do."""
    service, (name, namespace) = key_of(denial.destination), split_qualified_name(denial.source)
    source = f"the source {{name: {name}, namespace: {namespace}}}" if is_service_label(name) else "the caller"
    cause, fix = denial_advice(denial.rule, service, owners.pod(denial.destination), denial.source and source, rules)
    caller, destination = shown_name(denial.source) or "outside the mesh", shown_name(denial.destination)
    denied = f"calls from {caller} to {destination} are denied"
    topic = f"{denied} {denial.rule}"
    message = f"{denied}: {cause}. Fix: if they should be allowed, {fix}"
    yield from owners.events(denial.destination, "CallsDenied", message, topic)
    if not (owners.of(denial.destination) and key_of(denial.source).namespace == service.namespace):
        message = (
            f"{denied} by an intention or a policy. Fix: if they should be allowed, ask the owner of {destination}"
        )
        topic = ""
    yield from owners.events(denial.source, "UpstreamDenied", message, topic)


def _of_unlisted(call: UnlistedCall, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event if the connections are blocked, find no endpoint, or reach pods in the mesh without mTLS."""
    caller, source = owners.pod(call.source), shown_name(call.source)
    service = owners.service_at(call.host, caller.key.namespace) if caller else None
    address = f"{call.host}:{call.port}"
    if caller and service and (sidecar := rules.hiding(caller, service)):
        if call.is_blocked or owners.pod(qualified_name(service.name, service.namespace)):
            effect = "are blocked" if call.is_blocked else "lack mTLS, so pods that require it close them"
            message = (
                f"the egress of {sidecar.origin} hides the Service {service}: connections from {source} {effect}. "
                f"Fix: add {service}.{service.namespace}.svc.cluster.local to its egress hosts"
            )
            if sidecar.resource.key.namespace == caller.key.namespace:
                yield _on_rule(sidecar, "ServiceHidden", message)
            else:
                yield from owners.events(call.source, "ServiceHidden", message)
    elif service and (advice := endpoint_advice(service, owners, rules)):
        yield from _of_advice(qualified_name(service.name, service.namespace), advice, owners)
    elif call.is_blocked:
        sidecar = rules.egress(caller) if caller else None
        scope = f" that the egress hosts of {sidecar.origin} include" if sidecar else ""
        message = (
            f"connections from {source} to {address} are blocked. Fix: if they should be allowed, list the host and "
            f"the port in a ServiceEntry{scope}, and allow the caller in the host's intentions"
        )
        yield from owners.events(call.source, "EgressDenied", message, f"{source} {address}")


def _of_advice(name: str, advice: Advice, owners: Owners) -> Iterator[WarningEvent]:
    """Yield the event for a service, and one for each resource to change, which may be a caller's."""
    if advice.reason:
        message = f"calls fail because {advice.cause}. Fix: {advice.fix}"
        yield from owners.events(name, advice.reason, message, advice.topic)
    for rule in advice.limits:
        message = f"calls to {shown_name(name)} exceed {rule.setting}, and fail. Fix: raise the limit"
        yield _on_rule(rule, advice.reason, message, name)


def _of_timeouts(failure: Failure, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event on each route with a timeout. The metrics do not show which rule the calls have matched."""
    name = failure.service
    found = rules.settings(TIMEOUTS, key_of(name), namespaces_of(failure.callers))
    for rule in {rule.origin: rule for rule in found}.values():
        settings = format_list([other.setting for other in found if other.origin == rule.origin], 5)
        message = (
            f"calls to {shown_name(name)} time out, and {rule.origin} limits them with {settings}. Fix: "
            "raise the timeout if they may take longer; otherwise find out why the service is slow"
        )
        yield _on_rule(rule, "RouteTimeout", message, name)


def _on_rule(rule: Rule, reason: str, message: str, topic: str = "") -> WarningEvent:
    kind = WATCHED[rule.kind].latest
    return WarningEvent(kind=kind, subject=rule.resource, reason=reason, message=message, topic=topic)


def _of_suspect(suspect: Suspect, advice: Advice | None, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event with the known cause and its fix. Only a suspect without one gets general advice."""
    if advice and suspect.symptom in ("failing", "down"):
        if advice.reason == WRONG_PROTOCOL:
            return  # the service itself is not at fault
        cause, fix, topic = advice.cause, advice.fix, f"{suspect.symptom} {advice.topic}"
    else:
        (cause, fix), topic = _by_symptom(suspect, key_of(suspect.calls.service), owners, rules), suspect.symptom
    message = f"likely root cause of an incident: {suspect.text}{cause and f': {cause}'}. Fix: {fix}"
    yield from owners.events(suspect.calls.service, "Suspect", message, topic)


def _by_symptom(suspect: Suspect, key: Key, owners: Owners, rules: CallRules) -> tuple[str, str]:
    calls = suspect.calls
    if suspect.symptom == "slow" and (delays := rules.settings(DELAYS, key, namespaces_of(calls.callers))):
        return f"{rules.listed(delays, key.namespace)} injects faults", "remove the fault when the test is over"
    if suspect.symptom == "rejecting":
        return "", "see any event JwtRejected; otherwise its log shows why it rejects the requests"
    if calls.is_own_response:
        return f"{describe_cause(calls.cause)}, which comes from the application", "read the application's log"
    fix = "check its load, logs and latest changes"
    may_be_refused = suspect.symptom == "failing" and calls.cause in ("", "status-503")
    if may_be_refused and (port_fix := owners.port_fix(calls.service)):
        fix = f"if its pods do not listen on its targetPort, {port_fix}; otherwise {fix}"
    return describe_cause(calls.cause), fix
