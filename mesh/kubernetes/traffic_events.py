"""The events for denied and failed calls, and the suspects of an incident. Traffic never changes a status.

A denial is reported at both ends. Each message names only the other end, and no rule of another namespace.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from mesh.authz.deciding_rule import DecidingRule
from mesh.errors import format_list
from mesh.kubernetes.catalog import port_protocol
from mesh.kubernetes.denial_advice import denial_advice
from mesh.kubernetes.enrollment.placement import Placement
from mesh.kubernetes.events import WarningEvent
from mesh.kubernetes.kinds import POD, SERVICE, Key, Kind
from mesh.kubernetes.objects import Object, Pod, Service
from mesh.kubernetes.outsiders.connection_events import target_port_fix
from mesh.kubernetes.resources.call_rules import ABORTS, DELAYS, LIMITS, TIMEOUTS, CallRules, Rule
from mesh.kubernetes.resources.kinds import WATCHED
from mesh.kubernetes.sync.endpoints import EndpointSlice, is_mirror
from mesh.kubernetes.sync.slice_problems import missing_endpoints, port_mismatch
from mesh.kubernetes.workload import WorkloadService
from mesh.model.destinations import is_local
from mesh.model.ports import protocol_by_name
from mesh.names import fold, is_service_label, qualified_name, split_qualified_name
from mesh.traffic_metrics.instances import INVALID, RESET, TIMEOUT, describe_cause

OWNERS_MAX: Final = 5  # the objects that stand for a service account

_LIKE_REFUSALS: Final = ("status-503", RESET)  # what callers see if a proxy cannot connect to its application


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
    """A service that is the likely cause of an incident. `text` has the symptom, and may name its direct callers.

    `cause` and `fix` are those of `mesh check`, if known. `failure` is the most frequent one at its worst instance.
    """

    service: str
    symptom: str
    text: str
    cause: str = ""
    fix: str = ""
    failure: str = ""
    callers: tuple[str, ...] = ()
    is_http: bool = True
    is_overflowing: bool = False  # a caller's circuit breaker is open


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """The problems in the traffic metrics. The services in `not_http` receive another protocol."""

    denials: tuple[Denial, ...] = ()
    unlisted: tuple[UnlistedCall, ...] = ()
    suspects: tuple[Suspect, ...] = ()
    not_http: frozenset[str] = frozenset()
    failing: Mapping[str, tuple[str, ...]] = {}  # by service, the callers whose calls fail
    timing_out: frozenset[str] = frozenset()


class Owners:
    """The objects that stand for each name of the catalog."""

    def __init__(
        self, services: Mapping[Key, Service], placements: Iterable[Placement], slices: Iterable[EndpointSlice] = ()
    ) -> None:
        self._services = services
        self._by_cluster_ip = {
            address: key for key, service in services.items() for address in service.spec.cluster_ips
        }
        self.slices: dict[Key, list[EndpointSlice]] = {}  # by Service
        for part in slices:
            self.slices.setdefault(part.service, []).append(part)
        self._by_identity: dict[str, list[Placement]] = {}
        self._instances: dict[str, tuple[Pod, WorkloadService]] = {}  # one of each service
        for placement in placements:
            if placement.workload is not None:
                self._instances |= {fold(own.name): (placement.pod, own) for own in placement.workload.services}
                self._by_identity.setdefault(fold(placement.workload.services[0].name), []).append(placement)

    def of(self, name: str) -> list[tuple[Kind, Object]]:
        """Return the Service of that name. For a service account, return its pods' Services, or else those pods."""
        if service := self._service(name):
            return [(SERVICE, service)]
        found: dict[tuple[Kind, Key], Object] = {}
        for placement in self._by_identity.get(fold(name), ()):
            assert placement.workload is not None
            service = next(filter(None, (self._service(own.name) for own in placement.workload.services)), None)
            kind, owner = (SERVICE, service) if service else (POD, placement.pod)
            found[kind, owner.key] = owner
        return [(kind, found[kind, key]) for kind, key in sorted(found, reverse=True)[:OWNERS_MAX]]

    def events(self, name: str, reason: str, message: str, topic: str = "") -> Iterator[WarningEvent]:
        """Yield an event for each object that stands for a name."""
        for kind, subject in self.of(name):
            yield WarningEvent(kind=kind, subject=subject, reason=reason, message=message, topic=topic)

    def pod(self, name: str) -> Pod | None:
        """Return one of the pods in the mesh that have this name."""
        return self._instances[fold(name)][0] if fold(name) in self._instances else None

    def service_at(self, host: str, namespace: str) -> Key | None:
        """Return the Service that a pod of a namespace reaches at a name or an address."""
        name, *rest = host.split(".")
        key = Key(rest[0] if rest else namespace, name)
        is_named = key in self._services and rest[1:2] in ([], ["svc"])
        return key if is_named else self._by_cluster_ip.get(host)

    def port_fix(self, name: str) -> str:
        """Return the advice for a Service whose pods declare none of its target ports, but others, or else ""."""
        if fold(name) not in self._instances:
            return ""
        pod, service = self._instances[fold(name)]
        return min((target_port_fix(pod, port.target_port) for port in service.ports), default="")

    def _service(self, name: str) -> Service | None:
        return self._services.get(_key(name))


