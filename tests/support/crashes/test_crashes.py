"""A crash fails the test that caused it, and only that test. The other harnesses test their own sources."""

import json
import logging
import os
import re
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from agent.system.logs.lines import JsonFormatter, TextFormatter
from tests.support import crashes
from tests.support.crashes.logs import LogFile, crashes_in, mesh_crashes_in

ROOT = Path(__file__).parents[3]
CONFTEST = 'pytest_plugins = ["tests.support.crashes.plugin"]'
PROCESSES = """
import os, signal, sys
import pytest
from tests.support import crashes
from tests.support.agents.processes import wait_until
from tests.support.crashes.processes import WatchedProcess

SERVER = '''
import sys, traceback
for line in sys.stdin:
    try: eval(line)
    except Exception: traceback.print_exc()
    print(flush=True)
raise OSError("as it stops")
'''

@pytest.fixture(scope="module")
def run(tmp_path_factory):
    log = tmp_path_factory.mktemp("shared") / "log"
    with WatchedProcess([sys.executable, "-c", SERVER], log=log, stdin=-1, stdout=-1, text=True) as process:
        yield lambda code: (print(code, file=process.stdin, flush=True), process.stdout.readline())

@pytest.fixture
def start(tmp_path):
    return lambda script: WatchedProcess(["sh", "-c", script], log=tmp_path / "log")

def test_traceback(run): run("1 / 0")
def test_next(run): run("1")
def test_failure_with_traceback(run): run("{}['its cause']"); assert False
def test_expected(run): crashes.expect("ZeroDivisionError"); run("1 / 0")
def test_expected_earlier(run): run("1 / 0")
def test_other_than_allowed(run): crashes.allow("ZeroDivisionError"); run("1 / 0"); run("[][0]")
def test_other_source(run): crashes.allow("ZeroDivisionError", source="elsewhere"); run("1 / 0")
def test_too_often(run): crashes.allow("ZeroDivisionError", count_max=1); run("1 / 0"); run("1 / 0")
def test_allowed_too_late(run): run("1 / 0"); crashes.allow("ZeroDivisionError")
def test_missing(run): crashes.expect("ZeroDivisionError")
def test_awaited_exit(start): assert start("exit 3").wait() == 3
def test_killed(start): process = start("exec sleep 60"); process.kill(); process.wait()
def test_signal(start): start("kill -USR1 $$").wait()

def test_exit(start):
    process = start("echo last words; exit 3")
    wait_until(process.poll)
    process.kill(); process.wait()

def test_teardown(run): pass
"""
AGENT = """
import os, signal
import pytest
from tests.support.agents.processes import cluster_of, wait_until

@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    with cluster_of(tmp_path_factory.mktemp("agent"), "-proxy-workers=1", servers=1, clients=0) as cluster:
        cluster.servers[0].register("web", 8080, sidecar_port=21000)
        yield cluster.servers[0]

def replace_worker(agent, kill):
    agent.wait_for_proxies()
    kill(former := wait_until(agent.worker_pid))
    wait_until(lambda: agent.worker_pid() not in (0, former))

def test_asked(agent): replace_worker(agent, agent.kill_workers)
def test_worker(agent): replace_worker(agent, lambda pid: os.kill(pid, signal.SIGKILL))
def test_next(agent): agent.wait_ready()

def test_agent(agent):
    os.kill(agent.running.pid, signal.SIGKILL)
    wait_until(lambda: not agent.alive)
"""


def failures(folder, source):
    """Run tests with the plugin, and return the report of each that fails."""
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "test_it.py").write_text(source)
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-rN", f"--basetemp={folder}/tmp"]
    output = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True).stdout
    _, *parts = re.split(r"(?m)^_+ (?:ERROR at teardown of )?test_(\w+) _+$", output)
    assert parts, output
    return dict(zip(parts[::2], parts[1::2], strict=True))


@pytest.mark.slow
def test_only_the_test_with_an_undeclared_crash_fails_and_its_report_has_the_cause(tmp_path):
    causes = {
        "traceback": "ZeroDivisionError: division by zero",
        "failure_with_traceback": "KeyError: 'its cause'",
        "expected_earlier": "ZeroDivisionError: division by zero",
        "other_than_allowed": "IndexError",
        "other_source": "ZeroDivisionError: division by zero",
        "too_often": "ZeroDivisionError: division by zero",
        "allowed_too_late": "ZeroDivisionError: division by zero",
        "missing": "No crash matched the expected 'ZeroDivisionError'",
        "signal": "was ended by SIGUSR1",
        "exit": "exited with status 3\nIts log ends with:\nlast words",
        "teardown": "OSError: as it stops",
    }
    reports = failures(tmp_path, PROCESSES)
    assert reports.keys() == causes.keys()
    for name, cause in causes.items():
        assert cause in reports[name]


@pytest.mark.slow
def test_an_agent_or_a_worker_that_dies_unasked_fails_its_test(tmp_path):
    reports = failures(tmp_path, AGENT)
    assert reports.keys() == {"worker", "agent"}
    assert "proxy worker 1 of 1 is down" in reports["worker"]
    assert "was ended by SIGKILL" in reports["agent"]


def nested_error():
    try:
        try:
            json.loads("{")
        except ValueError as cause:
            raise ExceptionGroup("tasks", [cause]) from cause
    except ExceptionGroup as group:
        return group


@pytest.mark.parametrize("form", [TextFormatter(), JsonFormatter()], ids=["text", "json"])
def test_a_logged_error_with_its_causes_is_one_crash(form):
    def record(message, error=None):
        details = error and (type(error), error, error.__traceback__)
        return form.format(logging.LogRecord("mesh.test", logging.ERROR, "", 0, message, (), details))

    first, second = record("first", nested_error()), record("second", nested_error())
    log = "\n".join((record("before"), first, second, record("after")))
    assert [crash.text for crash in crashes_in("log", log)] == [first, second]


def test_mixed_output_counts_only_the_tracebacks_of_mesh():
    other = "".join(traceback.format_exception(nested_error()))
    with pytest.raises(AttributeError) as caught:
        TextFormatter().format(None)
    own = "".join(traceback.format_exception(caught.value))
    (crash,) = mesh_crashes_in("output", f"{other}\n{own}")
    assert crash.text.endswith(own.strip())


def test_a_log_is_read_once_and_again_after_its_rotation(tmp_path):
    log, line = LogFile(tmp_path / "log"), "proxy worker process 7 exited with status -11\n"
    assert not log.read()
    log.path.write_text(f"worker 6 exited with status 0\n{line}")
    assert (len(log.read()), len(log.read())) == (1, 0)
    log.path.write_text(line)
    assert len(log.read()) == 1


def test_a_releases_known_fault_is_excused_only_in_that_release(tmp_path, monkeypatch):
    commit, error = "0123abcd", "ValueError: a known fault"
    monkeypatch.setattr(crashes, "RELEASED_FAULTS", ((commit, error),))
    for name, last_line in ((commit, error), (f"{commit}-other", "KeyError: 1"), ("current", error)):
        (tmp_path / name).write_text(f"Traceback (most recent call last):\n{last_line}\n")
    crashes.gather(LogFile(tmp_path / commit))
    assert crashes.check(ends_test=False) == ""
    for name in (f"{commit}-other", "current"):
        crashes.gather(LogFile(tmp_path / name))
        assert name in crashes.check(ends_test=False)
