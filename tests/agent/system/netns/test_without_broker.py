"""A sidecar in another network namespace never uses the agent's own instead."""

import random
import socket

import pytest
import trio
from msgspec.structs import replace

from agent.dataplane.io.reactor import Reactor, system_clock
from agent.dataplane.tables import Tables
from agent.host.workers.socket_table import SocketTable
from mesh.errors import ConfigError
from mesh.proxy.sidecar_config import EndpointConfig, ListenerKey, OutboundListener, TargetConfig, WorkerConfig
from mesh.wire import encode
from tests.support.agents.workers import Authority
from tests.support.host.loopback import loopback_address


def sidecar(address: str):
    endpoint = EndpointConfig("api-1", address, 8080)
    target = TargetConfig("api", (), (endpoint,), plain=True, connect_timeout_s=0.05)
    config = Authority().sidecar("web", outbound=[OutboundListener(address, 9191, target, "http")])
    return replace(config, network_namespace="pod-1")


async def test_the_agent_reports_the_listener_instead_of_binding_it():
    key, table = ListenerKey(loopback_address(), 9191, "pod-1"), SocketTable(1)
    bound = await table.fetch([key], [0])
    assert bound.taken[key].endswith("port 9191 in the network namespace pod-1: the agent has no netns_broker")
    assert table.of(0) == {}


async def test_a_worker_binds_nothing_and_fails_connections_by_name(tmp_path, caplog):
    caplog.set_level("INFO")
    address, reactor = loopback_address(), Reactor(clock=system_clock())
    tables = Tables(reactor, random.Random(1))
    config = WorkerConfig(1, (sidecar(address),), netns_broker=str(tmp_path / "missing.sock"))
    with pytest.raises(ConfigError, match="in the network namespace pod-1"):
        tables.apply(config)
    listener = socket.create_server((address, 9191))
    listener.settimeout(0)
    tables.adopt({ListenerKey(address, 9191, "pod-1"): listener})
    tables.apply(config)
    response = b""
    with socket.create_server((address, 8080)) as upstream, trio.fail_after(20):
        async with trio.open_nursery() as nursery, await trio.open_tcp_stream(address, 9191) as stream:
            nursery.start_soon(reactor.run)
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: api\r\nConnection: close\r\n\r\n")
            async for data in stream:
                response += data
            nursery.cancel_scope.cancel()
        upstream.settimeout(0)
        with pytest.raises(BlockingIOError):
            upstream.accept()
    tables.close()
    reactor.turn()
    reactor.dispose()
    assert response.startswith(b"HTTP/1.1 503")
    assert "no socket in the network namespace pod-1: cannot connect to the broker at" in caplog.text


def test_a_key_in_the_own_namespace_has_the_wire_format_of_earlier_releases():
    assert encode(ListenerKey("127.0.0.1", 80)) == encode({"address": "127.0.0.1", "port": 80})
