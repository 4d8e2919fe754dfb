"""The counting of Envoy's access log entries, by the rules of `agent.dataplane.telemetry.traffic_metrics`."""

import re
from collections.abc import Iterable, Mapping
from functools import cached_property, partial
from typing import Any, Final

from msgspec.structs import replace

from agent.dataplane.telemetry.metrics import latency_bucket
from agent.envoy.protos import parse
from agent.host.workers.external_traffic import ExternalTraffic, OpenCall, Tally
from agent.system.logs.repeats import RepeatedLog
from mesh.authz.peers import peer_caller
from mesh.envoy.authorization.filters import DEFAULT_RULE
from mesh.envoy.telemetry import DENIED_PREFIX, DESTINATION_KEY
from mesh.model.remote.destinations import caller_label
from mesh.names import ServiceRef, fold
from mesh.proxy.sidecar_config import SidecarConfig, TargetConfig, is_exposed
from mesh.proxy.telemetry.istio_metrics import Edge, Reporter
from mesh.proxy.telemetry.istio_metrics.edges import inbound_edge, outbound_edge
from mesh.proxy.telemetry.tap import VALUE_BYTES_MAX, TapRecord
from mesh.traffic_metrics.memory import LONG_CALL_S

Entry = Any  # an `HTTPAccessLogEntry` or a `TCPAccessLogEntry`, or one of their parts

_SERVICE_ID: Final = re.compile(r"spiffe://([^/]+)/ns/default/dc/([a-z0-9_-]{1,64})/svc/([A-Za-z0-9._-]{1,255})")
_SUBJECT: Final = re.compile(r"(?:UID=([^,]{1,253}),)?OU=([^,]{1,63}),O=Mesh workload")
_RBAC_DENIAL: Final = "rbac_access_denied_matched_policy["
_JWT_DENIAL: Final = "jwt_authn_access_denied"
_INVALID_JWT: Final = "invalid JWT"  # no rule has decided, so it is neither an allowed nor a denied call
_UPSTREAM_CONNECTED: Final = 1  # of the enum AccessLogType
_PERIODIC: Final = (2, 5)  # TcpPeriodic and DownstreamPeriodic
_METHODS: Final = ("*", "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH")  # by number
_NO_HEADERS: Final = (("(unavailable)", "Envoy does not report headers to the agent"),)
_FLAGS: Final = {
    "no_healthy_upstream": "UH", "upstream_request_timeout": "UT", "local_reset": "LR", "upstream_remote_reset": "UR",
    "upstream_connection_failure": "UF", "upstream_connection_termination": "UC", "upstream_overflow": "UO",
    "no_route_found": "NR", "delay_injected": "DI", "fault_injected": "FI", "rate_limited": "RL",
    "downstream_connection_termination": "DC", "upstream_retry_limit_exceeded": "URX", "stream_idle_timeout": "SI",
    "downstream_protocol_error": "DPE", "upstream_protocol_error": "UPE", "no_cluster_found": "NC",
    "duration_timeout": "DT",
}  # fmt: skip