def traffic_events(observed: Observed, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield the events for the services that belong to this cluster."""
    for denial in observed.denials:
        yield from _of_denial(denial, owners, rules)
    for call in observed.unlisted:
        yield from _of_unlisted(call, owners, rules)
    for name in sorted(observed.not_http):
        for kind, subject in owners.of(name):
            # One topic, because the metrics outlast the fix, and a second event would then blame another declaration.
            message = _for_protocol(subject)
            yield WarningEvent(kind=kind, subject=subject, reason="WrongProtocol", message=message, topic="http")
    for name, callers in observed.failing.items():
        yield from _of_endpoints(_key(name), owners, rules)
        if fold(name) in observed.timing_out:
            yield from _of_timeouts(name, callers, rules)
    for suspect in observed.suspects:
        if suspect.service not in observed.not_http:
            cause, fix = _cause_of(suspect, owners, rules)
            message = f"likely root cause of an incident: {suspect.text}{cause and f': {cause}'}. Fix: {fix}"
            yield from owners.events(suspect.service, "Suspect", message, f"{suspect.symptom} {suspect.cause}".strip())
    for key, slices in owners.slices.items():
        if (service := rules.cluster.services.get(key)) and (mismatch := port_mismatch(service, slices)):
            yield WarningEvent(
                kind=SERVICE, subject=service, reason="PortNameMismatch", message=". Fix: ".join(mismatch)
            )


def _of_denial(denial: Denial, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield the events for both ends. Their topic outlasts the resource, as the metrics do."""
    service, (name, namespace) = _key(denial.destination), split_qualified_name(denial.source)
    source = f"the source {{name: {name}, namespace: {namespace}}}" if is_service_label(name) else "the caller"
    cause, fix = denial_advice(denial.rule, service, owners.pod(denial.destination), source, rules)
    caller, destination = _shown(denial.source) or "outside the mesh", _shown(denial.destination)
    denied = f"calls from {caller} to {destination} are denied"
    if not denial.source:
        fix = "add the callers to the mesh, or allow them in an AuthorizationPolicy"
    topic = f"{denied} {denial.rule}"
    message = f"{denied}: {cause}. Fix: if they should be allowed, {fix}"
    yield from owners.events(denial.destination, "CallsDenied", message, topic)
    if not (owners.of(denial.destination) and _key(denial.source).namespace == service.namespace):
        message = (
            f"{denied} by an intention or a policy. Fix: if they should be allowed, ask the owner of {destination}"
        )
        topic = ""
    yield from owners.events(denial.source, "UpstreamDenied", message, topic)


def _of_unlisted(call: UnlistedCall, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event if the connections are blocked, find no endpoint, or reach pods in the mesh without mTLS."""
    caller, source = owners.pod(call.source), _shown(call.source)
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
    elif service and (without_endpoints := list(_of_endpoints(service, owners, rules))):
        yield from without_endpoints
    elif call.is_blocked:
        sidecar = rules.egress(caller) if caller else None
        scope = f" that the egress hosts of {sidecar.origin} include" if sidecar else ""
        message = (
            f"connections from {source} to {address} are blocked. Fix: if they should be allowed, list the host and "
            f"the port in a ServiceEntry{scope}, and allow the caller in the host's intentions"
        )
        yield from owners.events(call.source, "EgressDenied", message, f"{source} {address}")


def _of_endpoints(key: Key, owners: Owners, rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event if a Service that is being called has no ready endpoint."""
    service = rules.cluster.services.get(key)
    if service and not is_mirror(service) and (known := missing_endpoints(service, owners.slices.get(key, ()))):
        message = f"calls fail because {known[0]}. Fix: {known[1]}"
        yield WarningEvent(kind=SERVICE, subject=service, reason="NoEndpoints", message=message)


def _of_timeouts(name: str, callers: Collection[str], rules: CallRules) -> Iterator[WarningEvent]:
    """Yield an event on each route with a timeout. The metrics do not show which rule the calls have matched."""
    found = rules.settings(TIMEOUTS, _key(name), _namespaces(callers))
    for rule in {rule.origin: rule for rule in found}.values():
        settings = format_list([other.setting for other in found if other.origin == rule.origin], 5)
        message = (
            f"calls to {_shown(name)} time out, and {rule.origin} limits them with {settings}. Fix: raise the timeout "
            "if they may take longer; otherwise find out why the service is slow"
        )
        yield _on_rule(rule, "RouteTimeout", message, name)


def _on_rule(rule: Rule, reason: str, message: str, topic: str = "") -> WarningEvent:
    kind = WATCHED[rule.kind].latest
    return WarningEvent(kind=kind, subject=rule.resource, reason=reason, message=message, topic=topic)


def _cause_of(suspect: Suspect, owners: Owners, rules: CallRules) -> tuple[str, str]:
    key = _key(suspect.service)

    def named(paths: Mapping[str, tuple[str, ...]]) -> str:
        found = rules.settings(paths, key, _namespaces(suspect.callers))
        return format_list(list(dict.fromkeys(rules.shown(rule, key.namespace) for rule in found)), 3, " or ")

    if suspect.cause:
        limits = suspect.is_overflowing and named(LIMITS)
        return suspect.cause, f"raise the limit of {limits}" if limits else suspect.fix
    cause, fix = describe_cause(suspect.failure), "check its load, logs and latest changes"
    if suspect.failure == TIMEOUT and (timeouts := named(TIMEOUTS)):
        return cause, f"if they may take longer, raise the timeout of {timeouts}; otherwise {fix}"
    if not suspect.failure and (faults := named(DELAYS if suspect.symptom == "slow" else ABORTS)):
        return f"{faults} injects faults", "remove the fault when the test is over"
    service, slices = rules.cluster.services.get(key), owners.slices.get(key, [])
    is_unreached = suspect.symptom != "slow" and not suspect.failure
    if service and is_unreached and (known := port_mismatch(service, slices) or missing_endpoints(service, slices)):
        return known
    may_be_refused = suspect.symptom == "failing" and suspect.failure in ("", *_LIKE_REFUSALS)
    if may_be_refused and (port_fix := owners.port_fix(suspect.service)):
        fix = f"if its pods do not listen on its targetPort, {port_fix}; otherwise {fix}"
    if suspect.is_http and suspect.failure in (*_LIKE_REFUSALS, INVALID, "status-502"):
        fix = f"{fix}. If the application expects TLS at that port, route HTTP to a plaintext port, or pass TLS through"
    return cause, fix


def _for_protocol(subject: Object) -> str:
    """Name the ports that declare HTTP. The metrics do not show which of them the callers use."""
    sources, fix = [], "declare the protocol tcp in its ServiceDefaults, or remove the routes that make it HTTP"
    for port in subject.spec.ports if isinstance(subject, Service) else ():
        by_field = port_protocol(port.app_protocol)
        if (protocol := by_field or protocol_by_name(port.name)) not in ("", "tcp", "tls"):
            origin = f"appProtocol {port.app_protocol}" if by_field else f"name {port.name}"
            sources.append(f"port {port.port} is declared as {protocol} by its {origin}")
            fix = "set appProtocol: tcp on the port that they call, or name it tcp-... if it has no appProtocol"
    declared = format_list(sources, 5) or "a ServiceDefaults, a ProxyDefaults or a route declares its protocol as HTTP"
    actual = "callers send something else, such as a database protocol or TLS"
    return f"calls fail because {declared}, but {actual}. Fix: {fix}"


def _key(name: str) -> Key:
    short, namespace = split_qualified_name(fold(name))
    return Key(namespace, short)


def _namespaces(names: Iterable[str]) -> set[str]:
    return {_key(name).namespace for name in names}


def _shown(name: str) -> str:
    """Return a name of the catalog as `namespace/name`. One in `default` may as well be a VM's, so it stays."""
    short, namespace = split_qualified_name(name)
    return f"{namespace}/{short}" if short != name and is_local(name) else name
