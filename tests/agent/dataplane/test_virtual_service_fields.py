"""Every supported field of a VirtualService, with real requests through two sidecars."""

import base64
import re
import socket

import pytest

from tests.support.resources.field_table import Row, failures, manifest, uncovered
from tests.support.resources.route_probes import (
    ADMIN_PORT,
    HTTP_EVERYWHERE,
    ORIGIN,
    PREFLIGHT,
    connections,
    header_values,
    outcomes,
    paths,
    preflight,
    receivers,
    response,
    routed_mesh,
    share,
    timing,
    upstream,
)

pytestmark = pytest.mark.slow

API, COPY = {"destination": {"host": "api"}}, {"host": "copy"}
SHOP_V2 = {"host": "shop", "subset": "v2"}
ADMIN = {"host": "store", "port": {"number": ADMIN_PORT}}
TEAPOT = {"directResponse": {"status": 418}}
ALWAYS = {"value": 100}
EDITS = {"set": {"x-set": "new"}, "add": {"x-own": "new"}, "remove": ["x-gone"]}
SENT = {"x-set": "old", "x-own": "old", "x-gone": "old"}
RESPONSE_EDITS = {"set": {"x-set": "new"}, "add": {"x-own": "new"}, "remove": ["x-app"]}
ALLOWED = {"allowOrigins": [{"exact": ORIGIN["origin"]}]}
ON_503 = {"attempts": 2, "retryOn": "503"}
WITHOUT_ROW = {"http.retries.retryRemoteLocalities"}  # `mesh apply` notes that it has no effect


def spec(*rules, **fields):
    return {"hosts": ["api"], "http": list(rules), **fields}


def forward(**fields):
    return spec({"route": [API], **fields})


async def grpc_and_http_status(mesh):
    call = await mesh.request(method="POST", headers={"content-type": "application/grpc"})
    return call.headers.get("grpc-status"), (await mesh.request()).status


def matching(**match):
    """Return a spec that responds with 418 to the matching requests, and forwards the others."""
    return spec({"match": [match], **TEAPOT}, {"route": [API]})


def redirect(**fields):
    return spec({"match": [{"uri": {"prefix": "/old"}}], "redirect": fields})


def location(host="api:8080"):
    return response("location", path="/old/a?q=1", headers={"host": host})


def comparisons(field, wrap, probe_of, exact, prefix, regex):
    """Return the rows of a string match. Each comparison is its value, a string that matches, and one that does not."""
    return [
        Row(f"http.match.{field}.{kind}", matching(**wrap({kind: value})), probe_of(good, bad), [418, "api"])
        for kind, (value, good, bad) in {"exact": exact, "prefix": prefix, "regex": regex}.items()
    ]


def methods(*names):
    return outcomes(*({"method": name} for name in names))


async def attempts_at(mesh):
    return len({one.app for one in (await mesh.request("/", {"x-status": "503", "x-user": "a"})).received})


async def backoff_is_long(mesh):
    return (await mesh.request("/", {"x-status": "503"})).elapsed_s > 1


async def hosts_received(mesh):
    return sorted((one.app, one.headers["host"]) for one in (await mesh.request()).received)


async def start_year(mesh):
    return bool(re.fullmatch(r"year \d{4}", (await mesh.request()).received[0].headers.get("x-at", "")))


