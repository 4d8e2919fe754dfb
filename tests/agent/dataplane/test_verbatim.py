"""The limits of forwarding messages as they were sent: routes, policies, gateways, and callers that leave."""

import logging
import socket
import struct

import pytest
import trio
from msgspec.structs import replace

from mesh.authz.rules import SourceRule
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.path_policy import PathPolicy
from mesh.http2.multiplexer import ClientMultiplexer, ServerMultiplexer
from mesh.model.catalog import Upstream
from mesh.model.intentions.permission import Permission
from mesh.model.patterns.match import PathMatch
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs, outbound_listener
from mesh.rules.traffic.chain import compile_chain
from mesh.rules.traffic.route import Forward, Rule, WeightedTarget
from tests.agent.dataplane.corpus_rows import HIDDEN
from tests.agent.dataplane.detecting_scene import (
    AUTO,
    HTTP_POLICIES,
    LIMITED,
    OK,
    REQUEST,
    intentions,
    rate_limits,
    scene,
)
from tests.agent.dataplane.own_sidecars import other_proxy, until_end
from tests.support.gateways.consul_gateways import Cluster
from tests.support.gateways.gateway_listeners import PORT, table, under

pytestmark = pytest.mark.slow

SWITCHING = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: %b\r\n\r\n"
FORGED = b"GET / HTTP/1.1\r\nHost: api\r\nX-Forwarded-Client-Cert: URI=spiffe://billing\r\n\r\n"
NEEDS_REQUESTS = {**HTTP_POLICIES, "rate limit": rate_limits({"RequestsPerSecond": 100})}
ROUTE = {"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"Service": "api"}}
ROUTER = {"Kind": "service-router", "Name": "api", "Routes": [ROUTE]}
BY_METHOD = intentions(Permissions=[{"Action": "deny", "HTTP": {"Methods": ["DELETE"]}}])
PATH_READERS = {
    "route": ROUTER,
    **{name: HTTP_POLICIES[name] for name in ("intention", "ALLOW", "DENY")},
    "header :path": intentions(
        Permissions=[{"Action": "deny", "HTTP": {"Header": [{"Name": ":path", "Exact": "/x"}]}}]
    ),
    "rate limit": rate_limits({"Routes": [{"PathPrefix": "/a", **LIMITED}]}),
    "setting": {"Kind": "mesh", "HTTP": {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}}},
    "declared": {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
}


def request(start=b"GET /open", *lines):
    return b"\r\n".join((start + b" HTTP/1.1", b"Host: api", *lines, b"", b""))


def upgrade(protocol, *lines):
    return request(b"GET /open", b"Connection: Upgrade", b"Upgrade: " + protocol, *lines)


async def reused(played):
    """Return a client's connection that has carried a request."""
    client = await played.client()
    await client.send_all(REQUEST)
    app, _ = await played.first_request()
    await app.send_all(OK)
    await client.receive_some()
    return client


async def tunnel(played, protocol, early=b""):
    client = await played.client()
    await client.send_all(upgrade(protocol) + early)
    app, _ = await played.first_request()
    await app.send_all(SWITCHING % protocol)
    await trio.sleep(0.01)
    return client, app


# ---- paths and methods


@pytest.mark.parametrize("reader", PATH_READERS.values(), ids=PATH_READERS)
async def test_a_path_that_is_read_is_forwarded_normalized(autojump_clock, reader):
    async with scene(reader) as played:
        await (await played.client()).send_all(request(b"GET /b/../%6fpen"))
        assert (await played.first_request())[1].startswith(b"GET /open HTTP/1.1\r\n")


@pytest.mark.parametrize("rule", [BY_METHOD, HTTP_POLICIES["JWT"]])
async def test_a_policy_that_reads_no_path_leaves_it_alone(autojump_clock, rule):
    async with scene(rule) as played:
        await (await played.client()).send_all(request(b"GET /b/../100%"))
        assert (await played.first_request())[1].startswith(b"GET /b/../100% HTTP/1.1\r\n")


@pytest.mark.parametrize(
    ("start", "status"),
    [
        *(
            (b"GET /open/../admin", 403),
            (b"GET /%61dmin", 403),
            (b"GET /open\\..\\admin", 403),
            (b"GET /../admin", 400),
        ),
        *(("GET /café".encode(), 403), (b"GET /%%361dmin", 400), (b"DELETE /open", 403), (b"delete /open", 400)),
        *((b"GET http://api/open", 403), (b"CONNECT api:80", 403), (b"CONNECT /open", 403)),
    ],
)
async def test_no_spelling_of_a_request_passes_a_policy(autojump_clock, start, status):
    conditions = ({"PathPrefix": "/admin"}, {"PathExact": "/café"}, {"Methods": ["DELETE"]})
    async with scene(intentions(Permissions=[{"Action": "deny", "HTTP": one} for one in conditions])) as played:
        client = await reused(played)
        await client.send_all(request(start))
        assert (await client.receive_some()).startswith(b"HTTP/1.1 %d" % status)


async def test_a_policy_applies_to_a_request_that_was_parsed_before_it(autojump_clock):
    async with scene() as played:
        client = await played.client()
        await client.send_all(REQUEST + request(b"GET /open/../admin"))
        app, _ = await played.first_request()
        await played.mesh.apply(AUTO, HTTP_POLICIES["intention"])
        await app.send_all(OK)
        await trio.sleep(1)
        assert b"HTTP/1.1 403" in await client.receive_some()


# ---- upgrades


@pytest.mark.parametrize("policy", NEEDS_REQUESTS.values(), ids=NEEDS_REQUESTS)
@pytest.mark.parametrize("protocol", [b"tcp", b"h2c", b"websocket, h2c"])
async def test_a_policy_keeps_a_caller_from_upgrading(autojump_clock, policy, protocol):
    async with scene(policy) as played:
        client = await played.client()
        await client.send_all(upgrade(protocol, b"HTTP2-Settings: AA"))
        app, received = await played.first_request()
        assert b"upgrade" not in received.lower()
        await app.send_all(SWITCHING % protocol)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 502")


async def test_a_websocket_cannot_become_another_protocol(autojump_clock):
    async with scene(HTTP_POLICIES["intention"]) as played:
        client = await played.client()
        await client.send_all(upgrade(b"websocket"))
        await (await played.first_request())[0].send_all(SWITCHING % b"h2c")
        assert (await client.receive_some()).startswith(b"HTTP/1.1 502")


@pytest.mark.parametrize("policy", NEEDS_REQUESTS.values(), ids=NEEDS_REQUESTS)
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_new_policy_ends_a_tunnel(autojump_clock, policy, is_open):
    async with scene() as played:
        client = await played.client()
        await client.send_all(upgrade(b"tcp"))
        app, _ = await played.first_request()
        if is_open:
            await app.send_all(SWITCHING % b"tcp")
            await client.receive_some()
            assert any(edge.open for one in played.mesh.tables.observed(60) if not one.http for edge in one.edges)
        await played.mesh.apply(AUTO, policy)
        if not is_open:
            await app.send_all(SWITCHING % b"tcp")
        assert (await until_end(app))[0] == b"<reset>"


@pytest.mark.parametrize("is_early", [False, True])
async def test_a_tunnel_cannot_forge_the_callers_identity(autojump_clock, is_early):
    async with scene() as played:
        client, app = await tunnel(played, b"tcp", FORGED * is_early)
        if not is_early:
            await client.send_all(FORGED)
        assert (await until_end(app))[0] == b"<reset>"


async def test_h2c_passes_until_it_forges_the_callers_identity(autojump_clock):
    async with scene() as played:
        client, app = await tunnel(played, b"h2c")
        frames = ClientMultiplexer()
        frames.begin(RequestHead(b"GET", b"/", None, b"api", ((b"accept", b"*/*"),)))
        await client.send_all(sent := frames.take())
        assert await app.receive_some() == sent
        frames.begin(RequestHead(b"GET", b"/", None, b"api", ((b"x-forwarded-client-cert", b"URI=a"),)))
        await client.send_all(frames.take())
        assert (await until_end(app))[0] == b"<reset>"


async def test_a_body_cannot_carry_the_first_frames_of_h2c(autojump_clock):
    async with scene() as played:
        await (await played.client()).send_all(upgrade(b"h2c", b"Content-Length: 1") + b"a")
        assert b"Upgrade" not in (await played.first_request())[1]


@pytest.mark.parametrize("is_early", [False, True])
async def test_the_body_of_an_upgrade_request_cannot_forge_the_callers_identity(autojump_clock, is_early):
    async with scene() as played:
        client, received = await played.client(), b""
        await client.send_all(upgrade(b"tcp", b"Content-Length: %d" % len(FORGED)) + FORGED * is_early)
        if not is_early:
            app, _ = await played.first_request()
            await client.send_all(FORGED)
            received = (await until_end(app))[0]
        assert b"billing" not in received
        assert not await played.app_is_called()
        assert not (await until_end(client))[0].startswith(b"HTTP/1.1 2")


async def test_a_connection_is_not_reused_after_an_upgrade_request_with_a_body(autojump_clock):
    async with scene() as played:
        await reused(played)
        client = await played.client()
        await client.send_all(upgrade(b"tcp", b"Content-Length: 2") + b"{}")
        app, received = await played.first_request()
        assert b"Upgrade: tcp" in received
        await app.send_all(OK)
        await client.receive_some()
        with trio.fail_after(0.01):
            await until_end(app)


async def test_nothing_is_read_after_a_rejected_connect(autojump_clock):
    async with scene() as played:
        client = await reused(played)
        await client.send_all(request(b"CONNECT a:80") + HIDDEN)
        await (await played.first_request())[0].send_all(b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n")
        assert (await until_end(client))[0].count(b"HTTP/1.1") == 1
        assert not await played.app_is_called()


@pytest.mark.parametrize(("protocol", "is_forwarded"), [(b"h2c", False), (b"tcp", True)])
async def test_routes_keep_requests_out_of_a_tunnel(autojump_clock, protocol, is_forwarded):
    async with scene(ROUTER) as played:
        await (await played.client()).send_all(upgrade(protocol))
        assert (b"Upgrade" in (await played.first_request())[1]) == is_forwarded


@pytest.mark.parametrize("policy", [(), (HTTP_POLICIES["intention"],), (ROUTER,)])
async def test_requests_continue_after_a_declined_upgrade_and_before_a_half_close(autojump_clock, policy):
    async with scene(*policy) as played:
        client = await played.client()
        await client.send_all(upgrade(b"h2c") + HIDDEN + upgrade(b"h2c") + REQUEST)
        await client.send_eof()
        for path in (b"/open", b"/hidden", b"/open", b"/open"):
            app, received = await played.first_request()
            assert received.split(b" ")[1] == path
            async with app:
                await app.send_all(OK)
        assert (await until_end(client))[0].count(b"HTTP/1.1 200") == 4


async def test_an_upgrade_may_be_accepted_before_the_requests_body_ends(autojump_clock):
    async with scene() as played:
        client = await played.client()
        await client.send_all(upgrade(b"tcp", b"Transfer-Encoding: chunked") + b"4\r\nab")
        app, received = await played.first_request()
        await app.send_all(SWITCHING % b"tcp")
        await client.receive_some()
        await client.send_all(b"cd\r\n0\r\n\r\n\0raw")
        await client.send_eof()
        assert (received + (await until_end(app))[0]).endswith(b"\r\n\r\n2\r\nab\r\n2\r\ncd\r\n0\r\n\r\n\0raw")


@pytest.mark.parametrize("first", [request(b"LIST /"), upgrade(b"tcp")])
@pytest.mark.parametrize(("reaches_peer", "protocol"), [(True, "tcp"), (False, "http")])
async def test_unusual_requests_are_relayed_only_to_a_peer(autojump_clock, first, reaches_peer, protocol):
    def towards(listener):
        return replace(listener, target=replace(listener.target, reaches_peer=reaches_peer))

    async with scene() as played:
        config = played.mesh.tables.config
        sidecars = (replace(sidecar, outbound=tuple(map(towards, sidecar.outbound))) for sidecar in config.sidecars)
        played.mesh.tables.apply(replace(config, sidecars=tuple(sidecars)))
        async with await played.client() as client:
            await client.send_all(first)
            async with (await played.first_request())[0] as app:
                await app.send_all(OK)
            await client.receive_some()
        assert {one[0] for one in await played.edges()} == {protocol}


@pytest.mark.parametrize(("place", "reaches_peer"), [({"Peer": "east"}, True), ({"Datacenter": "dc2"}, False)])
def test_a_failover_to_another_datacenter_reaches_no_peer(place, reaches_peer):
    config = Cluster({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Targets": [place]}}}).config
    known = UpstreamInputs(compile_chain("api", config, datacenter="dc1"))
    listener = outbound_listener(Upstream("api", local_bind_port=9191), known, CallerContext("dc1", "td", None), [])
    assert listener.target.reaches_peer == reaches_peer


# ---- callers that leave


@pytest.mark.parametrize("others", [0, 6])
async def test_an_application_that_follows_a_close_has_not_failed(autojump_clock, others):
    async with scene() as played:
        for _ in range(others + 1):  # the later ones share a connection
            client = await played.client()
            await client.send_all(REQUEST)
            app, _ = await played.first_request()
        await trio.sleep(1)
        await client.aclose()
        assert await app.receive_some() == b""
        await app.aclose()
        assert not await played.app_is_called()
        (counts,) = [one.counts for one in played.mesh.tables.counted()]
        assert (counts.requests, counts.failed) == (1, 1)
        assert not [name for name, labels, value in played.mesh.tables.samples() if value and "UC" in labels.values()]


@pytest.mark.parametrize(("delay_s", "cancelled"), [(0, 0), (1, 1)])
async def test_a_late_half_close_gets_its_response_and_counts_as_cancelled(autojump_clock, delay_s, cancelled):
    async with scene() as played:
        client = await played.client()
        await client.send_all(REQUEST)
        await trio.sleep(delay_s)
        await client.send_eof()
        app, _ = await played.first_request()
        await trio.sleep(5)
        await app.send_all(OK)
        assert (await until_end(client))[0].startswith(b"HTTP/1.1 200")
        assert [one.counts.failed for one in played.mesh.tables.counted()] == [cancelled]


@pytest.mark.parametrize("delay_s", [0, 1])
@pytest.mark.parametrize("interim", [b"", b"HTTP/1.1 103 Early Hints\r\n\r\n"], ids=["final", "interim"])
async def test_pipelined_requests_get_slow_responses_intact_after_a_half_close(autojump_clock, delay_s, interim):
    async with scene() as played:
        client = await played.client()
        await client.send_all(REQUEST * 3)
        await trio.sleep(delay_s)
        await client.send_eof()
        for _ in range(3):
            async with (await played.first_request())[0] as app:
                for response in (interim, OK):
                    await trio.sleep(0.5)
                    await app.send_all(response)
        heads = (await until_end(client))[0].split(b"\r\n\r\n")[:-1]
        assert [head[:12] for head in heads] == [response[:12] for response in (interim, OK) if response] * 3


async def test_a_reset_after_a_half_close_ends_the_request(autojump_clock):
    async with scene() as played:
        client = await played.client()
        await client.send_all(REQUEST)
        await client.send_eof()
        await played.first_request()
        (outbound,) = [one for half in played.http_halves() if not half.stats.inbound for one in half.accepted]
        assert outbound.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)  # its probes would cause the reset
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await client.aclose()
        await trio.sleep(1)
        assert played.mesh.tables.open_connections == 0


# ---- responses


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (b"Content-Length: 1\r\nContent-Length: 2", "Content-Length"),
        (b"Transfer-Encoding:\r\n chunked", "folded"),
        (b"A: b\r\n" * 1000 + b"A: b", "1000 fields"),
    ],
    ids=["two lengths", "folded framing", "too many"],
)
async def test_an_invalid_response_is_logged_with_its_reason(autojump_clock, caplog, lines, reason):
    async with scene() as played:
        client = await reused(played)
        await client.send_all(REQUEST)
        app, _ = await played.first_request()
        await app.send_all(b"HTTP/1.1 200 OK\r\n" + lines + b"\r\n\r\n")
        assert (await client.receive_some()).startswith(b"HTTP/1.1 502")
        (record,) = [one for one in caplog.records if one.levelno == logging.WARNING]
        assert "the response of api" in record.getMessage()
        assert reason in record.getMessage()


async def test_interim_responses_wait_for_a_caller_that_does_not_read(autojump_clock):
    async with scene() as played:
        await (await played.client()).send_all(REQUEST)
        app, _ = await played.first_request()
        with trio.move_on_after(5) as blocked:
            for _ in range(3000):  # the kernel may buffer 36 MiB for each of the three connections
                await app.send_all(b"HTTP/1.1 103 Hints\r\nLink: %b\r\n\r\n" % (b"a" * 50_000))
        assert blocked.cancelled_caught


async def test_http2_keeps_its_method_path_and_status(autojump_clock):
    async with scene() as played:
        client, caller, server = await played.client(), ClientMultiplexer(), ServerMultiplexer(verbatim=True)
        sent = RequestHead(b"RPC_IN", b"/a/../100%", "é".encode(), b"api", ())
        sent.verbatim = True
        caller.end(caller.begin(sent))
        await client.send_all(caller.take())
        app, data = await played.first_request()
        while not (deliveries := server.receive(data)):
            await app.send_all(server.take())
            data = await app.receive_some()
        assert (deliveries[0].head.method, deliveries[0].head.target) == (sent.method, sent.target)
        for _ in range(12):
            server.inform(deliveries[0].stream, ResponseHead(102))
        server.respond(deliveries[0].stream, ResponseHead(601), sent)
        await app.send_all(server.take())
        await trio.sleep(1)
        (delivery,) = caller.receive(await client.receive_some())
        assert (len(delivery.informational), delivery.head.status) == (12, 601)


async def test_http2_neither_gains_nor_loses_a_length_of_zero(autojump_clock):
    async with scene() as played:
        client, caller, server = await played.client(), ClientMultiplexer(), ServerMultiplexer(verbatim=True)
        sent = RequestHead(b"OPTIONS", b"/", None, b"api", ())
        sent.verbatim = True
        caller.end(caller.begin(sent))
        await client.send_all(caller.take())
        app, data = await played.first_request()
        while not (deliveries := server.receive(data)):
            await app.send_all(server.take())
            data = await app.receive_some()
        assert deliveries[0].head.content_length is None
        server.respond(deliveries[0].stream, ResponseHead(204, content_length=0), sent)
        await app.send_all(server.take())
        await trio.sleep(1)
        (delivery,) = caller.receive(await client.receive_some())
        assert delivery.head.content_length == 0


# ---- gateways


@pytest.fixture
def site(gateway_of):
    """Return a function that sends a request through a gateway, and returns what arrives or else the response."""
    world = gateway_of()

    async def connect(*, chain=None, inbound=None, has_default_paths=True, sidecar=None):
        edge = world.edge
        served = edge.chain(targets=(edge.target(detects=True, verbatim=True),), **(chain or {}))
        paths = {"path_policy": PathPolicy(True, "redirect"), "has_default_paths": has_default_paths}
        world.tables.apply(edge.config(served, sidecar=sidecar, inbound={"detects": True, **(inbound or {})}, **paths))
        return await world.connect(PORT)

    async def send(data, **settings):
        client = await connect(**settings)
        await client.send_all(data)
        with trio.move_on_after(1):
            return await (await world.app()).receive_some()
        return await client.receive_some()

    send.connect, send.app = connect, world.app
    return send


DENIES_ADMIN = (SourceRule("*", None, (Permission("deny", PathMatch("prefix", "/admin")),)),)
CLAIMS_PATH = (b"Connection: mesh-sent-path", b"Mesh-Sent-Path: /admin/../a")
ROUTED = table(Rule(Forward((WeightedTarget("api"),)), matches=under("/a")))


@pytest.mark.parametrize(
    ("settings", "path", "expected"),
    [
        ({}, "//a/./b%2fc/é/100%", "LIST //a/./b%2fc/é/100% "),
        ({}, "/../a", "HTTP/1.1 400"),
        ({"has_default_paths": False}, "//a/./b", "LIST /a/b "),
        ({"chain": {"routes": ROUTED}}, "//b/../a", "LIST /a "),
        ({"chain": {"routes": ROUTED}}, "/a/..%2Fb", "HTTP/1.1 307"),
        ({"chain": {"intentions": DENIES_ADMIN}}, "//admin", "HTTP/1.1 403"),
        ({"inbound": {"intentions": DENIES_ADMIN}}, "//admin", "HTTP/1.1 403"),
        ({"inbound": {"intentions": DENIES_ADMIN}}, "/a/..%2fadmin", "HTTP/1.1 403"),
        ({"inbound": {"intentions": DENIES_ADMIN}}, "/admin/../a", "LIST /a "),
    ],
)
async def test_a_gateway_keeps_a_path_that_nothing_reads(autojump_clock, site, settings, path, expected):
    received = await site(request(b"LIST " + path.encode(), b"SOAPAction: a", *CLAIMS_PATH), **settings)
    assert received.startswith(expected.encode())
    assert b"mesh-sent-path" not in received.lower()
    assert expected.startswith("HTTP") or b"\r\nHost: api\r\nSOAPAction: a\r\n" in received


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (CLAIMS_PATH, b"/admin/../a"),
        ((CLAIMS_PATH[0], b"Mesh-Sent-Path: *"), b"/a"),
        (CLAIMS_PATH[1:], b"/a"),  # from a client, through a proxy that does not know the header
        ((CLAIMS_PATH[0], b"Mesh-Sent-Path: /other"), b"/a"),
        ((CLAIMS_PATH[0], b"Mesh-Sent-Path: /b HTTP/1.0/../../a"), b"/a"),
    ],
)
async def test_only_the_previous_hop_can_state_the_path_as_sent(autojump_clock, world_of, lines, expected):
    world = world_of(detects=True, target={"detects": True})
    await (await other_proxy(world, ["http/1.1"])).send_all(request(b"GET /a", *lines))
    assert (await (await world.app()).receive_some()).startswith(b"GET %b HTTP/1.1\r\n" % expected)


