"""The policy of connection pools under seeded events. `World.run` checks all counts after each one."""

import os
from collections import Counter

import pytest

from tests.sim.pool_world import IDLE_S, World

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("POOL_SEEDS", "0:25").split(":")))
STEPS = 300


def test_counts_stay_exact_and_every_request_is_served():
    seen = Counter()
    for seed in SEEDS:
        world = World(seed)
        for _ in range(STEPS):
            world.step()
        world.settle()
        assert world.requests == [], seed
        while any(one.state == "connecting" for one in world.sockets):
            world.run(world.establish)
        world.advance(IDLE_S)
        breaker = world.breaker
        assert (world.sockets, breaker.connections, breaker.requests, breaker.pending) == ([], 0, 0, 0), seed
        seen += world.seen
    assert seen.keys() == {
        "cancelled", "dialed", "failed", "overflow", "planned", "queued", "reused", "served", "spare", "stream",
        "unsendable",
    }  # fmt: skip


@pytest.mark.parametrize("slots", [1, 2, 5])
def test_the_pools_of_all_workers_together_leave_a_server_one_free_slot(slots):
    pooled_max = 0
    for seed in SEEDS[::4]:
        world = World(seed, ["guarded"] * (1 + seed % 3), slots=slots)
        for _ in range(STEPS):
            world.step()
            reusable = [one for one in world.sockets if one.deadline and one is not one.endpoint.pool.guard.held]
            pooled_max = max(pooled_max, len(reusable))
        world.settle()
        assert world.requests == [], seed
    assert pooled_max == slots - 1
