"""The part of an HTTP listener that edits a request's headers before its route does, and reads timeouts from them."""

from functools import lru_cache
from typing import Final

from agent.dataplane.downstream.downstream_tls import DownstreamTls
from agent.dataplane.downstream.http_accepted import HttpAccepted
from agent.dataplane.downstream.stats import ListenerStats
from agent.dataplane.upstream.target import PooledTarget
from mesh.http.fields import HeaderNames, Headers, without_header
from mesh.http.head import RequestHead
from mesh.proxy.client_cert_header import Edit, compile_edit, remove_header
from mesh.proxy.grpc_call import CONNECT_TIMEOUT, EXPECTED_TIMEOUT, TIMEOUT, deadline_s
from mesh.proxy.grpc_status import is_grpc
from mesh.proxy.health.confirmation import CONDITION_HEADER
from mesh.proxy.http_exchange import Plan, plan_of_call
from mesh.proxy.replies import DECLINED
from mesh.proxy.retries.retry import OVERRIDE_HEADERS
from mesh.proxy.sidecar_config import IDLE_TIMEOUT_S
from mesh.proxy.telemetry.otlp_queue import is_export
from mesh.proxy.telemetry.trace_context import TRACE_HEADERS, TraceContext
from mesh.proxyconfig.listener import HttpConfig

_TIMEOUTS: Final = frozenset((EXPECTED_TIMEOUT, TIMEOUT, CONNECT_TIMEOUT))
_INSPECTED: Final = HeaderNames(
    TRACE_HEADERS | OVERRIDE_HEADERS | _TIMEOUTS | {b"x-forwarded-client-cert", b"x-request-id", CONDITION_HEADER}
)


@lru_cache(maxsize=256)
def _expected_timeout(seconds: float) -> Headers:
    return ((EXPECTED_TIMEOUT, b"%d" % round(seconds * 1000.0)),)


def _with_decision(plan: Plan, condition: bytes) -> Plan:
    target = plan.target
    assert isinstance(target, PooledTarget)
    if plan.answer is None and not target.confirms(condition.decode("latin-1")):
        plan = plan.copy()
        plan.answer = DECLINED
    return plan


class RequestHeaders:
    """The handling of x-forwarded-client-cert, the request ID, traces, x-envoy-* headers, conditions and deadlines."""

    def __init__(self, tls: DownstreamTls, stats: ListenerStats) -> None:
        self._tls = tls
        self._stats = stats
        self._edit_client_cert: Edit | None = None  # None: remove the header
        self._honors_envoy_headers = False
        self._adds_expected_timeout = False
        self._is_edge = False
        self.keeps_paths = False  # the acceptor sets it

    def update(self, config: HttpConfig) -> None:
        """Apply new settings."""
        self._edit_client_cert = compile_edit(config.forward_client_cert)
        self._honors_envoy_headers = config.honors_envoy_headers
        self._adds_expected_timeout = config.adds_timing_headers
        self._is_edge = config.edge is not None

    def with_client_cert(self, accepted: HttpAccepted, headers: Headers) -> Headers:
        """Return the headers with the x-forwarded-client-cert that the target gets, if any."""
        if self._edit_client_cert is None:
            return remove_header(headers)
        if not accepted.client_cert:
            accepted.client_cert = self._tls.client_cert(accepted)
        return self._edit_client_cert(headers, accepted.client_cert)

    def with_request_id(self, request: RequestHead) -> RequestHead:
        """Return the request with an x-request-id, for routes that match it. Otherwise `apply` adds it later."""
        if request.header(b"x-request-id") is not None:
            return request
        return request.with_headers((*request.headers, (b"x-request-id", self._stats.tracer.routed_request_id())))

    def apply(
        self, accepted: HttpAccepted, plan: Plan, request: RequestHead
    ) -> tuple[RequestHead, Plan, TraceContext | None]:
        """Return the request to forward, the plan with the timeouts that the headers ask for, and the span, if any."""
        headers = request.headers
        named: dict[bytes, bytes] = {}
        has_id = has_overrides = has_deadline = False
        for name, value in _INSPECTED.select(headers):
            if name == b"x-request-id":
                has_id = True
            elif name in (TIMEOUT, CONNECT_TIMEOUT):
                has_deadline = True
            else:
                named[name] = value
                has_overrides = has_overrides or name in OVERRIDE_HEADERS
        if self._edit_client_cert is not None:
            headers = self.with_client_cert(accepted, headers)
        elif named and b"x-forwarded-client-cert" in named:
            headers = remove_header(headers)
        if named and CONDITION_HEADER in named:
            headers = without_header(headers, CONDITION_HEADER)
            plan = _with_decision(plan, named[CONDITION_HEADER])
        stats = self._stats
        if not has_id:
            headers += ((b"x-request-id", stats.tracer.request_id()),)
        traced, context = stats.tracer.trace(headers, named, stats.traced_below)
        if context is not None and stats.tracer.queue is not None and is_export(request):
            context = None
        else:
            headers = traced
        if has_overrides:
            plan = plan.copy()
            head, plan.retry, timeout_s = plan.retry.with_headers(
                request.with_headers(headers), plan.request_timeout_s, honored=self._honors_envoy_headers
            )
            plan.until_head = plan.until_head and timeout_s == plan.request_timeout_s
            plan.request_timeout_s = timeout_s
            headers = head.headers
        is_call = request.http2 and is_grpc(request)
        if not is_call and has_deadline:
            is_call = deadline_s(request) > 0.0
        # A cluster peer may have sidecars of level 13, which raise their idle timeout to the value of this header.
        if self._adds_expected_timeout or plan.request_timeout_s > IDLE_TIMEOUT_S:
            expected_s = plan.request_timeout_s
            if plan.until_head and is_call:
                expected_s = 0.0  # the default timeout does not apply to these calls; see `plan_of_call`
            if plan.retry.per_try_timeout_s and not plan.retry.hedge:
                expected_s = plan.retry.try_timeout_s(expected_s) or expected_s
            if EXPECTED_TIMEOUT in named:
                headers = without_header(headers, EXPECTED_TIMEOUT)
            if expected_s:
                headers += _expected_timeout(expected_s)
        if is_call:
            plan = plan_of_call(plan, request)
        forwarded = request if headers is request.headers else request.with_headers(headers)
        if request.sent_path:
            forwarded = self._with_sent_path(forwarded)
        return forwarded, plan, context

    def _with_sent_path(self, request: RequestHead) -> RequestHead:
        """Restore the path that the client sent, unless a rule has read the normalized one. A gateway sends both."""
        if self.keeps_paths and self._is_edge:
            return request
        head = request.copy()
        head.path, head.sent_path = request.sent_path if self.keeps_paths else request.path, b""
        return head
