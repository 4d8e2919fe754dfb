"""The demo is the main job: if any promise of it fails, so does its status; and it leaves nothing behind."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.support.agents.processes import READY_S, wait_until
from tests.support.host.namespaces import hosts, needs_namespaces

pytestmark = pytest.mark.extended

_COMMAND = [sys.executable, "-m", "agent", "demo", "-once"]
_ROOT = Path(__file__).parents[2]
_WHOLE_RUN_S = 600


def _left_behind(mark: str) -> list[str]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if mark.encode() in (process / "environ").read_bytes():
                found.append((process / "cmdline").read_text())
    return found


@pytest.mark.smoke
def test_the_demo_shows_everything_it_promises_and_leaves_nothing_behind() -> None:
    mark = uuid.uuid4().hex
    result = subprocess.run(
        _COMMAND,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=_WHOLE_RUN_S,
        cwd=_ROOT,
        env={**os.environ, "MARK": mark},
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for claim in (
        "denied by default: 403 'RBAC: access denied'",
        r"the caller's certificate names spiffe://\S+/svc/web",
        r"\d+ requests: \d+ to v1, \d+ to v2",
        "20 requests with x-canary: 20 to v2",
        r"api-2 failed [1-9] times, but with retries all \d+ requests succeeded",
        r"server-\d has rejoined",
        r"all [1-9]\d* requests during the failover succeeded",
        r"\d+ OK\nAll steps passed",
    ):
        assert re.search(claim, result.stdout), result.stdout
    assert [one for one in _left_behind(mark) if "sandbox/helper.py" not in one] == []
    wait_until(lambda: not _left_behind(mark))  # a helper exits after its last worker


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_demo_reports_it_and_cleans_up(number: signal.Signals) -> None:
    mark = uuid.uuid4().hex
    with subprocess.Popen(
        _COMMAND,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=_ROOT,
        # As on a narrow terminal, where lines stay whole, too: some are there to be copied.
        env={**os.environ, "MARK": mark, "PYTHONUNBUFFERED": "1", "FORCE_COLOR": "1", "COLUMNS": "40"},
    ) as demo:
        assert demo.stdout is not None
        assert re.search(r"web UI will be available in a moment: http://127\.0\.0\.1:\d+/ui/$", demo.stdout.readline())
        assert "Starting three server agents" in demo.stdout.readline()
        demo.send_signal(number)
        output, _ = demo.communicate(timeout=READY_S)
    assert demo.returncode == 128 + number
    assert "Stopped before the end." in output
    assert _left_behind(mark) == []


def test_the_demo_runs_to_its_end_when_its_output_is_closed(tmp_path: Path) -> None:
    shown = [word for word in _COMMAND if word != "-once"]  # for then nobody is there to end it
    command = f"{shlex.join(shown)} | head -2; exit ${{PIPESTATUS[0]}}"  # what comes next is the table of members
    result = subprocess.run(
        ["bash", "-c", command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=_WHOLE_RUN_S,
        cwd=_ROOT,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert list(tmp_path.glob("mesh-demo-*")) == []  # no logs, as after a failure


@needs_namespaces  # other tests' demos need these ports meanwhile
def test_a_demo_that_cannot_have_its_ports_ends_with_the_reason() -> None:
    with hosts(1) as (host,), host.entered(), contextlib.ExitStack() as stack:
        for port in range(18500, 19500, 100):
            stack.enter_context(host.listen("127.0.0.1", port))
        result = subprocess.run(
            _COMMAND, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=READY_S, cwd=_ROOT
        )
    assert result.returncode == 1
    assert "The demo failed: no free block of ports from 18500 to 19500" in result.stderr


def test_a_demo_whose_agents_fail_shows_their_reason_and_keeps_their_logs(tmp_path: Path) -> None:
    (tmp_path / "cryptography.py").write_text("raise ImportError('no cryptography on this host')")
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "TMPDIR": str(tmp_path)}
    result = subprocess.run(
        _COMMAND, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=READY_S, cwd=_ROOT, env=environment
    )
    assert result.returncode == 1
    # The demo reports the agent that exits first, which may be any of them.
    told = re.search(r"((?:server|client)-\d\.log): ImportError: no cryptography on this host", result.stderr)
    assert told, result.stderr
    (folder,) = tmp_path.glob("mesh-demo-*")
    assert f"All logs are kept in {folder}" in result.stderr
    assert (folder / told[1]).exists()


def test_the_running_demo_names_the_version_behind_its_incident() -> None:
    command = ["timeout", "--foreground", str(_WHOLE_RUN_S), *_COMMAND[:-1]]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, cwd=_ROOT) as demo:
        line = next((line for line in demo.stdout if "root cause" in line or "not shown" in line), "")
        demo.terminate()
        demo.communicate(timeout=READY_S)
    assert re.search("api: likely root cause: calls are slow.*only at version v2.*affects web, edge", line), line
    assert demo.returncode == 0
