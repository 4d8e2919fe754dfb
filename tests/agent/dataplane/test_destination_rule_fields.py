"""Each supported field of a DestinationRule changes what happens to real requests."""

import contextlib
import socket
from collections import Counter
from pathlib import Path

import pytest
import trio

from tests.support.gateways.gateway_api import read
from tests.support.resources.field_table import Row, failures, manifest, uncovered
from tests.support.sidecars.manifest_mesh import manifest_mesh

pytestmark = pytest.mark.slow

KIND = "DestinationRule"
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
ROUND_ROBIN = {"loadBalancer": {"simple": "ROUND_ROBIN"}}
RANDOM = {"loadBalancer": {"simple": "RANDOM"}}
ANYWHERE = {"loadBalancer": {"simple": "ROUND_ROBIN", "localityLbSetting": {"enabled": False}}}
TO_SUBSET = manifest(
    "VirtualService", {"hosts": ["api"], "http": [{"route": [{"destination": {"host": "api", "subset": "new"}}]}]}
)


def row(fields, policy, probe, expected, *, host="api", beside=()):
    """Return a row for a traffic policy. `fields` is a path whose last part may list several names."""
    parent, _dot, names = f"trafficPolicy.{fields}".rpartition(".")
    paths = " ".join(f"{parent}.{name}" for name in names.split())
    return Row(paths, {"host": host, "trafficPolicy": policy}, probe, expected, beside)


async def apps(mesh, count=12, path="/", headers=None):
    return [(await mesh.request(path, headers)).app for _ in range(count)]


async def used(mesh):
    return set(await apps(mesh, 6))


def distribute(source, shares, **settings):
    locality = {"distribute": [{"from": source, "to": shares}], **settings}
    return {"loadBalancer": {"simple": "ROUND_ROBIN", "localityLbSetting": locality}}


async def is_mostly_local(mesh):
    return 36 < (await apps(mesh, 60)).count("api-v2") < 60


async def takes_turns(mesh):
    order = await apps(mesh)
    return len(set(order)) == 3 and order[:-3] == order[3:]


async def is_random(mesh):
    """The default takes turns among idle instances, so round robin would not show that the algorithm applies."""
    order = await apps(mesh, 48)
    return len(set(order)) == 3 and order[:-3] != order[3:]


def sticky(path="/", headers=None):
    async def probe(mesh):
        return len(set(await apps(mesh, 12, path, headers))) == 1

    return probe


def hashed(**settings):
    return {"loadBalancer": {"consistentHash": settings}}


async def cookie(mesh):
    return set((await mesh.request()).headers.get("set-cookie", "").split("; ")[1:])


async def by_key(mesh):
    found = [(await mesh.request("/", {"x-user": str(number)})).app for number in range(24)]
    await mesh.apply(HTTP)  # callers would keep using this table while they build the next one
    await mesh.request()
    return found


async def moves_keys(mesh):
    """Return whether keys map to other instances than with the default ring."""
    before = await by_key(mesh)
    await mesh.apply(HTTP, manifest(KIND, {"host": "api", "trafficPolicy": hashed(httpHeaderName="x-user")}))
    return before != await by_key(mesh)


async def instances_by_key(mesh):
    return len(set(await by_key(mesh)))


async def warms_up(mesh):
    """Return whether an instance that has just started gets much less than its third."""
    await trio.sleep(101)
    await mesh.restart("api-v3")
    return (await apps(mesh, 18)).count("api-v3") < 4


def warmup(**settings):
    return {"loadBalancer": {"simple": "ROUND_ROBIN", "warmup": {"duration": "100s", **settings}}}


def pool(**settings):
    return {"connectionPool": settings}


async def concurrently(mesh, count, headers):
    responses = []

    async def send():
        responses.append(await mesh.request("/", headers, to="one"))

    await mesh.restart("one")
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(send)
            await trio.sleep(0.1)
    return responses


async def overlapping(mesh):
    """Send three requests of 1 s. Return how many were rejected, and how many had to wait."""
    responses = await concurrently(mesh, 3, {"x-delay": "1"})
    return sum(one.status == 503 for one in responses), sum(one.elapsed_s > 1.5 for one in responses)


def connections(mesh):
    """Return the keepalive settings of each open connection to the sidecar of `one`, by local port."""
    found = {}
    for path in filter(Path.is_socket, [*Path("/proc/self/fd").iterdir()]):
        with contextlib.suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as sock:
            if sock.getpeername() == (mesh.address, mesh.sidecar_ports["one"]):
                options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
                found[sock.getsockname()[1]] = tuple(sock.getsockopt(socket.IPPROTO_TCP, one) for one in options)
    return found


