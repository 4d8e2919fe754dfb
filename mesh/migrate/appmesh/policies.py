"""Durations, retries, circuit breakers and health checks, with the defaults that App Mesh's API does not show."""

from typing import Final

from mesh.migrate.conversion import Field, Json, Report, Unconvertible

REQUEST_TIMEOUT_MS: Final = 15_000
PROTOCOLS: Final = ("http", "http2", "grpc", "tcp")
DEFAULT_RETRIES: Final = {"attempts": 2, "retryOn": "503,unavailable,connect-failure,refused-stream,reset"}
_UNLIMITED: Final = 2**31 - 1
_GRPC_EVENTS: Final = ("cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable")
# App Mesh defines its events by status. Envoy's conditions with similar names would also retry after a reset.
_RETRY_EVENTS: Final = {
    "httpRetryEvents": {
        "server-error": "500,501,502,503,504,505,506,507,508,510,511",
        "gateway-error": "502,503,504",
        "client-error": "409",
        "stream-error": "refused-stream",
    },
    "tcpRetryEvents": {"connection-error": "connect-failure"},
    "grpcRetryEvents": {event: event for event in _GRPC_EVENTS},
}


def milliseconds(duration: Field, default: int = 0) -> int:
    """Return the length of a `{unit, value}`."""
    if not duration:
        return default
    return duration["value"].required().integer() * (
        1000 if duration["unit"].required().choice("s", "ms") == "s" else 1
    )


def duration_text(length_ms: int) -> str:
    """Format a duration for a manifest."""
    return f"{length_ms}ms" if length_ms % 1000 else f"{length_ms // 1000}s"


def request_timeout_ms(timeout: Field, report: Report) -> int:
    """Return the `perRequest` of an HTTP or gRPC timeout, and report its `idle`."""
    if idle := timeout["idle"]:
        report.warn(
            idle,
            f"the idle timeout of {duration_text(milliseconds(idle))} is not converted, and Mesh has none by default; "
            "set `local_idle_timeout_ms` on the destination's sidecar",
        )
    return milliseconds(timeout["perRequest"], REQUEST_TIMEOUT_MS)


def retries(policy: Field) -> Json:
    """Return a route's `retryPolicy` as the `retries` of a VirtualService."""
    conditions: dict[str, None] = {}
    for name, events in _RETRY_EVENTS.items():
        for event in policy[name].items():
            conditions |= dict.fromkeys(events[event.required().choice(*events)].split(","))
    attempts = policy["maxRetries"].integer(1)
    per_try_ms = milliseconds(policy["perRetryTimeout"], policy["perRetryTimeoutMillis"].integer())
    if not attempts:
        return {"attempts": 0}
    if not conditions:
        raise Unconvertible(policy, f"one of {', '.join(_RETRY_EVENTS)} is required")
    per_try = duration_text(per_try_ms) if per_try_ms else None
    return {"attempts": attempts, "perTryTimeout": per_try, "retryOn": ",".join(conditions)}


def traffic_policy(listener: Field, protocol: str, report: Report) -> Json:
    """Return the callers' policy for a listener: round robin, and no limits or ejections but the listener's own."""
    tcp: Json = {"maxConnections": _UNLIMITED}
    pool: Json = {"tcp": tcp}
    if protocol == "tcp":
        if idle := listener["timeout"]["tcp"]["idle"]:
            tcp["idleTimeout"] = duration_text(milliseconds(idle))
    else:
        limits = listener["connectionPool"][protocol]
        tcp["maxConnections"] = limits["maxConnections"].integer(_UNLIMITED, least=1)
        pool["http"] = {
            "http1MaxPendingRequests": limits["maxPendingRequests"].integer(_UNLIMITED, least=1),
            "http2MaxRequests": limits["maxRequests"].integer(_UNLIMITED, least=1),
            "maxRetries": _UNLIMITED,
        }
        if limits:
            report.warn(limits, "these limits now apply to each calling sidecar, not to each instance of the node")
    for settings in (listener["timeout"], listener["connectionPool"]):
        for other in (settings[one] for one in PROTOCOLS if one != protocol and settings[one]):
            report.note(other, f"ignored: the listener's protocol is {protocol}")
    return {
        "loadBalancer": {"simple": "ROUND_ROBIN", "localityLbSetting": {"enabled": False}},
        "connectionPool": pool,
        "outlierDetection": _outlier_detection(listener["outlierDetection"], report),
    }


def _outlier_detection(given: Field, report: Report) -> Json:
    if not given:
        return {"consecutive5xxErrors": 0}
    percent = given["maxEjectionPercent"].required().integer(most=100)
    if percent < 100:
        report.warn(
            given["maxEjectionPercent"],
            "App Mesh always ejects one instance, but Mesh ejects none if this share is less than one instance",
        )
    return {
        "consecutive5xxErrors": given["maxServerErrors"].required().integer(least=1),
        "interval": duration_text(milliseconds(given["interval"].required())),
        "baseEjectionTime": duration_text(milliseconds(given["baseEjectionDuration"].required())),
        "maxEjectionPercent": max(percent, 1),  # 0 would select Istio's default
    }


def report_health_check(check: Field, port: int, report: Report) -> None:
    """Report a health check, with the equivalent check for the service's registration."""
    protocol = check["protocol"].required().choice(*PROTOCOLS)
    address, path = f"localhost:{check['port'].integer(port)}", check["path"].text("/")
    target = {"http": f'http = "http://{address}{path}"', "http2": f'h2ping = "{address}", h2ping_use_tls = false'}
    settings = (
        target.get(protocol, f'{protocol} = "{address}"'),
        f'interval = "{duration_text(check["intervalMillis"].required().integer())}"',
        f'timeout = "{duration_text(check["timeoutMillis"].required().integer())}"',
        f"success_before_passing = {check['healthyThreshold'].required().integer()}",
        f"failures_before_critical = {check['unhealthyThreshold'].required().integer()}",
    )
    if not report.unread(check):
        advice = f"use a readiness probe, or add `check {{ {', '.join(settings)} }}` to the registration"
        report.warn(check, f"callers do not run health checks; {advice}")