class EntryCounter:
    """The counter of the entries in one of a proxy's logs. `targets` are by the name of their cluster."""

    def __init__(
        self,
        sidecar: SidecarConfig,
        targets: Mapping[str, TargetConfig],
        log_name: str,
        traffic: ExternalTraffic,
        audit_log: RepeatedLog,
    ) -> None:
        self._audit_log = audit_log
        self._sidecar = sidecar
        self._targets = targets
        self._log_name = log_name
        self._is_inbound = log_name in ("inbound", "anonymous")
        self._identifies_callers = self._is_inbound or log_name == "meshed"
        self._traffic = traffic.of(sidecar.proxy_id, sidecar.service)
        self._taps = traffic.taps
        self._istio = traffic.istio
        self._istio_edges: dict[tuple[str, str, int], Edge] = {}

    def count(self, entries: Iterable[Entry], *, http: bool) -> None:
        """Count entries of one protocol, and pass them to the taps."""
        self._taps.expire()
        for entry in entries:
            common = entry.common_properties
            caller = self._caller(common) if self._log_name in ("inbound", "meshed") else ServiceRef("")
            if caller is None and self._is_inbound:
                continue  # a failed handshake, or a health check that only connects
            service, is_periodic = self._service(common), common.access_log_type in _PERIODIC
            has_ended = not is_periodic and common.access_log_type != _UPSTREAM_CONNECTED
            if (reporter := self._sidecar.istio_metrics) and (has_ended or not http):
                self._count_istio(entry, reporter, caller, http=http, has_ended=has_ended)
            if not has_ended or not http or common.duration.seconds >= LONG_CALL_S:
                self._track(entry, caller, service, http=http, has_ended=has_ended)
            if is_periodic:
                continue
            if self._log_name == "edge" and not http and (not has_ended or _has_not_connected(common)):
                self._traffic.edge("", service, http=False).connection(failed=has_ended)
            if self._log_name == "edge" and has_ended:
                self._edge(entry, http=http)
            elif self._identifies_callers and has_ended and caller is not None:
                self._inbound(entry, caller, service, http=http)
            if not self._is_inbound:
                self._outbound(entry, service, http=http)
            if self._taps.is_watched and has_ended:
                self._taps.offer(partial(self._record, entry, caller or ServiceRef(""), service, http))

    def _count_istio(
        self, entry: Entry, reporter: Reporter, caller: ServiceRef | None, *, http: bool, has_ended: bool
    ) -> None:
        """Count a finished request, or a connection's progress since the entry that `_track` has last seen."""
        common = entry.common_properties
        target = self._target(common, http=http)
        if target is not None and is_exposed(target):
            return
        edge = inbound_edge(reporter, caller) if caller and self._is_inbound else self._to(reporter, target, common)
        if http:
            response, grpc_status = entry.response, _grpc_status(entry.response).encode() or None
            counts = self._istio.requests(edge, min(response.response_code.value, 999), grpc_status, _flags(common))
            counts.add(1e3 * _seconds(common.duration), entry.request.request_body_bytes, response.response_body_bytes)
            return
        call, totals = self._traffic.open_calls.get(_call_key(common)), entry.connection_properties
        received, sent = totals.received_bytes, totals.sent_bytes
        if call is not None:
            received, sent = received - call.bytes_sent, sent - call.bytes_received
        elif common.duration.seconds >= LONG_CALL_S:  # it may be days older than this agent
            received = sent = 0
        flags = _flags(common) if call is None else ""
        self._istio.connection(edge, flags, opened=call is None, closed=has_ended, received=received, sent=sent)

    def _to(self, reporter: Reporter, target: TargetConfig | None, common: Entry) -> Edge:
        """Return the edge to the endpoint that Envoy has dialed."""
        dialed = common.upstream_remote_address.socket_address
        name, address, port = "" if target is None else target.name, dialed.address, dialed.port_value
        if (name, address, port) not in self._istio_edges:
            at_port = [endpoint for endpoint in (target.endpoints if target else ()) if endpoint.port == port]
            found = (endpoint for endpoint in at_port if endpoint.address == address)
            self._istio_edges[name, address, port] = outbound_edge(reporter, target, next(found, None))
        return self._istio_edges[name, address, port]

    def _track(self, entry: Entry, caller: ServiceRef | None, service: str, *, http: bool, has_ended: bool) -> None:
        """Follow a connection or a long request from its first entry to its last, and count a connection's bytes."""
        common, traffic = entry.common_properties, self._traffic
        key = _call_key(common)
        sent = 0 if http else entry.connection_properties.received_bytes
        received = 0 if http else entry.connection_properties.sent_bytes
        call = traffic.open_calls.get(key)
        if call is None:
            if has_ended:
                return
            method, path = (_method(entry), _path(entry)) if http else ("", "")
            inbound = (caller, method.encode(), path.encode()) if self._identifies_callers and caller else None
            is_new = common.access_log_type == _UPSTREAM_CONNECTED  # otherwise its bytes may be days old
            tallies = self._edges_of(common, caller, service, http=http)
            call = OpenCall(tallies, service, inbound, *((0, 0) if is_new else (sent, received)))
            if not (http or self._is_inbound) and (target := self._target(common, http=False)) is not None:
                call.target = target.name
        call.count_bytes(sent, received)
        if has_ended:
            if _denial(entry, http=http):  # Envoy connects before it authorizes
                call.inbound = None
            traffic.close(key)
            return
        if http and not self._is_inbound and (target := self._target(common, http=True)) is not None:
            body_bytes = entry.response.response_body_bytes
            call.awaited_target = target.name if body_bytes == call.body_bytes else ""
            call.age_s, call.body_bytes = _seconds(common.duration), body_bytes
        traffic.keep_open(key, call)
        if caller is not None and call.inbound and not call.is_audited and _audited_rule(entry, http=http):
            call.is_audited = True
            self._audit(entry, caller.name, service, http=http)

    def _edges_of(self, common: Entry, caller: ServiceRef | None, service: str, *, http: bool) -> list[Tally]:
        """Return the edges of the service graph that count a call here."""
        ends = [("", self._traffic.service)] if self._log_name == "edge" else []
        if caller is not None and caller_label(caller) != caller.name:
            ends.append((caller_label(caller), service))
        target = None if self._is_inbound else self._target(common, http=http)
        if target is not None and (destination := _destination(target, common)):
            ends.append((service, destination))
        return [self._traffic.edge(*pair, http=http) for pair in ends]

    @cached_property
    def _linked_services(self) -> dict[str, str]:
        """The services that a terminating gateway stands for, by their SPIFFE ID."""
        identities = (chain.identity for listener in self._sidecar.gateway for chain in listener.chains)
        return {one.spiffe_id: one.service for one in identities if one is not None}

    @cached_property
    def _external_hosts(self) -> dict[str, str]:
        """The sidecar's external hosts, by the name of the route that would deny them."""
        hosts = (one.external.host for one in self._sidecar.outbound if one.external is not None)
        return {DENIED_PREFIX + host: host for host in hosts}

    def _service(self, common: Entry) -> str:
        """Return the service that the proxy acted as. A terminating gateway presents that service's certificate."""
        own = self._sidecar.service
        if self._log_name != "meshed":
            return own
        names = common.tls_properties.local_certificate_properties.subject_alt_name
        return self._linked_services.get(names[0].uri, own) if names else own

    def _caller(self, common: Entry) -> ServiceRef | None:
        certificate = common.tls_properties.peer_certificate_properties
        names = certificate.subject_alt_name
        found = _SERVICE_ID.fullmatch(names[0].uri) if names else None
        failure = common.downstream_transport_failure_reason
        if found is None or (failure and not _is_unadmitted(common)):  # the certificate may be forged
            return None
        domain, datacenter, service = found.groups()
        for bundle in self._sidecar.remote_bundles:
            if bundle.peer and (bundle.trust_domain, bundle.datacenter) == (domain, datacenter):
                return peer_caller(bundle.peer, fold(service))
        subject = _SUBJECT.fullmatch(certificate.subject)
        account, namespace = subject.groups("") if subject else ("", "")
        remote = "" if datacenter == self._sidecar.datacenter else datacenter
        return ServiceRef(fold(service), namespace, remote, service_account=account)

    def _inbound(self, entry: Entry, caller: ServiceRef, service: str, *, http: bool) -> None:
        method, path = (_method(entry), _path(entry)) if http else ("", "")
        is_allowed = not (denial := _denial(entry, http=http))
        if denial != _INVALID_JWT:
            self._traffic.authorized(caller, service, method.encode(), path.encode(), allowed=is_allowed)
        if is_allowed:
            self._audit(entry, caller.name, service, http=http)
        if http and self._is_inbound and entry.common_properties.upstream_request_attempt_count:
            self._count_route(entry, method.encode(), path.encode())
        label = caller_label(caller)
        if label != caller.name:  # no sidecar of this cluster counts the call
            tally = self._traffic.edge(label, service, http=http)
            if http:
                _count_request(tally, entry)
            else:
                tally.connection(failed=entry.common_properties.response_flags.upstream_connection_failure)
        elif not http and is_allowed and caller.name and _has_not_connected(entry.common_properties):
            self._traffic.table(service, http=False).count_unreached(caller)

    def _count_route(self, entry: Entry, method: bytes, path: bytes) -> None:
        common, status = entry.common_properties, entry.response.response_code.value
        grpc, latency_ms = _grpc_status(entry.response).encode() or None, 1000.0 * _seconds(common.duration)
        self._traffic.routes.count(method, path, status, grpc, _flags(common), latency_ms, latency_bucket(latency_ms))

    def _edge(self, entry: Entry, *, http: bool) -> None:
        """Count a call from a gateway's client, which has no sidecar that would count it."""
        traffic = self._traffic
        if http and entry.response.response_code.value:
            _count_request(traffic.edge("", traffic.service, http=True), entry)
        if not (denial := _denial(entry, http=http)):
            self._audit(entry, "", traffic.service, http=http)
        elif denial != _INVALID_JWT and not _is_unadmitted(entry.common_properties):  # no rule decides a handshake
            traffic.edge("", traffic.service, http=http).denied += 1

    def _audit(self, entry: Entry, caller: str, service: str, *, http: bool) -> None:
        if rule := _audited_rule(entry, http=http):
            text = "audit: %s from %s to %s would have been denied by rule %s"
            call = f"{_method(entry)} {_path(entry)[:200]}" if http else "a connection"
            self._audit_log.warning(rule, text, call, caller or "plaintext", service, rule)

    def _outbound(self, entry: Entry, source: str, *, http: bool) -> None:
        common = entry.common_properties
        target = self._target(common, http=http)
        if target is None:
            route = common.route_name if http else _logged_destination(common, http=False)
            if route.startswith(DENIED_PREFIX) and route in self._external_hosts:
                self._traffic.edge(source, self._external_hosts[route], http=http).denied += 1
        elif http:
            self._outbound_request(entry, source, target)
        else:
            self._outbound_connection(entry, source, target)

    def _target(self, common: Entry, *, http: bool) -> TargetConfig | None:
        if common.upstream_cluster:
            return self._targets.get(common.upstream_cluster)
        targets = [self._targets.get(name) for name in _logged_destination(common, http=http).split("\n")]
        if len(targets) == 1:
            return targets[0]
        # Envoy does not report which cluster of a TCP split it has chosen.
        return next((one for one in targets if one and not any(its.healthy for its in one.endpoints)), None)

    def _outbound_request(self, entry: Entry, source: str, target: TargetConfig) -> None:
        common, traffic = entry.common_properties, self._traffic
        attempts = common.upstream_request_attempt_count
        if attempts or _is_unserved(common):
            tally = traffic.target(target.name)
            _count_request(tally, entry)
            tally.retried += max(0, attempts - 1)
        elif not (common.response_flags.fault_injected or common.response_flags.delay_injected):
            return
        if destination := _destination(target, common):
            edge = traffic.edge(source, destination, http=True)
            _count_request(edge, entry)
            if not common.response_flags.upstream_connection_failure:
                edge.metrics.retries_admitted += max(0, attempts - 1)

    def _outbound_connection(self, entry: Entry, source: str, target: TargetConfig) -> None:
        """Count a connection when it is established or when it fails. At its end, note if it got no response."""
        common = entry.common_properties
        flags = common.response_flags
        is_connected = common.access_log_type == _UPSTREAM_CONNECTED
        has_failed = not is_connected and _has_not_connected(common)
        if is_connected or has_failed:
            self._traffic.target(target.name).connection(failed=has_failed)
        elif not entry.connection_properties.sent_bytes:
            self._traffic.target(target.name).metrics.relays_unanswered += 1
        if (is_connected or has_failed) and (destination := _destination(target, common)):
            tally = self._traffic.edge(source, destination, http=False)
            tally.connection(failed=has_failed)
            tally.metrics.overflowed += has_failed and flags.upstream_overflow

    def _record(self, entry: Entry, caller: ServiceRef, service: str, http: bool, headers: bool) -> TapRecord:  # noqa: FBT001
        common = entry.common_properties
        target, endpoint = self._target(common, http=http), common.upstream_remote_address.socket_address
        denial, audited = _denial(entry, http=http), _audited_rule(entry, http=http)
        decision = f"denied: {denial}" if denial else f"audit-denied: rule {audited}" if audited else ""
        record = TapRecord(
            at_s=_seconds(common.start_time),
            service=service,
            direction="inbound" if self._is_inbound else "outbound",
            source=caller.name,
            method="",
            path="",
            authority="",
            status=0,
            flags=_flags(common),
            duration_s=_seconds(common.duration),
            bytes_received=entry.request.request_body_bytes if http else entry.connection_properties.received_bytes,
            bytes_sent=entry.response.response_body_bytes if http else entry.connection_properties.sent_bytes,
            target="" if target is None else target.name,
            endpoint=f"{endpoint.address[:VALUE_BYTES_MAX]}:{endpoint.port_value}" if endpoint.address else "",
            route=common.route_name[:VALUE_BYTES_MAX],
            attempts=common.upstream_request_attempt_count,
            request_id="",
            destination=service if self._is_inbound else _destination(target, common) if target else "",
            decision=decision or ("allowed" if self._identifies_callers else ""),
        )
        if not http:
            return record
        return replace(
            record,
            method=_method(entry),
            path=_path(entry),  # Envoy's query may still have a JWT in it
            authority=entry.request.authority[:VALUE_BYTES_MAX],
            status=entry.response.response_code.value,
            request_id=entry.request.request_id[:VALUE_BYTES_MAX],
            grpc_status=_grpc_status(entry.response),
            details=entry.response.response_code_details[:VALUE_BYTES_MAX],
            request_headers=_NO_HEADERS if headers else (),
        )