WORDS = ("ab", "ab", "abc"), ("ab", "abc", "cab"), ("a.", "ax", "axy")
MATCHES = [
    *comparisons("uri", lambda one: {"uri": one}, paths, *(tuple(f"/{word}" for word in three) for three in WORDS)),
    *comparisons("headers.*", lambda one: {"headers": {"x-a": one}}, lambda *two: header_values("x-a", *two), *WORDS),
    *comparisons(
        "withoutHeaders.*", lambda one: {"withoutHeaders": {"x-a": one}},
        lambda good, bad: header_values("x-a", bad, good), *WORDS,
    ),
    *comparisons(
        "queryParams.*", lambda one: {"queryParams": {"q": one}}, lambda *two: paths(*(f"/?q={v}" for v in two)), *WORDS
    ),
    *comparisons(
        "method", lambda one: {"method": one}, methods,
        ("PUT", "PUT", "GET"), ("P", "PUT", "GET"), ("P.T", "PUT", "GET")
    ),
    *comparisons(
        "authority", lambda one: {"authority": one}, lambda *two: header_values("host", *two),
        ("api:9000", "api:9000", "api"), ("api:", "api:1", "api"), ("api[.a-z]*:9000", "api.b:9000", "api.b"),
    ),
    *(
        Row(f"http.match.scheme.{kind}", matching(scheme={kind: value}), outcomes(), ["api"])
        for kind, value in (("exact", "https"), ("prefix", "https"), ("regex", ".*s"))
    ),
    Row("", matching(scheme={"exact": "http"}), outcomes(), [418]),
    Row("", matching(authority={"exact": "api"}), header_values("host", "api", "api:80", "API"), [418, "api", "api"]),
    Row("", matching(method={"exact": "get"}), outcomes(), ["api"]),
    Row("", matching(headers={"x-a": {}}), header_values("x-a", "1", None), [418, "api"]),
    Row("", matching(withoutHeaders={"x-a": {"regex": "*"}}), header_values("x-a", None, "1"), [418, "api"]),
    Row("", matching(withoutHeaders={"x-a": {"exact": "1"}}), header_values("x-a", None), [418]),
    Row("", matching(withoutHeaders={"x-a": {"regex": "1*"}}), header_values("x-a", None, "2"), ["api", 418]),
    Row("http.match.ignoreUriCase", matching(uri={"prefix": "/a"}, ignoreUriCase=True), paths("/Ab"), [418]),
    Row("", matching(uri={"regex": "/a"}, ignoreUriCase=True), paths("/a", "/A"), [418, "api"]),
    Row("http.match.port", matching(port=81), outcomes({"to": "api:81"}, {"to": "api:80"}), [418, "api"]),
    Row("http.match.sourceLabels.*", matching(sourceLabels={"team": "red"}), outcomes({}, {"caller": "guest"}),
        [418, "api"]),
    Row("http.match.sourceNamespace", matching(sourceNamespace="guests"), outcomes({}, {"caller": "guest"}),
        ["api", 418]),
    Row("", spec({"match": [{"gateways": ["mesh"]}], **TEAPOT}, gateways=["mesh"]), outcomes(), [418]),
    Row("gateways", spec(TEAPOT, gateways=["edge"]), outcomes(), ["api"]),
    Row("http.match.gateways", matching(gateways=["edge"]), outcomes(), ["api"]),
    Row("http.delegate.name http.delegate.namespace", spec({"delegate": {"name": "tea", "namespace": "team"}}),
        outcomes(), [418], (manifest("VirtualService", {"http": [TEAPOT]}, "tea", namespace="team"),)),
    Row("", spec({"match": [{"uri": {"exact": "/a"}}], **TEAPOT}), paths("/b"), [404]),
]  # fmt: skip

ACTIONS = [
    Row("hosts http.route.destination.host", spec({"route": [{"destination": COPY}]}), outcomes(), ["copy"]),
    Row("exportTo", spec(TEAPOT, exportTo=["."]), outcomes({}, {"caller": "guest"}), [418, "api"]),
    Row("http.name http.match.name",
        forward(name="a", match=[{"name": "b"}], headers={"request": {"set": {"x-rule": "%ROUTE_NAME%"}}}),
        upstream("x-rule"), ["a.b"]),
    Row("http.route.destination.subset", spec({"route": [{"destination": SHOP_V2}]}), receivers(3), {"shop-v2"}),
    Row("http.route.destination.port.number", spec({"route": [{"destination": ADMIN}]}), outcomes(), ["store-admin"]),
    Row("http.mirror.port.number", forward(mirror=ADMIN), receivers(), {"api", "store-admin"}),
    Row("http.mirrors.destination.port.number", forward(mirrors=[{"destination": ADMIN}]), receivers(),
        {"api", "store-admin"}),
    Row("http.route.weight", spec({"route": [API, {"destination": COPY, "weight": 1}]}), receivers(3), {"copy"}),
    Row("", spec({"route": [API | {"weight": 1}, {"destination": COPY, "weight": 1}]}), share("copy"), "some"),
    Row("http.directResponse.status http.directResponse.body.string",
        spec({"directResponse": {"status": 418, "body": {"string": "tea"}}}), response(":body"), [418, "tea"]),
    Row("http.directResponse.body.bytes",
        spec({"directResponse": {"status": 418, "body": {"bytes": base64.b64encode(b"tea").decode()}}}),
        response(":body"), [418, "tea"]),
    Row("http.redirect.uri http.redirect.redirectCode", redirect(uri="/new", redirectCode=307), location(),
        [307, "http://api:8080/new?q=1"]),
    Row("http.redirect.prefixRewrite http.redirect.authority", redirect(prefixRewrite="/new", authority="b"),
        location(), [301, "http://b/new/a?q=1"]),
    Row("http.redirect.scheme http.redirect.port", redirect(scheme="https", port=8443), location(),
        [301, "https://api:8443/old/a?q=1"]),
    Row("http.redirect.derivePort", redirect(scheme="https", derivePort="FROM_PROTOCOL_DEFAULT"), location(),
        [301, "https://api/old/a?q=1"]),
    Row("http.redirect.derivePort", redirect(authority="b", derivePort="FROM_REQUEST_PORT"), location(),
        [301, "http://b:8080/old/a?q=1"]),
    Row("", redirect(authority="b:81"), location(), [301, "http://b:81/old/a?q=1"]),
    Row("http.rewrite.uri http.rewrite.authority",
        forward(match=[{"uri": {"prefix": "/old"}}], rewrite={"uri": "/new", "authority": "b"}),
        upstream(":path", "host", path="/older?q=1"), ["/newer?q=1", "b"]),
    Row("", forward(match=[{"uri": {"prefix": ""}}], rewrite={"uri": "/v1"}), upstream(":path", path="/a"), ["/v1/a"]),
    Row("http.rewrite.uriRegexRewrite.match http.rewrite.uriRegexRewrite.rewrite",
        forward(rewrite={"uriRegexRewrite": {"match": "/(a)/(b)", "rewrite": r"/\2/\1"}}),
        upstream(":path", path="/a/b/c"), ["/b/a/c"]),
]  # fmt: skip

