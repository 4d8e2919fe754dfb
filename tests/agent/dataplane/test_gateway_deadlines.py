"""Waiting at a gateway's listener: deadlines, draining and the age of contexts, in this process on a mock clock."""

import socket
import ssl

import pytest
import trio

from agent.dataplane.downstream.http_accepted import EDGE_FIRST_REQUEST_S
from agent.dataplane.downstream.proxy_header import HEADER_TIMEOUT_S
from agent.dataplane.tables import DEPARTED_TIMEOUT_S
from agent.dataplane.tls.sniffer import FIRST_BYTE_TIMEOUT_S
from agent.dataplane.tls.tickets import SECRET_LIFETIME_S
from mesh.proxy.sidecar_config import EndpointConfig, TargetConfig, TerminatedTls
from mesh.rules.traffic.edge import EdgePolicy
from mesh.rules.traffic.policy import PoolPolicy
from tests.agent.dataplane.own_sidecars import stop_monitors, until_end
from tests.support.gateways.gateway_listeners import browser
from tests.support.peers.external_servers import ExternalCa

TLS = TerminatedTls((ExternalCa().issue("shop.example"),))
SLACK_S = 2.0


async def secure(world, context=None, session=None):
    stream = trio.SSLStream(await world.connect(world.edge.port), context or browser(), server_hostname="shop.example")
    if session is not None:
        stream.session = session
    await stream.do_handshake()
    return stream


@pytest.mark.parametrize(
    ("policy", "sent", "timeout_s"),
    [
        (EdgePolicy(), b"", FIRST_BYTE_TIMEOUT_S),
        (EdgePolicy(), b"\x16\x03\x01\x02", FIRST_BYTE_TIMEOUT_S),
        (EdgePolicy(("127.0.0.0/8",), proxy_protocol=True), b"PROXY TCP4", HEADER_TIMEOUT_S),
    ],
)
async def test_a_connection_that_never_selects_a_chain_is_closed(autojump_clock, gateway_of, policy, sent, timeout_s):
    world = gateway_of()
    world.tables.apply(world.edge.config(world.edge.chain(tls=TLS), edge=policy))
    began = trio.current_time()
    client = await world.connect(world.edge.port)
    await client.send_all(sent)

    _, ended = await until_end(client)

    assert timeout_s <= ended - began <= timeout_s + SLACK_S
    assert world.tables.open_connections == 0


@pytest.mark.parametrize(("timeout_s", "is_announced"), [(300.0, False), (301.0, True)])
async def test_a_timeout_above_the_idle_timeout_is_announced_to_the_next_proxy(
    autojump_clock, gateway_of, timeout_s, is_announced
):
    world = gateway_of()
    world.tables.apply(world.edge.config(world.edge.chain(targets=(world.edge.target(request_timeout_s=timeout_s),))))
    client = await world.connect(world.edge.port)
    await client.send_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    head = await (await world.app()).receive_some()

    assert (b"x-envoy-expected-rq-timeout-ms: %d\r\n" % (timeout_s * 1000) in head) == is_announced


async def test_a_silent_http_client_is_closed_but_a_slow_first_response_arrives(autojump_clock, gateway_of):
    world = gateway_of()
    world.tables.apply(world.edge.config(world.edge.chain(targets=(world.edge.target(request_timeout_s=0.0),))))
    began = trio.current_time()
    silent, waiting = await world.connect(world.edge.port), await world.connect(world.edge.port)
    await waiting.send_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    app = await world.app()

    _, ended = await until_end(silent)
    await trio.sleep(EDGE_FIRST_REQUEST_S)
    await app.send_all(b"HTTP/1.1 204 No Content\r\n\r\n")

    assert ended - began == pytest.approx(EDGE_FIRST_REQUEST_S, abs=SLACK_S)
    assert (await waiting.receive_some()).startswith(b"HTTP/1.1 204")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_terminated_relay_ends_when_idle_or_long_after_its_chain(autojump_clock, gateway_of, is_removed):
    world = gateway_of("tcp")
    idle_s = 3600.0
    target = world.edge.target(pool=PoolPolicy(tcp_idle_timeout_s=idle_s))
    world.tables.apply(world.edge.config(world.edge.chain(tls=TLS, targets=(target,))))
    client = await secure(world)
    await world.app()
    began = trio.current_time()
    stop_monitors(world)
    if is_removed:
        world.tables.apply(world.edge.config())

    _, ended = await until_end(client)

    assert ended - began == pytest.approx(DEPARTED_TIMEOUT_S if is_removed else idle_s, abs=SLACK_S)


async def test_a_draining_worker_serves_a_connection_that_has_not_sent_its_client_hello(gateway_of):
    world = gateway_of()
    direct = TargetConfig("app", (), (EndpointConfig("1", world.address, world.edge.app_port),), plain=True)
    world.tables.apply(world.edge.config(world.edge.chain(tls=TLS, targets=(direct,))))  # api's sidecar drains too
    world.edge.serve()
    stream = trio.SSLStream(await world.connect(world.edge.port), browser(), server_hostname="shop.example")

    world.tables.drain(idle_s=60.0, inbound_only=True)

    assert world.tables.open_connections == 1
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((world.address, world.edge.port))
    await stream.send_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    response, _ = await until_end(stream)
    assert response.startswith(b"HTTP/1.1 200")


async def test_a_connection_that_opens_during_a_drain_is_closed_when_idle(autojump_clock, gateway_of):
    world = gateway_of()
    world.tables.apply(world.edge.config(world.edge.chain(tls=TLS)))
    stream = trio.SSLStream(await world.connect(world.edge.port), browser(), server_hostname="shop.example")
    world.tables.drain(idle_s=5.0, inbound_only=True)
    await stream.do_handshake()
    began = trio.current_time()

    _, ended = await until_end(stream)

    assert ended - began == pytest.approx(5.0, abs=SLACK_S)


async def test_the_key_of_session_tickets_is_replaced(autojump_clock, gateway_of):
    world = gateway_of()
    world.tables.apply(world.edge.config(world.edge.chain(tls=TLS)))
    context = browser(version=ssl.TLSVersion.TLSv1_2)
    session = (await secure(world, context)).session
    assert (await secure(world, context, session)).session_reused
    stop_monitors(world)

    await trio.sleep(SECRET_LIFETIME_S)

    assert not (await secure(world, context, session)).session_reused