def _call_key(common: Entry) -> tuple[int, int, str, int]:
    client, start = common.downstream_direct_remote_address.socket_address, common.start_time
    return start.seconds, start.nanos, client.address[:VALUE_BYTES_MAX], client.port_value


def _seconds(time: Entry) -> float:
    return float(time.seconds + time.nanos / 1e9)


def _flags(common: Entry) -> str:
    return ",".join(_FLAGS[one.name] for one, _ in common.response_flags.ListFields() if one.name in _FLAGS)


def _method(entry: Entry) -> str:
    number: int = entry.request.request_method
    return _METHODS[number if 0 <= number < len(_METHODS) else 0]


def _path(entry: Entry) -> str:
    path: str = entry.request.path
    return path[:VALUE_BYTES_MAX].partition("?")[0]


def _grpc_status(response: Entry) -> str:
    return str(response.response_trailers.get("grpc-status") or response.response_headers.get("grpc-status", ""))[:8]


def _count_request(tally: Tally, entry: Entry) -> None:
    common, response = entry.common_properties, entry.response
    status = response.response_code.value
    if status == 200 and _is_unserved(common):  # Envoy's own response to a gRPC call
        status = 503
    latency = common.time_to_first_upstream_rx_byte if status == 101 else common.duration
    tally.request(status, _grpc_status(response), 1000.0 * _seconds(latency), _flags(common))
    tally.metrics.overflowed += common.response_flags.upstream_overflow


