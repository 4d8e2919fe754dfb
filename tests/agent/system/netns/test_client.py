"""How long the agent waits for a broker that does not respond."""

import socket

import pytest
import trio

from agent.system import progress
from agent.system.netns.client import REPLY_TIMEOUT_S, BrokerClient
from agent.system.netns.protocol import Slot
from mesh.errors import Unreachable
from mesh.progress import Sample


@pytest.mark.parametrize(("load", "factor_min", "factor_max"), [(0, 1, 2), (20, 5, 20)], ids=["idle", "starved"])
async def test_the_timeout_grows_on_a_starved_host(
    autojump_clock, nursery, tmp_path, monkeypatch, load, factor_min, factor_max
):
    monkeypatch.setattr(progress, "take_sample", lambda _: Sample(trio.current_time(), {}, load=load))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as silent:
        silent.bind(path := str(tmp_path / "broker.sock"))
        silent.listen()
        await nursery.start((client := BrokerClient(path)).run, print)
        await trio.sleep(1)
        started = trio.current_time()
        with pytest.raises(Unreachable, match="did not respond"):
            await client.listen(Slot("web", "127.0.0.1", 15001, 0), 1)
        assert factor_min <= round((trio.current_time() - started) / REPLY_TIMEOUT_S, 3) < factor_max