async def keepalive(mesh):
    await concurrently(mesh, 1, {})
    return [*connections(mesh).values()]


def upgrade(policy):
    return pool(http={"h2UpgradePolicy": policy})


async def overlapping_connections(mesh):
    """Return how many connections three overlapping requests need. By default, only the later ones share one."""
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(concurrently, mesh, 1, {"x-delay": "1"})
            await trio.sleep(0.2)
    return len(connections(mesh))


def stays_open(requests, pause_s):
    """Return a probe for whether the first connection is still open after some requests, each followed by a pause."""

    async def probe(mesh):
        await concurrently(mesh, 1, {})
        first = connections(mesh).keys()
        for _ in range(requests):
            await mesh.request(to="one")
            await trio.sleep(pause_s)
        return bool(first & connections(mesh).keys())

    return probe


def failed(status=500, *, pause_s=0.0, count=21):
    """Return a probe for how many requests fail while one of three instances responds with `status`."""

    async def probe(mesh):
        await mesh.restart("api-v1")
        mesh.apps["api-v1"].status = status
        statuses = Counter()
        for _ in range(count):
            statuses[(await mesh.request()).status] += 1
            await trio.sleep(pause_s)
        mesh.apps["api-v1"].status = 200
        await mesh.restart("api-v1")
        return statuses[status]

    return probe


def outlier(**settings):
    return {**ANYWHERE, "outlierDetection": {"maxEjectionPercent": 50, **settings}}


def returns_within(seconds):
    """Return a probe for whether an ejected instance gets requests again within some time."""

    async def probe(mesh):
        await mesh.restart("api-v1")
        mesh.apps["api-v1"].status = 500
        await apps(mesh, 3)
        mesh.apps["api-v1"].status = 200
        await trio.sleep(seconds)
        found = "api-v1" in await apps(mesh, 3)
        await mesh.restart("api-v1")
        return found

    return probe


async def timed_out(mesh):
    """Return how many requests waited for the instance of `mixed` that never completes a handshake."""
    await mesh.restart("silent")
    return sum([(await mesh.request(to="mixed", caller="patient")).elapsed_s > 0.9 for _ in range(12)])


async def longest_wait_s(mesh):
    await mesh.restart("silent")
    return round(max([(await mesh.request(to="mixed", caller="patient")).elapsed_s for _ in range(2)]))


def attempts(headers, count=1):
    async def probe(mesh):
        responses = await concurrently(mesh, count, headers)
        return len(responses[-1].received) if count == 1 else sum(one.elapsed_s > 1.5 for one in responses)

    return probe


async def backs_off(mesh):
    return (await mesh.request("/", {"x-status": "500"}, to="one")).elapsed_s > 1


async def retries_same_instance(mesh):
    responses = [await mesh.request("/", {"x-status": "500"}) for _ in range(24)]
    retried = [response.received for response in responses if len(response.received) > 1]  # until they are throttled
    return any(first.app == second.app for first, second, *_ in retried)


async def fails_repeatedly(mesh):
    return await failed(count=9)(mesh) > 1


