"""A wait for the proxies ends on a host that is never idle, but not before a pass has had all its inputs."""

import pytest
import trio

from agent.host.sidecars.progress import Progress


@pytest.mark.parametrize(("loaded_at", "delivered_at", "settled_at"), [(0, 0, 2), (3.5, 0, 5), (0, 6.5, 7)])
async def test_a_busy_loop_settles_after_its_first_complete_pass(
    autojump_clock, nursery, loaded_at, delivered_at, settled_at
):
    progress = Progress(lambda: trio.current_time() < loaded_at, is_idle=lambda: False)

    async def push_forever():
        while True:
            progress.begin()
            await trio.sleep(1)
            progress.check_inputs()
            progress.end(is_delivered=trio.current_time() > delivered_at)

    nursery.start_soon(push_forever)
    await trio.sleep(0.5)
    await progress.settle()
    assert int(trio.current_time()) == settled_at