def _is_unserved(common: Entry) -> bool:
    """Return whether a call found no usable endpoint, or a circuit breaker rejected it."""
    return bool(common.response_flags.no_healthy_upstream or common.response_flags.upstream_overflow)


def _has_not_connected(common: Entry) -> bool:
    """Return whether a TCP connection ended because it reached no endpoint."""
    return bool(_is_unserved(common) or common.response_flags.upstream_retry_limit_exceeded)


def _logged_destination(common: Entry, *, http: bool) -> str:
    """Return the value of `DESTINATION_KEY`, or "" if the entry has none."""
    if http:
        found = common.metadata.filter_metadata.get(DESTINATION_KEY)
        cluster = None if found is None else found.fields.get("cluster")
        return "" if cluster is None else str(cluster.string_value)
    state = common.filter_state_objects.get(DESTINATION_KEY)
    return "" if state is None else str(parse("google.protobuf.StringValue", state.value).value)


def _destination(target: TargetConfig, common: Entry) -> str:
    """Return the label of the service that got a call, or "" if it is outside the mesh."""
    if target.spans_clusters:
        dialed = common.upstream_remote_address.socket_address
        for one in target.endpoints:
            if one.imported and one.port == dialed.port_value and one.address == dialed.address:
                return one.imported
    return target.imported or target.service


