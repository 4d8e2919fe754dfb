"""The part of a listener that reports its traffic: metrics, access log, taps and spans."""

import time
from typing import Final

from agent.dataplane.downstream.accepted import ANONYMOUS, Accepted
from agent.dataplane.downstream.istio_stats import IstioStats
from agent.dataplane.downstream.span_conventions import SpanConventions
from agent.dataplane.io.reactor import Reactor
from agent.dataplane.telemetry.access_log import AccessLog
from agent.dataplane.telemetry.metrics import ListenerMetrics, TargetMetrics, latency_bucket
from agent.dataplane.telemetry.otlp_spans import Span, error_of
from agent.dataplane.telemetry.routes import RouteTable
from agent.dataplane.telemetry.taps import Watcher
from agent.dataplane.telemetry.tracing import Tracer, call_status_name
from agent.dataplane.telemetry.unfinished import UnfinishedRequests
from agent.dataplane.upstream.target import PooledTarget
from mesh.model.intentions.intention import wildcard_for
from mesh.model.remote.destinations import caller_label, remote_label, split_label
from mesh.model.security.users import is_user_name
from mesh.proxy.grpc_call import TIMEOUT
from mesh.proxy.grpc_status import CANCELLED, is_grpc, status_of_call
from mesh.proxy.http_exchange import Exchange
from mesh.proxy.sidecar_config import TargetConfig
from mesh.proxy.telemetry.access_log.connection import LoggedConnection
from mesh.proxy.telemetry.access_log.values import response_code
from mesh.proxy.telemetry.collector import PATH_LENGTH_MAX, Resource
from mesh.proxy.telemetry.stalls import ABANDON_S, BODY_S_MIN, is_stream
from mesh.proxy.telemetry.success import failure_cause, is_error, request_outcome, status_class, status_of_grpc
from mesh.proxy.telemetry.trace_context import TraceContext
from mesh.proxyconfig.listener import ListenerConfig, StatsConfig
from mesh.traffic_metrics.instances import RETRIED, UNREACHABLE

REMOTE_CALLERS_MAX: Final = 256  # per listener that get their own counters; the others share one for each cluster


def _source_labels(config: StatsConfig) -> dict[str, str]:
    return {
        "local_cluster": config.service,
        "consul_source_service": config.service,
        "consul_source_datacenter": config.datacenter,
        "consul_source_namespace": "default",
    }


def _listener_labels(config: StatsConfig) -> dict[str, str]:
    labels = {**_source_labels(config), "envoy_listener_address": config.address, "direction": config.direction}
    if config.upstream:
        labels["upstream"] = config.upstream
    if config.port_name:
        labels["service_port"] = config.port_name
    return labels


def target_labels(config: StatsConfig, target: TargetConfig, *, is_application: bool) -> dict[str, str]:
    """Return the metric labels of one of a listener's targets."""
    labels = {**_source_labels(config), "envoy_cluster_name": target.name}
    if is_application:
        return {**labels, "service_port": config.port_name} if config.port_name else labels
    return {
        **labels,
        "consul_destination_service": target.service or target.name,
        "consul_destination_target": target.name,
        "consul_destination_datacenter": target.datacenter or config.datacenter,
        "consul_upstream_service": target.service or target.name,
    }


def _unanswered_status(exchange: Exchange) -> int:
    """Return the status that a request counts as if its caller has left before a response.

    A caller that ends a gRPC stream which it has kept open without a deadline has not been waiting. That is a client
    error, as it is after the response's headers.
    """
    request = exchange.request
    is_open_stream = not exchange.request_ended and is_grpc(request) and request.header(TIMEOUT) is None
    return status_of_grpc(CANCELLED) if is_open_stream else 0


def _has_streamed(exchange: Exchange, ended_at: float) -> bool:
    """Return whether an upstream has responded with an upgrade or a stream."""
    response = exchange.response_head
    if response is None or not exchange.response_at:
        return False
    return exchange.relaying or is_stream(exchange.request, response, ended_at - exchange.response_at)


def _count_retried(metrics: TargetMetrics, exchange: Exchange) -> None:
    """Count a failure for each attempt other than the one that has ended the request."""
    last = exchange.hosts_tried.index(exchange.endpoint_host)  # with hedging it may be an early one
    for host in (*exchange.hosts_tried[:last], *exchange.hosts_tried[last + 1 :]):
        tried = metrics.endpoint(host)
        tried.requests += 1
        tried.errors += 1
        tried.failed(RETRIED)


def _count(metrics: TargetMetrics, exchange: Exchange, latency_ms: float, bucket: int) -> None:
    """Count the outcome of a request to or from another cluster, or of one that its route has failed."""
    kind = status_class(exchange.status or _unanswered_status(exchange))
    metrics.classes[kind] += 1
    metrics.latency.observe(latency_ms, bucket)
    if kind == 2 and (exchange.request.http2 or exchange.flags):
        metrics.called(status_of_call(exchange.request, exchange.response_head, exchange.trailers), exchange.flags)


