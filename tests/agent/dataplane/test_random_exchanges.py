"""Under the protocol `auto`, both ends of an exchange see through two sidecars what they see directly.

TRANSPARENCY_SEEDS=0:200 selects more seeds.
"""

import os
import random

import pytest
import trio

from agent.dataplane.downstream.multiplexed_session import MultiplexedSession
from agent.dataplane.upstream.pooled_endpoint import MEMORY_CONNECTIONS_MAX
from tests.agent.dataplane.detecting_scene import scene
from tests.agent.dataplane.own_sidecars import is_a
from tests.agent.dataplane.random_exchanges import HOLD, Application, Script, Wire, call, random_script
from tests.support.resources.field_table import manifest
from tests.support.sidecars.transport import IN_PROCESS

SEEDS = range(*map(int, os.environ.get("TRANSPARENCY_SEEDS", "0:1").split(":")))
EXCHANGES = 25
HELD = 6 + MEMORY_CONNECTIONS_MAX * IN_PROCESS  # enough requests in flight that further ones share a connection
NO_MULTIPLEXING = manifest(
    "DestinationRule",
    {"host": "api", "trafficPolicy": {"connectionPool": {"http": {"h2UpgradePolicy": "DO_NOT_UPGRADE"}}}},
)
ORDINARY = Script(b"GET", b"GET / HTTP/1.1\r\nHost: api\r\n\r\n", b"HTTP/1.1 204 -\r\n\r\n", False, False, b"", 0)


def multiplexed_requests(played):
    halves = played.http_halves()
    return sum(len(one.exchanges) for half in halves for one in half.accepted if is_a(one.session, MultiplexedSession))


async def observe(played, app, script, port, *, is_first):
    """Return what the application and the client receive."""
    async with await played.client(port) as stream:
        wire = Wire(stream)
        with trio.fail_after(10):
            if not is_first:
                app.script, app.seen = ORDINARY, []
                await call(wire, ORDINARY)
            app.script, app.seen = script, []
            received = await call(wire, script)
    await trio.sleep(0.01)
    return app.seen, received


@pytest.mark.slow
@pytest.mark.parametrize("is_multiplexed", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
async def test_both_ends_see_what_they_see_directly(autojump_clock, seed, is_multiplexed):
    rng, app = random.Random(f"{seed} {is_multiplexed}"), Application()
    async with scene(*([] if is_multiplexed else [NO_MULTIPLEXING])) as played, trio.open_nursery() as nursery:

        async def accept():
            while True:
                nursery.start_soon(app.serve, await played.app())

        nursery.start_soon(accept)
        for _ in range(HELD * is_multiplexed):
            await (await played.client()).send_all(HOLD)
            await trio.sleep(0.01)
        held, shared = multiplexed_requests(played), []
        app.on_request = lambda: shared.append(app.script is not ORDINARY and multiplexed_requests(played) > held)
        for number in range(EXCHANGES):
            script = random_script(rng)
            direct = await observe(played, app, script, played.listener.getsockname()[1], is_first=True)
            for is_first in (True, False):
                assert await observe(played, app, script, 0, is_first=is_first) == direct, (number, is_first)
        assert sum(shared) > EXCHANGES / 2 if is_multiplexed else not any(shared)
        nursery.cancel_scope.cancel()