SLOW_FAILURE = {"x-status": "500", "x-delay": "1"}
RETRY = {"retries": {"attempts": 1, "retryOn": "5xx"}}
QUICK_CONNECT = pool(tcp={"connectTimeout": "1s"})
SPLIT = {"splitExternalLocalOriginErrors": True}
ROWS = [
    Row(
        "host subsets.name subsets.labels.*",
        {"host": "api", "subsets": [{"name": "new", "labels": {"version": "v2"}}]},
        used,
        {"api-v2"},
        (TO_SUBSET,),
    ),
    Row(
        "exportTo",
        {"host": "api", "exportTo": ["reports"], "subsets": [{"name": "new", "labels": {"version": "v2"}}]},
        used,
        {""},  # the subset is hidden from the caller, so no instance responds
        (TO_SUBSET,),
    ),
    Row(
        "subsets.trafficPolicy.loadBalancer.simple",
        {
            "host": "api",
            "trafficPolicy": hashed(useSourceIp=True),
            "subsets": [{"name": "new", "trafficPolicy": RANDOM}],
        },
        is_random,
        True,
        (TO_SUBSET,),
    ),
    row("loadBalancer.simple", RANDOM, is_random, True),
    row(
        "loadBalancer.consistentHash.httpHeaderName",
        hashed(httpHeaderName="X-User"),
        sticky(headers={"x-user": "a"}),
        True,
    ),
    row(
        "loadBalancer.consistentHash.httpQueryParameterName", hashed(httpQueryParameterName="u"), sticky("/?u=a"), True
    ),
    row("loadBalancer.consistentHash.useSourceIp", hashed(useSourceIp=True), sticky(), True),
    row(
        "loadBalancer.consistentHash.httpCookie.name",
        hashed(httpCookie={"name": "u"}),
        sticky(headers={"cookie": "u=a"}),
        True,
    ),
    row(
        "loadBalancer.consistentHash.httpCookie.path ttl",
        hashed(httpCookie={"name": "u", "path": "/a", "ttl": "60s"}),
        cookie,
        {"Max-Age=60", "Path=/a", "HttpOnly"},
    ),
    row(
        "loadBalancer.consistentHash.minimumRingSize",
        hashed(httpHeaderName="x-user", minimumRingSize=1),
        moves_keys,
        True,
    ),
    row(
        "loadBalancer.consistentHash.ringHash.minimumRingSize",
        hashed(httpHeaderName="x-user", ringHash={"minimumRingSize": 1}),
        moves_keys,
        True,
    ),
    row(
        "loadBalancer.consistentHash.maglev.tableSize",
        hashed(httpHeaderName="x-user", maglev={"tableSize": 2}),
        instances_by_key,
        2,
    ),
    row(
        "loadBalancer.localityLbSetting.enabled",
        {"loadBalancer": {"localityLbSetting": {"enabled": True}}},
        used,
        {"api-v2"},
    ),
    row(
        "loadBalancer.localityLbSetting.distribute.from",
        distribute("north/a/*", {"north/b/*": 100}),
        used,
        {"api-v1", "api-v3"},
    ),
    row(
        "loadBalancer.localityLbSetting.distribute.to.*",
        distribute("north", {"north/a": 80, "north/b": 20}),
        is_mostly_local,
        True,
    ),
    row("loadBalancer.warmup.duration", warmup(), warms_up, True),
    row("loadBalancer.warmup.minimumPercent", warmup(minimumPercent=100), warms_up, False),
    row("loadBalancer.warmup.aggression", warmup(aggression=100), warms_up, False),
    row(
        "loadBalancer.warmupDurationSecs",
        {"loadBalancer": {"simple": "ROUND_ROBIN", "warmupDurationSecs": "100s"}},
        warms_up,
        True,
    ),
    row("connectionPool.tcp.maxConnections", pool(tcp={"maxConnections": 1}), overlapping, (0, 2), host="one"),
    row(
        "connectionPool.http.http1MaxPendingRequests",
        pool(tcp={"maxConnections": 1}, http={"http1MaxPendingRequests": 1}),
        overlapping,
        (1, 1),
        host="one",
    ),
    row("connectionPool.http.http2MaxRequests", pool(http={"http2MaxRequests": 1}), overlapping, (2, 0), host="one"),
    row(
        "connectionPool.tcp.connectTimeout",
        {**ROUND_ROBIN, **QUICK_CONNECT},
        longest_wait_s,
        1,
        host="mixed",
    ),
    row(
        "connectionPool.tcp.tcpKeepalive.time interval probes",
        pool(tcp={"tcpKeepalive": {"time": "77s", "interval": "7s", "probes": 4}}),
        keepalive,
        [(77, 7, 4)],
        host="one",
    ),
    row(
        "connectionPool.tcp.maxConnectionDuration",
        pool(tcp={"maxConnectionDuration": "5s"}),
        stays_open(3, 4),
        False,
        host="one",
    ),
    row("connectionPool.tcp.idleTimeout", pool(tcp={"idleTimeout": "5s"}), stays_open(1, 9), False, host="one"),
    row("connectionPool.http.idleTimeout", pool(http={"idleTimeout": "5s"}), stays_open(1, 9), False, host="one"),
    row(
        "connectionPool.http.maxRequestsPerConnection",
        pool(http={"maxRequestsPerConnection": 2}),
        stays_open(2, 0),
        False,
        host="one",
    ),
    row("connectionPool.http.h2UpgradePolicy", upgrade("DO_NOT_UPGRADE"), overlapping_connections, 3, host="one"),
    row("connectionPool.http.h2UpgradePolicy", upgrade("UPGRADE"), overlapping_connections, 1, host="one"),
    row(
        "connectionPool.http.maxRetries",
        {**RETRY, **pool(http={"maxRetries": 1})},
        attempts(SLOW_FAILURE, 3),
        1,
        host="one",
    ),
    row(
        "retryBudget.minRetryConcurrency",
        {**RETRY, "retryBudget": {"minRetryConcurrency": 1}},
        attempts(SLOW_FAILURE, 3),
        1,
        host="one",
    ),
    row("retryBudget.percent", {**RETRY, "retryBudget": {"percent": 100}}, attempts(SLOW_FAILURE, 5), 5, host="one"),
    row(
        "retries.attempts retryOn",
        {"retries": {"attempts": 3, "retryOn": "5xx"}},
        attempts({"x-status": "500"}),
        4,
        host="one",
    ),
    row(
        "retries.perTryTimeout",
        {"retries": {**RETRY["retries"], "perTryTimeout": "1s"}},
        attempts({"x-delay": "2"}),
        2,
        host="one",
    ),
    row(
        "retries.backoff",
        {"retries": {**RETRY["retries"], "attempts": 3, "backoff": "10s"}},
        backs_off,
        True,
        host="one",
    ),
    row(
        "retries.retryIgnorePreviousHosts",
        {"loadBalancer": {"simple": "RANDOM"}, "retries": {**RETRY["retries"], "retryIgnorePreviousHosts": False}},
        retries_same_instance,
        True,
    ),
    row("outlierDetection.consecutive5xxErrors", outlier(consecutive5xxErrors=2), failed(count=9), 2),
    row(
        "outlierDetection.maxEjectionPercent",
        outlier(consecutive5xxErrors=2, maxEjectionPercent=10),
        failed(count=9),
        3,
    ),
    row("outlierDetection.consecutiveGatewayErrors", outlier(consecutiveGatewayErrors=1), failed(502, count=6), 1),
    row(
        "outlierDetection.outlierDetectionHttpErrorCodes",
        outlier(consecutive5xxErrors=1, outlierDetectionHttpErrorCodes=[429]),
        failed(429, count=6),
        1,
    ),
    row(
        "outlierDetection.minHealthPercent",
        outlier(consecutive5xxErrors=1, minHealthPercent=99),
        fails_repeatedly,
        True,
    ),
    row(
        "outlierDetection.baseEjectionTime interval",
        outlier(consecutive5xxErrors=1, baseEjectionTime="1s", interval="1s"),
        returns_within(2.5),
        True,
    ),
    row(
        "outlierDetection.splitExternalLocalOriginErrors",
        {**outlier(consecutive5xxErrors=1, **SPLIT), **QUICK_CONNECT},
        timed_out,
        5,
        host="mixed",
    ),
    row(
        "outlierDetection.consecutiveLocalOriginFailures",
        {**outlier(consecutiveLocalOriginFailures=2, **SPLIT), **QUICK_CONNECT},
        timed_out,
        2,
        host="mixed",
    ),
]
# Fields whose effect needs a peer that stops responding. The tests check the translation, and then the pings.
PINGS = (
    "tests/agent/host/sidecars/test_connection_settings.py::test_a_destination_rule_sets_tcp_and_http_timeouts_separately",
    "tests/agent/dataplane/test_dead_peers.py::test_http2_pings_detect_a_peer_that_does_not_respond",
)
ELSEWHERE = {f"trafficPolicy.connectionPool.http.http2KeepAlive.{name}": PINGS for name in ("interval", "timeout")}
EXTERNAL = "tests/agent/host/sidecars/test_external_hosts.py::test_"
ELSEWHERE |= {
    field: (EXTERNAL + test,)
    for test, fields in {
        "tls_origination_verifies_the_host_against_the_systems_cas_by_default": ("mode", "insecureSkipVerify"),
        "the_rules_names_replace_those_of_the_entry": ("sni", "subjectAltNames"),
        "files_provide_the_certificates": ("caCertificates", "clientCertificate", "privateKey"),
        "a_secret_without_a_ca_needs_its_companion_and_never_trusts_the_system": ("credentialName",),
    }.items()
    for field in (f"trafficPolicy.tls.{name}" for name in fields)
}
ELSEWHERE["workloadSelector.matchLabels.*"] = (f"{EXTERNAL}the_precedence_among_destination_rules",)
REGIONS = ("tests/agent/dataplane/test_remote_failover.py::test_locality_failover_prefers_the_named_region",)
ELSEWHERE |= {f"trafficPolicy.loadBalancer.localityLbSetting.failover.{name}": REGIONS for name in ("from", "to")}
# `mesh apply` prints a note for these.
WITHOUT_EFFECT = {"trafficPolicy.retries.retryRemoteLocalities", "trafficPolicy.outlierDetection.consecutiveErrors"}