class ListenerStats:
    """The telemetry of one listener. `tap` is None unless somebody is watching its traffic."""

    def __init__(self, reactor: Reactor, config: StatsConfig, tracer: Tracer) -> None:
        self.metrics = ListenerMetrics(_listener_labels(config))
        self.unfinished = UnfinishedRequests(self.metrics.stalls)
        self.service_name = config.service
        self.inbound = config.direction == "inbound"
        self.port_name = config.port_name
        self.tracer = tracer
        self.traced_below: int | None = None  # see `Tracer.chosen_below`
        self.access_log: AccessLog | None = None
        self.metric_overrides = config.metric_overrides
        self._span_tags = config.span_tags
        self._resource: Resource = ()
        self._conventions: SpanConventions | None = None  # created for the first span
        self.routes: RouteTable | None = None  # only in front of an application, so that a request counts once
        self.istio: IstioStats | None = None
        self.tap: Watcher | None = None
        self.remote_callers: dict[str, TargetMetrics] = {}  # by label; no sidecar of this cluster counts their calls
        self._reactor = reactor
        self._has_one_upstream = False
        self._logged_statuses: frozenset[int] | None = None  # None: all

    def update(self, config: ListenerConfig, access_log: AccessLog | None, tracer: Tracer) -> None:
        """Apply new settings, and drop the counters of routes that no longer exist."""
        statuses = config.stats.logged_statuses
        self.access_log = access_log
        self._has_one_upstream = config.role is not None and len(config.router.routes.hosts) == 1
        self.metric_overrides = config.stats.metric_overrides
        self._span_tags = config.stats.span_tags
        self._resource = config.stats.resource
        self._logged_statuses = None if statuses is None else frozenset(statuses)
        self.tracer = tracer
        self.traced_below = tracer.chosen_below(config.stats.trace_sampling)
        self.metrics.keep_routes({rule.name for host in config.router.routes.hosts for rule in host.rules})
        if self.inbound and config.router.to_application:
            routes = self.routes = self.routes or RouteTable()
            routes.is_exported = config.stats.route_labels

    def identified(self, accepted: Accepted) -> None:
        """Give a connection the counters of its caller, if that is a user or in another cluster."""
        if accepted.caller is ANONYMOUS:
            return
        label = caller_label(accepted.caller)
        is_user = is_user_name(label)
        if label == accepted.caller.name and not is_user:
            return
        if label not in self.remote_callers and len(self.remote_callers) >= REMOTE_CALLERS_MAX:
            label = wildcard_for(label) if is_user else remote_label("*", split_label(label)[1])
        if label not in self.remote_callers:
            self.remote_callers[label] = TargetMetrics({})
        accepted.remote_calls = self.remote_callers[label]

    def logs_status(self, status: int) -> bool:
        """Return whether the access log takes an entry with this status, which is 0 for a TCP connection."""
        return self._logged_statuses is None or status in self._logged_statuses

    def _logs_exchange(self, exchange: Exchange) -> bool:
        # A local reply to a gRPC request is sent as 200. A status that is 200 already needs no further call.
        logged = self._logged_statuses
        return logged is None or (200 if exchange.status == 200 else response_code(exchange)) in logged

    def log_connection(self, record: LoggedConnection) -> None:
        """Pass a closed TCP connection, or input that was no valid request, to the access log and to taps."""
        ended_at = self._reactor.time()
        if self.access_log is not None and self.logs_status(record.status):
            self.access_log.add(record, ended_at)
        if self.tap is not None:
            self.tap(record, ended_at)

    def _count_route(self, exchange: Exchange, called: bytes | None, kind: int, latency_ms: float, bucket: int) -> None:
        """Count a request for its named rule, and for its learned route unless the sidecar has rejected it."""
        if exchange.route_name:
            route = self.metrics.route(exchange.route_name)
            route.classes[kind] += 1
            route.latency.observe(latency_ms, bucket)
        routes, request = self.routes, exchange.request
        if routes is not None and exchange.endpoint_host:
            if called is None and kind != 2 and is_grpc(request):
                called = b""
            status = exchange.status or _unanswered_status(exchange)
            routes.count(request.method, request.path, status, called, exchange.flags, latency_ms, bucket)

    def _is_failed_by_route(self, exchange: Exchange) -> bool:
        """Return whether a request without an attempt got an injected fault, or its route's own 5xx response."""
        route = exchange.plan.route
        is_direct = self._has_one_upstream and route is not None and not route.targets
        return "FI" in exchange.flags or "DI" in exchange.flags or (is_direct and exchange.status >= 500)

    def record_request(self, exchange: Exchange) -> None:
        """Count, log and trace a finished request."""
        ended_at = self._reactor.time()
        duration_ms = (ended_at - exchange.started_at) * 1000.0
        latency_ms = duration_ms
        if ended_at - exchange.response_at >= BODY_S_MIN and _has_streamed(exchange, ended_at):
            latency_ms = (exchange.response_at - exchange.started_at) * 1000.0
        bucket = latency_bucket(latency_ms)
        status = exchange.status or _unanswered_status(exchange)
        kind = status_class(status)
        metrics = self.metrics
        metrics.classes[kind] += 1
        metrics.latency.observe(latency_ms, bucket)
        metrics.bytes_received += exchange.bytes_received
        metrics.bytes_sent += exchange.bytes_sent
        called: bytes | None = None
        if exchange.request.http2:
            called = status_of_call(exchange.request, exchange.response_head, exchange.trailers)
            if called is not None:
                metrics.called(called)
        target, unfinished, has_stalled = exchange.plan.target, self.unfinished, False
        if unfinished.skips and duration_ms < 1000.0 * ABANDON_S:
            unfinished.skips -= 1
        elif exchange.endpoint_host and isinstance(target, PooledTarget):
            has_stalled = unfinished.ended(exchange, target, ended_at)
        if exchange.attempts and isinstance(target, PooledTarget):
            target_metrics = target.metrics
            target_metrics.classes[kind] += 1
            target_metrics.latency.observe(latency_ms, bucket)
            if exchange.imported:
                _count(target_metrics.of_imported(exchange.imported), exchange, latency_ms, bucket)
            endpoint = target_metrics.endpoint(exchange.endpoint_host)
            endpoint.requests += 1
            if exchange.attempts == 1:
                endpoint.total_ms += latency_ms
            has_failed = False
            if kind == 2:
                if called is not None or exchange.flags:
                    outcome = target_metrics.called(called, exchange.flags)
                    if outcome == "failure":
                        has_failed = True
                        metrics.calls_failed += 1
                    elif outcome == "client_error":
                        metrics.calls_refused += 1
                        endpoint.refused += 1
            else:
                has_failed = is_error(request_outcome(status))
                if kind == 4 and not has_failed:
                    endpoint.refused += 1
            if has_failed or has_stalled:
                endpoint.errors += 1
                cause = failure_cause(exchange.status, called, exchange.flags)
                if not has_stalled and cause != UNREACHABLE:  # these have counted when they happened
                    endpoint.failed(cause)
            if exchange.attempts > 1:
                _count_retried(target_metrics, exchange)
        elif exchange.flags in ("UH", "UO", "OM") and isinstance(target, PooledTarget):
            target.metrics.unserved += 1
            if exchange.flags == "UO":
                target.metrics.overflowed += 1
        elif isinstance(target, PooledTarget) and self._is_failed_by_route(exchange):
            by_route = target.metrics.by_route = target.metrics.by_route or TargetMetrics({})
            _count(by_route, exchange, latency_ms, bucket)
        if self.remote_callers:
            accepted = exchange.caller
            if isinstance(accepted, Accepted) and accepted.remote_calls is not None:
                _count(accepted.remote_calls, exchange, latency_ms, bucket)
        if exchange.flags:
            metrics.flagged(exchange.flags)
            if "UPE" in exchange.flags and exchange.status == 502:
                text = "the response of %s at %s was rejected: %s"
                reason = exchange.upstream_failure or exchange.details
                name = self.service_name if self.inbound else target.name
                self._reactor.repeats.warning(f"invalid response {name}", text, name, exchange.endpoint_host, reason)
        if exchange.is_cut:
            text, name = "ended a call to %s: %s", self.service_name if self.inbound else target.name
            self._reactor.cuts.warning(exchange.details, text, name, exchange.details)
        if self.istio is not None:
            self.istio.count_request(exchange, called, duration_ms)
        self._count_route(exchange, called, kind, latency_ms, bucket)
        if self.access_log is not None and self._logs_exchange(exchange):
            self.access_log.add(exchange, ended_at)
        if self.tap is not None:
            self.tap(exchange, ended_at)
        if exchange.context is not None:
            assert isinstance(exchange.context, TraceContext)
            if exchange.attempts and isinstance(target, PooledTarget):
                target.metrics.latency.examples[bucket] = f"{exchange.context.trace_id:032x}", latency_ms, time.time()
            self._record_span(exchange, exchange.context, ended_at)

    def _record_span(self, exchange: Exchange, context: TraceContext, ended_at: float) -> None:
        conventions = self._conventions = self._conventions or SpanConventions(self.service_name, inbound=self.inbound)
        queue, called = self.tracer.queue, call_status_name(exchange)
        path_length_max = PATH_LENGTH_MAX if queue is None else queue.path_length_max
        name, attributes = conventions.describe(exchange, called, path_length_max)
        attributes["mesh.attempts"] = exchange.attempts
        own = ("mesh.service", self.service_name), ("mesh.response_flags", exchange.flags)
        outcome = ("mesh.route", exchange.route_name), ("mesh.upstream_failure", exchange.upstream_failure)
        for key, value in (*own, *outcome, *self._span_tags):
            if value:
                attributes[key] = value
        end_ns = time.time_ns() - int((self._reactor.time() - ended_at) * 1e9)  # logging must not shift the span
        start_ns = end_ns - int((ended_at - exchange.started_at) * 1e9)
        error = error_of(exchange.status, called, inbound=self.inbound)
        self.tracer.record(self._resource, Span(context, name, self.inbound, start_ns, end_ns, error, attributes))
