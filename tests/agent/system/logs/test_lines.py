"""Log lines: their form, and that a reader who does not read never makes the agent wait."""

import errno
import json
import logging
import os
import socket
import time

import pytest

from agent.system.logs import lines as logs
from agent.system.logs import targets as log_targets
from agent.system.logs.lines import JsonFormatter, LineWriter, TextFormatter, agent_log, tapped_log
from agent.system.logs.targets import LogFile, RotatedFile, Stream
from tests.support.host.deadlines import DEADLINE_S


def record(level: int, text: str) -> logging.LogRecord:
    made = logging.LogRecord("mesh.raft", level, "", 0, text, (), None)
    made.created, made.msecs = 1_000_000.25, 250.0
    return made


def test_log_lines_have_the_expected_format():
    assert TextFormatter().format(record(logging.WARNING, "x")) == "1970-01-12T13:46:40.250Z [WARN]  raft: x"
    assert json.loads(JsonFormatter().format(record(logging.INFO, 'say "x"\n'))) == {
        "@level": "info",
        "@message": 'say "x"\n',
        "@module": "raft",
        "@timestamp": "1970-01-12T13:46:40.250Z",
    }


def test_lines_reach_standard_output_in_order(capfd):
    with agent_log("INFO", as_json=False, unix_time_s=time.time) as output:
        logging.getLogger("mesh.part").info("first %d", 1)
        output.write("second")
        logging.getLogger("mesh.part").debug("below the level")
    logging.getLogger("mesh.part").info("after the end")
    lines = capfd.readouterr().out.splitlines()
    assert [line.rpartition("Z ")[2] for line in lines] == ["[INFO]  part: first 1", "second"]


def test_a_stalled_reader_drops_lines_and_never_blocks(monkeypatch):
    monkeypatch.setattr(logs, "FLUSH_S", 0.05)
    monkeypatch.setattr(logs, "LINES_MAX", 100)
    reader, writer = os.pipe()
    lines = LineWriter(Stream(writer))
    for number in range(1000):
        lines.write(f"{number} " + "x" * 10_000)
    lines.close()
    received = b""
    while b"were dropped" not in received:
        received += os.read(reader, 1 << 20)
    assert received.startswith(b"0 xxx")
    os.close(reader)


def test_untrusted_text_cannot_forge_lines_or_control_a_terminal():
    line = TextFormatter().format(record(logging.INFO, "node a\n2026 [ERROR] forged \x1b[2J\x9b2J \x00 bücher"))
    assert line.endswith(r"raft: node a\x0a2026 [ERROR] forged \x1b[2J\x9b2J \x00 bücher")


class Clock:
    def __init__(self) -> None:
        self.now = time.time()

    def __call__(self) -> float:
        self.now += 0.001
        return self.now


def contents(folder) -> list[str]:
    """Of the files in order of their names, so the current one last."""
    return [path.read_text() for path in sorted(folder.glob("consul*"))]


def test_a_log_file_is_rotated_by_size_and_age_and_only_its_own_archives_are_deleted(tmp_path):
    (tmp_path / "consul-audit.log").write_text("of somebody else")
    clock = Clock()
    settings = LogFile(path=f"{tmp_path}/", rotate_bytes=8, rotate_duration_s=60, files_max=2)
    file = RotatedFile(settings, clock)
    file.write(["one", "two", "three", "four"])
    assert contents(tmp_path) == ["one\ntwo\n", "of somebody else", "three\nfour\n"]
    clock.now += 60
    file.write(["five"])
    file.write(["six"])
    again = RotatedFile(settings, clock)  # after a restart: what is there counts
    again.write(["seven"])
    assert contents(tmp_path) == ["three\nfour\n", "five\nsix\n", "of somebody else", "seven\n"]
    RotatedFile(LogFile(path=f"{tmp_path}/", rotate_bytes=1, files_max=-1), clock).write(["eight"])
    assert contents(tmp_path) == ["of somebody else", "eight\n"]


def test_a_moved_log_file_is_reopened_on_request(tmp_path):
    path = tmp_path / "agent.log"
    with agent_log("INFO", as_json=False, unix_time_s=time.time, file=LogFile(path=str(path))) as log:
        logging.getLogger("mesh.part").info("before")
        while not (path.exists() and path.read_text()):
            os.sched_yield()
        path.rename(tmp_path / "moved")
        log.reopen()
        logging.getLogger("mesh.part").info("after")
    assert path.read_text().endswith("part: after\n")
    assert (tmp_path / "moved").read_text().endswith("part: before\n")


def test_an_unwritable_log_file_is_reported_once_and_retried(tmp_path, capfd):
    path = tmp_path / "later" / "agent.log"
    with agent_log("INFO", as_json=False, unix_time_s=time.time, file=LogFile(path=str(path))):
        with tapped_log(logging.ERROR, as_json=False) as errors:
            for text in ("lost", "lost too"):
                logging.getLogger("mesh.part").info(text)
            while not errors.take():
                os.sched_yield()
        path.parent.mkdir()
        logging.getLogger("mesh.part").info("written")
    output = capfd.readouterr().out
    assert f"[ERROR] log: log_file {path}: [Errno {errno.ENOENT}] No such file or directory" in output
    assert output.count("log lines are lost") == 1
    assert path.read_text().startswith("[log lines may be missing here: [Errno 2] No such file")
    assert path.read_text().endswith("part: written\n")


def test_a_full_disk_leaves_no_half_lines(tmp_path, monkeypatch):
    room = 9
    written = os.write

    def write(descriptor: int, data: memoryview) -> int:
        nonlocal room
        if room == 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        count = written(descriptor, data[:room])
        room -= count
        return count

    monkeypatch.setattr(os, "write", write)
    file = RotatedFile(LogFile(path=f"{tmp_path}/"), time.time)
    file.write(["one"])
    with pytest.raises(OSError, match="No space left"):
        file.write(["two and more"])
    room = 100
    file.write(["three"])
    assert contents(tmp_path) == ["one\nthree\n"]


def test_syslog_may_be_a_stream_of_messages(tmp_path, monkeypatch):
    path = str(tmp_path / "log")
    monkeypatch.setattr(log_targets, "_SYSLOG_PATHS", (path,))
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as daemon:
        daemon.bind(path)
        daemon.listen()
        daemon.settimeout(DEADLINE_S)
        with agent_log("INFO", as_json=False, unix_time_s=time.time, syslog_facility="LOCAL1"):
            for text in ("no leader", "a leader"):
                logging.getLogger("mesh.part").warning(text)
        connection, _ = daemon.accept()
        with connection, connection.makefile("rb") as stream:
            first, second, rest = stream.read().split(b"\0")
    assert first.endswith(b": part: no leader\n")
    assert second.startswith(b"<%d>" % (17 * 8 + 4))
    assert second.endswith(b": part: a leader\n")
    assert rest == b""


def test_syslog_has_severity_and_facility(tmp_path, monkeypatch):
    path = str(tmp_path / "log")
    monkeypatch.setattr(log_targets, "_SYSLOG_PATHS", (str(tmp_path / "none"), path))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(path)
        daemon.settimeout(DEADLINE_S)
        with agent_log("INFO", as_json=False, unix_time_s=time.time, syslog_facility="LOCAL1"):
            logging.getLogger("mesh.part").warning("no leader")
            message = daemon.recv(1000).decode()
    assert message.startswith(f"<{17 * 8 + 4}>")
    assert message.endswith(f" consul[{os.getpid()}]: part: no leader\n")