@contextlib.asynccontextmanager
async def shop():
    async with manifest_mesh("north/a") as mesh:
        for version, zone in (("v1", "b"), ("v2", "a"), ("v3", "b")):
            await mesh.add("api", f"api-{version}", zone=zone, version=version)
        await mesh.add("one", proxy_config={"in_process_calls": False})  # its rows inspect the sockets
        await mesh.add("mixed")
        with await mesh.add_silent("mixed", "silent"):
            await mesh.add("web", calls=("api", "one"))
            # With the default ejection, a call would leave an overdue connection before its timeout, under any rule.
            await mesh.add("patient", calls=("mixed",), proxy_config={"avoid_unhealthy_instances": False})
            yield mesh


async def test_each_field_takes_effect(autojump_clock):
    async with shop() as mesh:
        found = await failures(mesh, KIND, ROWS, (HTTP,))
    assert not found, "\n".join(found)


def test_each_field_has_a_test():
    # The policies of subsets and of ports (test_service_ports.py) are translated by the same function as the service's.
    missing = {
        field
        for field in uncovered(KIND, ROWS)
        if not field.startswith(("subsets.trafficPolicy.", "trafficPolicy.portLevelSettings."))
    }
    assert missing == {*ELSEWHERE, *WITHOUT_EFFECT}
    for test in (test for tests in ELSEWHERE.values() for test in tests):
        file, _, name = test.partition("::")
        assert f"def {name}(" in (Path(__file__).parents[3] / file).read_text()


