"""`mesh top` in a real terminal: keys, an agent that restarts, and a terminal that is as it was afterwards."""

import fcntl
import json
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import READY_S, AgentProcess, wait_until

pytestmark = pytest.mark.extended


class Screen:
    """A terminal with 24 lines and a command in it."""

    def __init__(self, *command: str) -> None:
        self.near, self._far = pty.openpty()
        fcntl.ioctl(self._far, termios.TIOCSWINSZ, struct.pack("4H", 24, 100, 0, 0))
        os.set_blocking(self.near, False)
        self.before = termios.tcgetattr(self._far)
        streams = {"stdin": self._far, "stdout": self._far, "stderr": self._far}
        self.process = subprocess.Popen(command, start_new_session=True, **streams)
        self._text = ""

    def shows(self, words: str) -> bool:
        """Whether the words are on the newest picture."""
        try:
            while data := os.read(self.near, 65536):
                self._text += data.decode()
        except BlockingIOError:
            pass
        picture = self._text.rpartition("\x1b[H")[2]
        return words in re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", picture)

    @property
    def after(self) -> list[object]:
        return termios.tcgetattr(self._far)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.near)
        os.close(self._far)


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    agent = AgentProcess("top", tmp_path, "-dev")
    agent.start()
    try:
        agent.wait_ready()
        agent.put("/v1/agent/service/register", {"Name": "printer", "Port": 9100})
        yield agent
    finally:
        agent.kill()


def test_each_view_of_traffic_prints_what_its_earlier_name_prints(agent: AgentProcess) -> None:
    wait_until(lambda: "printer" in run_mesh(agent, "traffic", status=None).stdout)
    for new, old in (("", "stat"), ("printer -edges", "edges printer"), ("-watch -edges", "top -edges")):
        one, other = (run_mesh(agent, *words.split(), status=None) for words in (f"traffic {new}", old))
        assert (one.exit_code, one.output) == (other.exit_code, other.output)
    assert "Overview" in json.loads(run_mesh(agent, "traffic", "-format=json").stdout)
    assert "Edges" in json.loads(run_mesh(agent, "traffic", "-edges", "-format=json").stdout)
    assert "leave out -window" in run_mesh(agent, "traffic", "-watch", "-window=60", status=1).stderr


@pytest.mark.parametrize(("command", "end"), [("traffic -watch", "key"), ("top", "signal")])
def test_the_terminal_is_restored_on_exit(agent: AgentProcess, command: str, end: str) -> None:
    mesh = str(Path(sys.executable).with_name("mesh"))
    screen = Screen(mesh, *command.split(), f"-http-addr={agent.url}")
    try:
        wait_until(lambda: screen.shows("printer"))
        os.write(screen.near, b"/nobody")
        wait_until(lambda: screen.shows("no rows match the filter"))
        os.write(screen.near, b"\x1b")
        wait_until(lambda: screen.shows("printer"))
        agent.kill()
        wait_until(lambda: screen.shows("no response since"))
        assert screen.shows("printer")
        agent.start()
        wait_until(lambda: screen.shows("last minute, as of"))
        if end == "key":
            os.write(screen.near, b"q")
        else:
            screen.process.send_signal(signal.SIGTERM)
        assert screen.process.wait(timeout=READY_S) == 0
        assert screen.after == screen.before
        screen.shows("")
        assert screen._text.endswith("\x1b[?25h\x1b[?1049l")
    finally:
        screen.close()
