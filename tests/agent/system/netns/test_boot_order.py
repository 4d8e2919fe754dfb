"""The agent and root's process start concurrently, and the agent waits for the other's rules."""

from pathlib import Path

import pytest
import trio

from agent.integrations.workloads.source import BROKER_SOCKET
from agent.system.netns.client import BROKER_START_S, BrokerClient

UNIT = Path(__file__).parents[4] / "packaging/systemd/mesh-workloads.service"


@pytest.fixture
def marker(tmp_path):
    """The file that the unit creates beside the broker's socket, moved to `tmp_path`."""
    path = Path(UNIT.read_text().split("ExecStartPre=touch ")[1].split()[0])
    return tmp_path / path.relative_to(BROKER_SOCKET.parent)


@pytest.mark.parametrize("starting_s", [0, 3, 1000])
async def test_the_agent_waits_for_a_starting_broker_up_to_a_limit(autojump_clock, nursery, caplog, marker, starting_s):
    async def finish_start():
        await trio.sleep(starting_s)
        marker.unlink()

    marker.touch()
    nursery.start_soon(finish_start)
    await BrokerClient(str(marker.with_name(BROKER_SOCKET.name))).wait_for_rules()
    assert trio.current_time() == pytest.approx(min(starting_s, BROKER_START_S), abs=0.1)
    assert ("still starting" in caplog.text) == (starting_s > BROKER_START_S)