HEADERS = [
    *(
        Row(f"{path}.set.* {path}.add.* {path}.remove", made({direction: edits}), probe, expected)
        for owner, made in (
            ("http", lambda headers: forward(headers=headers)),
            ("http.route", lambda headers: spec({"route": [API | {"headers": headers}]})),
        )
        for direction, edits, probe, expected in (
            ("request", EDITS, upstream(*SENT, headers=SENT), ["new", "old,new", None]),
            ("response", RESPONSE_EDITS, response("x-set", "x-own", "x-app"), [200, "new", "app,new", None]),
        )
        for path in (f"{owner}.headers.{direction}",)
    ),
    # Istio applies a single destination's edits after the rule's, and those of several destinations before them.
    *(
        Row("", spec({"headers": {"request": {"set": {"x-a": "rule", "x-b": "rule"}}}, "route": [route] * count}),
            upstream("x-a", "x-b"), expected)
        for route in [API | {"weight": 1, "headers": {"request": {"set": {"x-a": "own"}, "add": {"x-b": "own"}}}}]
        for count, expected in ((1, ["own", "rule,own"]), (2, ["rule", "rule"]))
    ),
    Row("", spec({"route": [API | {"headers": {"request": {"set": {"Host": "own"}}}}]}), upstream("host"), ["own"]),
    Row("", spec({"headers": {"request": {"add": {":authority": "rule"}}},
                  "route": [API | {"headers": {"request": {"set": {"Host": "own"}}}}]}), upstream("host"), ["rule"]),
    Row("", forward(headers={"request": {"set": {"x-from": "%HOSTNAME%"}}}), upstream("x-from"),
        [socket.gethostname()]),
    Row("", forward(headers={"request": {"set": {"x-at": "%START_TIME(year %Y)%"}}}), start_year, True),
]  # fmt: skip

STICKY = {"host": "shop", "trafficPolicy": {"loadBalancer": {"consistentHash": {"httpHeaderName": "x-user"}}}}
RESILIENCE = [
    Row("http.timeout", forward(timeout="2s"), timing(delay=60), (504, 1, 2)),
    Row("", forward(), timing(delay=60), (200, 1, 60)),
    Row("http.retries.attempts http.retries.retryOn", forward(retries=ON_503), timing(status=503), (503, 3, 0)),
    Row("http.retries.perTryTimeout", forward(retries={"attempts": 1, "retryOn": "5xx", "perTryTimeout": "2s"}),
        timing(delay=60), (504, 2, 4)),
    Row("http.retries.backoff", forward(retries=ON_503 | {"backoff": "20s"}), backoff_is_long, True),
    Row("http.retries.retryIgnorePreviousHosts",
        spec({"route": [{"destination": {"host": "shop"}}], "retries": ON_503 | {"retryIgnorePreviousHosts": False}}),
        attempts_at, 1, beside=(manifest("DestinationRule", STICKY),)),
    Row("", forward(retries={"attempts": 2, "retryOn": "retriable-status-codes"}), timing(status=503), (503, 1, 0)),
    Row("http.fault.delay.fixedDelay http.fault.delay.percentage.value",
        forward(fault={"delay": {"fixedDelay": "3s", "percentage": ALWAYS}}), timing(), (200, 1, 3)),
    Row("http.fault.delay.percent", forward(fault={"delay": {"fixedDelay": "3s", "percent": 100}}), timing(),
        (200, 1, 3)),
    Row("http.fault.abort.grpcStatus", forward(fault={"abort": {"grpcStatus": "NOT_FOUND", "percentage": ALWAYS}}),
        grpc_and_http_status, ("5", 404)),
    Row("http.fault.abort.httpStatus http.fault.abort.percentage.value",
        forward(fault={"abort": {"httpStatus": 502, "percentage": ALWAYS}}), timing(), (502, 0, 0)),
    Row("", forward(fault={"abort": {"httpStatus": 502}, "delay": {"fixedDelay": "3s"}}), timing(), (200, 1, 0)),
    Row("http.mirror.host http.mirror.subset", forward(mirror=SHOP_V2), receivers(3), {"api", "shop-v2"}),
    Row("http.mirrorPercentage.value", forward(mirror=COPY, mirrorPercentage={"value": 50}), share("copy"), "some"),
    Row("http.mirrorPercent", forward(mirror=COPY, mirrorPercent=0), receivers(), {"api"}),
    Row("http.mirrors.destination.host http.mirrors.destination.subset http.mirrors.percentage.value",
        forward(mirrors=[{"destination": SHOP_V2, "percentage": ALWAYS}, {"destination": COPY, "percentage": {}}]),
        receivers(3), {"api", "shop-v2"}),
    Row("", forward(mirror=COPY), hosts_received, [("api", "api"), ("copy", "api")]),
]  # fmt: skip

