"""Fixtures for tests that send real traffic."""

from types import SimpleNamespace

import pytest

from agent.dataplane.upstream.idle_relay import IdleRelay
from tests.agent.dataplane.own_sidecars import AUTHORITY, World
from tests.support.gateways.gateway_listeners import Edge
from tests.support.sidecars import transport
from tests.support.sidecars.mesh_pair import Pair


@pytest.fixture
def sockets(monkeypatch):
    """Keep mTLS over TCP between the sidecars, for a test of handshakes, multiplexing or the network."""
    monkeypatch.setattr(transport, "IN_PROCESS", False)


@pytest.fixture(scope="module")
def module_pair(tmp_path_factory):
    pair = Pair(tmp_path_factory.mktemp("worker"))
    yield pair
    pair.close()


@pytest.fixture
def pair(module_pair):
    """The module's worker, checked after each test."""
    yield module_pair
    module_pair.end_test()


@pytest.fixture
async def world_of(nursery):
    worlds = []

    def make(**arguments):
        world = World(**arguments)
        nursery.start_soon(world.reactor.run)
        worlds.append(world)
        return world

    yield make
    for world in worlds:
        world.tables.close()
        for handler in world.reactor.handlers():
            if isinstance(handler, IdleRelay):  # it would close at its deadline, but the reactor stops first
                handler.abort()
        world.reactor.turn()
        assert world.reactor.faults == 0
        world.app_listener.close()
        for stream in world.streams:
            stream.socket.close()


@pytest.fixture
async def gateway_of(world_of):
    """Return a function that returns a world whose tables serve an `Edge`, which is its attribute `edge`."""
    edges = []

    def make(protocol="http"):
        world = world_of()
        pair = SimpleNamespace(authority=AUTHORITY, track=edges.append, next_version=lambda: 1)
        world.edge = Edge(pair, protocol=protocol)
        world.app_listener.close()
        world.address, world.app_listener = world.edge.address, world.edge.listener
        return world

    yield make
    for edge in edges:
        edge.close()
