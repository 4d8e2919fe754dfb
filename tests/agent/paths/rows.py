"""The rules: for each, what a user writes for the service `api`, and a probe that sees its effect in the traffic."""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from tests.agent.paths.columns import METHOD, Column, Gateway, Ingress, Manifest
from tests.agent.paths.peers import GRPC, Result
from tests.support.credentials import issuers
from tests.support.resources.field_table import manifest

_GRPC_CODES = {200: 0, 401: 16, 403: 7}
_OF_API = {"matchLabels": {"app": "api"}}
_TRACE_ID = "5a" * 16


@dataclass(frozen=True)
class Row:
    """A rule. `routes` are the rules of a VirtualService, and `annotated` is the same in an Ingress, if it can be."""

    title: str
    kind: str  # as `mesh explain` reports it; empty for a rule that must take effect on every path
    probe: Callable[[Column], Awaitable[bool]]
    manifests: Callable[[Column], list[Manifest]] = lambda _column: []
    routes: Callable[[Column], list[Manifest]] | None = None
    annotated: Callable[[Ingress], list[Manifest]] | None = None

    def for_service(self, column: Column) -> list[Manifest]:
        """Return the rule as it is written for the service."""
        if self.routes is None:
            return self.manifests(column)
        spec = {"hosts": [column.hosts[0]], "http": self.routes(column)}
        return [*self.manifests(column), _resource(column, "VirtualService", spec)]

    def for_gateway(self, column: Gateway) -> list[Manifest]:
        """Return the rule as it is written in the gateway's own route, or nothing if that has no such setting."""
        if isinstance(column, Ingress):
            return self.annotated(column) if self.annotated else []
        return [*self.manifests(column), column.own_routes(*self.routes(column))] if self.routes else []


def _resource(column: Column, kind: str, spec: Manifest) -> Manifest:
    return manifest(kind, spec, namespace=column.namespace)


def _to(column: Column, subset: str | None = None, **settings: object) -> Manifest:
    return {"route": [{"destination": {"host": column.hosts[0], "subset": subset}}], **settings}


def _policy(**policy: object) -> Callable[[Column], list[Manifest]]:
    return lambda column: [_resource(column, "DestinationRule", {"host": column.hosts[0], "trafficPolicy": policy})]


def _has(column: Column, result: Result, status: int) -> bool:
    return result.status == (_GRPC_CODES[status] if column.protocol == GRPC else status)


async def _calls(column: Column, count: int, **headers: str) -> list[Result]:
    return [await column.call(**headers) for _ in range(count)]


async def _instances(column: Column, count: int, **headers: str) -> set[str]:
    return {result.instance for result in await _calls(column, count, **headers)}


async def _failures(column: Column, count: int) -> int:
    """Return how many calls fail while the first instance is broken."""
    column.applications["api-1"].is_broken = True
    return sum(not _has(column, result, 200) for result in await _calls(column, count))


def _subsets(column: Column) -> list[Manifest]:
    subsets = [{"name": version, "labels": {"version": version}} for version in ("v1", "v2")]
    return [_resource(column, "DestinationRule", {"host": column.hosts[0], "subsets": subsets})]


def _header_routes(column: Column) -> list[Manifest]:
    return [_to(column, "v2", match=[{"headers": {"x-canary": {"exact": "always"}}}]), _to(column, "v1")]


async def _routes_by_header(column: Column) -> bool:
    marked, others = await _instances(column, 8, x_canary="always"), await _instances(column, 12)
    return marked <= {"api-3", "api-4", "next-1"} and "api-1" in others and marked.isdisjoint(others)


def _split_routes(column: Column) -> list[Manifest]:
    return [{"route": [{"destination": {"host": host}, "weight": 50} for host in column.hosts]}]


async def _splits(column: Column) -> bool:
    return {instance.partition("-")[0] for instance in await _instances(column, 16)} == {"api", "next"}


async def _retries(column: Column) -> bool:
    return await _failures(column, 16) == 0 and bool(column.applications["api-1"].bodies)


async def _times_out(column: Column) -> bool:
    result = await column.call(x_delay="30")
    return not result.instance and 1 < result.elapsed_s < 10


async def _aborts(column: Column) -> bool:
    result = await column.call()
    return not result.instance and _has(column, result, 401)


async def _ejects_by_default(column: Column) -> bool:
    return await _failures(column, 40) > 0 and await _failures(column, 12) == 0


async def _ejects_at_first_failure(column: Column) -> bool:
    return await _failures(column, 24) == 1


async def _limits_concurrency(column: Column) -> bool:
    """Return whether some of many slow calls are rejected immediately, and the others succeed."""
    results = []

    async def call() -> None:
        results.append(await column.call(x_delay="1"))

    async with trio.open_nursery() as nursery:
        for _ in range(7):
            nursery.start_soon(call)
            await trio.sleep(0.01)
    rejected = [result for result in results if not result.instance and result.elapsed_s < 1]
    return len(rejected) >= 3 and any(_has(column, result, 200) for result in results)


async def _hashes(column: Column) -> bool:
    by_user = [await _instances(column, 2, x_user=f"user-{number}") for number in range(14)]
    return all(len(instances) == 1 for instances in by_user) and len(set().union(*by_user)) > 1


def _request_limit(column: Column) -> list[Manifest]:
    pool = {"http": {"http2MaxRequests": 1}}
    return [
        _resource(column, "Sidecar", {"workloadSelector": {"labels": {"app": "api"}}, "inboundConnectionPool": pool})
    ]