def _is_unadmitted(common: Entry) -> bool:
    """Return whether a handshake failed only because intentions deny the caller, whose chain Envoy has verified."""
    return "SAN_match" in common.downstream_transport_failure_reason.replace(" ", "_")


def _denial(entry: Entry, *, http: bool) -> str:
    """Return the rule that denied a call, or "" if none did."""
    details: str = (
        entry.response.response_code_details if http else entry.common_properties.connection_termination_details
    )
    if details.startswith(_RBAC_DENIAL):
        return _rule(details.removeprefix(_RBAC_DENIAL).removesuffix("]"))
    if not http and _is_unadmitted(entry.common_properties):
        return "intentions"
    return _INVALID_JWT if details.startswith(_JWT_DENIAL) else ""


def _audited_rule(entry: Entry, *, http: bool) -> str:
    """Return the rule in audit mode that would have denied a call, or "" if there is none."""
    found = entry.common_properties.metadata.filter_metadata.get(f"envoy.filters.{'http' if http else 'network'}.rbac")
    policy = None if found is None else found.fields.get("shadow_effective_policy_id")
    return "" if policy is None else _rule(policy.string_value)


def _rule(policy: str) -> str:
    return "default" if policy == DEFAULT_RULE else policy[:VALUE_BYTES_MAX]