OTHER_ORIGIN = PREFLIGHT | {"origin": "https://other.example"}
CORS = [
    *(
        Row(f"http.corsPolicy.{field}", forward(corsPolicy=policy),
            response("access-control-allow-origin", headers=ORIGIN), [200, ORIGIN["origin"]])
        for field, policy in (
            ("allowOrigins.exact", ALLOWED),
            ("allowOrigins.prefix", {"allowOrigins": [{"prefix": "https://sh"}]}),
            ("allowOrigins.regex", {"allowOrigins": [{"regex": ".*example"}]}),
            ("allowOrigin", {"allowOrigin": ["*"]}),
        )
    ),
    *(
        Row(f"http.corsPolicy.{field}", forward(corsPolicy=ALLOWED | {field: value}), preflight(header),
            [200, None, sent])
        for field, value, header, sent in (
            ("allowMethods", ["GET", "PUT"], "allow-methods", "GET,PUT"),
            ("allowMethods", ["*"], "allow-methods", "PUT"),
            ("allowHeaders", ["x-a"], "allow-headers", "x-a"),
            ("exposeHeaders", ["x-b"], "expose-headers", "x-b"),
            ("maxAge", "1m", "max-age", "60"),
            ("allowCredentials", True, "allow-credentials", "true"),
        )
    ),
    Row("http.corsPolicy.unmatchedPreflights", forward(corsPolicy=ALLOWED | {"unmatchedPreflights": "IGNORE"}),
        preflight("allow-origin", headers=OTHER_ORIGIN), [200, None, None]),
]  # fmt: skip

ROWS = [*MATCHES, *ACTIONS, *HEADERS, *RESILIENCE, *CORS]


def connection_rows(kind, **always):
    """Return the rows of `tcp` or `tls` rules. `always` is part of every match."""

    def rule(*route, **match):
        return {"hosts": ["api"], kind: [{"match": [always | match], "route": list(route or [{"destination": COPY}])}]}

    web, guest, other_port = (
        ("web", "api:81", "a.example"),
        ("guest", "api", "a.example"),
        ("web", "api:80", "a.example"),
    )
    return [
        Row(f"{kind}.route.destination.host {kind}.route.destination.subset", rule({"destination": SHOP_V2}),
            connections(web, web, web), ["shop-v2"] * 3),
        Row(f"{kind}.route.destination.port.number", rule({"destination": ADMIN}), connections(web), ["store-admin"]),
        Row(f"{kind}.route.weight", rule(API, {"destination": COPY, "weight": 1}), connections(web, web), ["copy"] * 2),
        Row(f"{kind}.match.gateways", rule(gateways=["edge"]), connections(web), ["api"]),
        Row(f"{kind}.match.port", rule(port=81), connections(web, other_port), ["copy", "api"]),
        Row(f"{kind}.match.sourceLabels.*", rule(sourceLabels={"team": "red"}), connections(web, guest),
            ["copy", "api"]),
        Row(f"{kind}.match.sourceNamespace", rule(sourceNamespace="guests"), connections(web, guest), ["api", "copy"]),
        *(
            Row(f"{kind}.match.{field}", rule(), connections(web, ("web", "api", "b.other")), ["copy", ""])
            for field in always
        ),
    ]  # fmt: skip


CONNECTION_ROWS = [*connection_rows("tcp"), *connection_rows("tls", sniHosts=["*.example"])]


def test_every_supported_field_has_a_test_case():
    assert uncovered("VirtualService", [*ROWS, *CONNECTION_ROWS]) == WITHOUT_ROW


async def test_every_field_takes_effect_as_in_istio(autojump_clock):
    async with routed_mesh() as mesh:
        assert await failures(mesh, "VirtualService", ROWS, [HTTP_EVERYWHERE]) == []


async def test_every_field_of_tcp_and_tls_rules_takes_effect(autojump_clock):
    async with routed_mesh() as mesh:
        assert await failures(mesh, "VirtualService", CONNECTION_ROWS) == []
