"""Fixtures for tests that send real traffic."""

import pytest

from tests.agent.dataplane.own_sidecars import World
from tests.support.sidecars.mesh_pair import Pair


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
        world.reactor.turn()
        assert world.reactor.faults == 0
        world.app_listener.close()
        for stream in world.streams:
            stream.socket.close()