def _rate_limit(column: Column) -> list[Manifest]:
    limit = {"RequestsPerSecond": 1, "RequestsMaxBurst": 2}
    return [{"Kind": "service-defaults", "Name": column.api, "RateLimits": {"InstanceLevel": limit}}]


async def _limits_rate(column: Column) -> bool:
    """Return whether some of many quick calls succeed, and some reach no instance."""
    await trio.sleep(2)
    results = [await column.call() for _ in range(16)]
    return any(_has(column, result, 200) for result in results) and not all(result.instance for result in results)


def _intention(column: Column, **source: object) -> list[Manifest]:
    return [{"Kind": "service-intentions", "Name": column.api, "Sources": [{"Name": column.caller, **source}]}]


async def _denies(column: Column) -> bool:
    return _has(column, await column.call(), 403)


def _denied_method(column: Column) -> list[Manifest]:
    permissions = [
        {"Action": action, "HTTP": {"PathPrefix": path}} for action, path in (("deny", METHOD), ("allow", "/"))
    ]
    return _intention(column, Permissions=permissions)


async def _denies_one_method(column: Column) -> bool:
    return await _denies(column) and _has(column, await column.call("/shop.Catalog/List"), 200)


def _authentication(column: Column) -> list[Manifest]:
    rules = [{"issuer": issuers.ISSUER, "jwks": issuers.jwks()}]
    return [_resource(column, "RequestAuthentication", {"selector": _OF_API, "jwtRules": rules})]


async def _validates_jwts(column: Column) -> bool:
    valid, expired = (issuers.token(at_s=int(time.time()) + shift_s).decode() for shift_s in (86400, -86400))
    accepted, rejected = [await column.call(authorization=f"Bearer {token}") for token in (valid, expired)]
    return _has(column, accepted, 200) and _has(column, rejected, 401)


async def _counts_requests(column: Column) -> bool:
    """Return whether `mesh top` has the requests, with their failures."""
    for application in column.applications.values():
        application.is_broken = True
    await column.call()
    rows = [row for host in column.hosts_in_use for row in host.tables.counted()]
    return any(row.source == column.caller and row.protocol != "tcp" and row.counts.failed == 1 for row in rows)


def _tracing(column: Column) -> list[Manifest]:
    collector = {"service": column.collector.address, "port": column.collector.port, "http": {}}
    providers = [{"name": "spans", "opentelemetry": collector}]
    return [{"extensionProviders": providers, "defaultProviders": {"tracing": ["spans"]}}]


async def _flush(column: Column) -> None:
    for _ in range(3):
        await trio.sleep(2)
        for host in column.hosts_in_use:
            host.tables.flush_logs()


async def _exports_span(column: Column) -> bool:
    await column.call(traceparent=f"00-{_TRACE_ID}-{'2' * 16}-01")
    await _flush(column)
    return any(bytes.fromhex(_TRACE_ID) in body for body in column.collector.bodies)


def _access_log(column: Column) -> list[Manifest]:
    logs = {"Enabled": True, "Type": "file", "Path": str(column.folder / "access.log")}
    return [{"Kind": "proxy-defaults", "Name": "global", "AccessLogs": logs}]


async def _logs_request(column: Column) -> bool:
    path, log = "/shop.Catalog/Logged", column.folder / "access.log"
    await column.call(path)
    await _flush(column)
    return log.exists() and path in log.read_text()


ROWS = (
    Row(
        "Header route",
        "routes",
        _routes_by_header,
        _subsets,
        _header_routes,
        lambda column: [column.ingress("next", canary="true", canary_by_header="x-canary")],
    ),
    Row(
        "Split",
        "splits",
        _splits,
        routes=_split_routes,
        annotated=lambda column: [column.ingress("next", canary="true", canary_weight="50")],
    ),
    Row(
        "Retries",
        "retries",
        _retries,
        routes=lambda column: [_to(column, retries={"attempts": 2, "retryOn": "5xx,unavailable"})],
        annotated=lambda column: [column.ingress("api", proxy_next_upstream="http_503")] * (column.protocol != GRPC),
    ),
    Row(
        "Timeout",
        "timeouts",
        _times_out,
        routes=lambda column: [_to(column, timeout="2s")],
        annotated=lambda column: [column.ingress("api", proxy_read_timeout="2")],
    ),
    Row(
        "Fault",
        "faults",
        _aborts,
        routes=lambda column: [_to(column, fault={"abort": {"httpStatus": 401, "percentage": {"value": 100}}})],
    ),
    Row("Default ejection", "default ejection", _ejects_by_default),
    Row(
        "Configured ejection",
        "outlier detection",
        _ejects_at_first_failure,
        _policy(outlierDetection={"consecutive5xxErrors": 1}),
    ),
    Row(
        "Circuit breaker",
        "circuit breaker",
        _limits_concurrency,
        _policy(connectionPool={"http": {"http2MaxRequests": 1}}),
    ),
    Row("Hash", "consistent hash", _hashes, _policy(loadBalancer={"consistentHash": {"httpHeaderName": "x-user"}})),
    Row("Request limit", "request limit", _limits_concurrency, _request_limit),
    Row("Rate limit", "rate limit", _limits_rate, _rate_limit),
    Row("Deny by intention", "", _denies, lambda column: _intention(column, Action="deny")),
    Row("Deny by request", "", _denies_one_method, _denied_method),
    Row("JWT", "JWT validation", _validates_jwts, _authentication),
    Row("Metrics", "request metrics", _counts_requests),
    Row("Span", "", _exports_span, _tracing),
    Row("Access log", "", _logs_request, _access_log),
)
