"""A server that opens a recorded data directory at a set date, so that tests do not depend on today's date."""

import tarfile
import time
from collections.abc import Mapping
from pathlib import Path

from tests.support.agents.processes import AgentProcess
from tests.tools.record_release import SERVER, SETTINGS


def dated_program(ahead_s: float) -> str:
    """Return a Python program that runs `mesh` with a clock that is so far ahead."""
    return (
        f"import time; real = time.time; time.time = lambda: real() + {ahead_s}\n"
        # Workers keep the real clock, by which the certificates have expired. An agent's pings correct it.
        "from agent.host.workers import supervisor\n"
        f"ping = supervisor.Ping; supervisor.Ping = lambda **fields: ping(**fields | dict(clock_ahead_s={ahead_s}))\n"
        "from agent.__main__ import main; main()"
    )


class DatedAgent(AgentProcess):
    """An agent whose clock shows `starts_at_s` when it starts: what was recorded ages, and a test may not."""

    starts_at_s: float

    def command(self) -> list[str]:
        python, _, _, *arguments = super().command()
        return [python, "-c", dated_program(self.starts_at_s - time.time()), *arguments]


def server_with_data(
    archive_path: Path, folder: Path, *, days_later: float, name: str = "s1", settings: Mapping[str, object] = SETTINGS
) -> DatedAgent:
    """Unpack a recorded data directory and return its server, not yet started, dated that long after the recording."""
    agent = DatedAgent(name, folder, *SERVER, settings=settings)
    with tarfile.open(archive_path) as archive:
        # The crash check would take the recorded log for this test's.
        archive.extractall(
            folder, [member for member in archive if not member.name.endswith("/worker.log")], filter="fully_trusted"
        )
        agent.starts_at_s = archive.getmember("data").mtime + days_later * 86400
    (folder / "data").rename(agent.data_dir)
    return agent