async def test_defaults_and_zeros_mean_what_they_mean_in_istio(autojump_clock):
    cases = [
        ({"outlierDetection": {}}, used, {"api-v2"}),  # the caller's zone
        ({**ROUND_ROBIN, "outlierDetection": {}}, used, {"api-v2"}),
        (outlier(), takes_turns, True),
        (distribute("*", {"north/a/*": 10, "south/*": 90}), used, {"api-v2"}),
        (distribute("*", {"south/*": 100}), used, {""}),
        (distribute("*", {"south/*": 100}, enabled=False), takes_turns, True),
        ({**distribute("nor/*", {"south/*": 100}), "outlierDetection": {}}, takes_turns, True),
        (outlier(consecutive5xxErrors=0), failed(), 7),
        (outlier(consecutiveErrors=1), failed(), 5),
        (outlier(consecutiveErrors=1), failed(502), 5),
    ]
    async with shop() as mesh:
        for policy, probe, expected in cases:
            await mesh.apply(HTTP, manifest(KIND, {"host": "api", "trafficPolicy": policy}))
            assert await probe(mesh) == expected, policy
        unlimited = {
            **RETRY,
            **pool(http={"maxRetries": 0}),
        }
        await mesh.apply(HTTP, manifest(KIND, {"host": "one", "trafficPolicy": unlimited}))
        assert await attempts(SLOW_FAILURE, 5)(mesh) == 5


async def test_outlier_detection_keeps_the_session_affinity_of_a_service_resolver(autojump_clock):
    balancer = {"Policy": "ring_hash", "HashPolicies": [{"Field": "header", "FieldValue": "x-user"}]}
    resolver = {"Kind": "service-resolver", "Name": "api", "LoadBalancer": balancer}
    async with manifest_mesh() as mesh:
        for version in ("v1", "v2", "v3"):
            await mesh.add("api", f"api-{version}")
        await mesh.add("web", calls=("api",))
        await mesh.apply(HTTP, resolver, manifest(KIND, {"host": "api", "trafficPolicy": {"outlierDetection": {}}}))
        assert await sticky(headers={"x-user": "a"})(mesh)


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        (distribute("*", {"a/*": 50}), "add up to 50"),
        (distribute("*", {"a/*": 50, "a-b/*": 25, "a/b/*": 25}), "'a' and 'a/b' overlap"),
        (distribute("a/b/c", {"a": 100}), "subzones are not supported"),
        (distribute("*/b", {"a": 100}), "must be *, REGION/*"),
        (distribute("*", {"a": 100}, failover=[{"from": "a", "to": "b"}]), "not both"),
    ],
)
def test_an_invalid_distribution_is_rejected(policy, error):
    (fault,) = read(manifest(KIND, {"host": "api", "trafficPolicy": policy})).faults
    assert error in str(fault)