@pytest.mark.parametrize(
    ("inbound", "expected"), [(None, b"OPTIONS * "), ({"intentions": DENIES_ADMIN}, b"OPTIONS / ")]
)
@pytest.mark.parametrize("http2", [False, True])
async def test_a_route_for_all_paths_takes_the_asterisk(autojump_clock, site, inbound, expected, http2):
    caller = ClientMultiplexer()
    caller.end(caller.begin(RequestHead(b"OPTIONS", b"*", None, b"api", ())))
    data = caller.take() if http2 else request(b"OPTIONS *")
    routes = table(Rule(Forward((WeightedTarget("api"),)), matches=under("/")))
    assert (await site(data, chain={"routes": routes}, inbound=inbound)).startswith(expected)


@pytest.mark.parametrize("delay_s", [0, 1])
async def test_a_gateway_forwards_a_half_close(autojump_clock, site, delay_s):
    client = await site.connect()
    await client.send_all(REQUEST)
    await trio.sleep(delay_s)
    await client.send_eof()
    with trio.fail_after(5):
        app = await site.app()
        assert b"".join([data async for data in app]).startswith(b"GET ")
        await app.send_all(OK)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("size", [4, 300_000])
async def test_a_gateway_forwards_an_upload_after_its_response(autojump_clock, nursery, site, size):
    client = await site.connect()
    await client.send_all(request(b"POST /", b"Content-Length: %d" % size))
    with trio.fail_after(5):
        app = await site.app()
        await app.receive_some()
        await app.send_all(OK)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 200")
        nursery.start_soon(client.send_all, bytes(size))
        assert b"".join([data async for data in app]) == bytes(size)


@pytest.mark.parametrize(
    ("protocol", "chain", "is_forwarded"),
    [(b"tcp", None, True), (b"a, h2c", None, False), (b"tcp", {"intentions": DENIES_ADMIN}, False)],
)
async def test_a_gateway_allows_no_tunnel_past_its_checks(autojump_clock, site, protocol, chain, is_forwarded):
    assert (b"Upgrade" in await site(upgrade(protocol), chain=chain)) == is_forwarded


async def test_a_gateway_ignores_an_upgrade_with_a_body(autojump_clock, site):
    assert b"Upgrade" not in await site(upgrade(b"tcp", b"Content-Length: 2") + b"{}")


@pytest.mark.parametrize(
    ("start", "expected"),
    [(b"CONNECT a:80", b"HTTP/1.1 405"), (b"TRACE /", b"HTTP/1.1 405"), (b"GET http://a/b", b"GET /b ")],
)
async def test_a_gateway_is_no_forward_proxy(autojump_clock, site, start, expected):
    assert (await site(request(start))).startswith(expected)
