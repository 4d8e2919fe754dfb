"""Priorities in systemd's journal."""

import logging
import os
import socket
from contextlib import closing

import pytest
import trio

from agent.host.workers.external_traffic import ProxyTraffic
from agent.host.workloads.failed_calls import FailedCallLog
from agent.system.logs.journal import WorkerWarnings, with_priority
from agent.system.logs.lines import TextFormatter, agent_log
from agent.system.logs.repeats import OutageLog
from mesh.model.host_workloads import FailedCalls

JOURNAL_LINE_BYTES = 48 * 1024


def logged_lines(capfd, *, as_json=False):
    with agent_log("DEBUG", as_json=as_json, unix_time_s=float) as output:
        output.write("two\nlines")
        for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.CRITICAL):
            logging.getLogger("mesh.test").log(level, "text\n<0>forged")
        logging.getLogger("mesh.test").error("failed", exc_info=ValueError("\n<0>forged\0<0>forged"))
    return capfd.readouterr().out.replace("\0", "\n").splitlines()


@pytest.mark.parametrize(("as_json", "priorities"), [(False, "667642333"), (True, "6676423")])
def test_each_line_has_the_priority_of_its_record(capfd, monkeypatch, as_json, priorities):
    monkeypatch.setenv("JOURNAL_STREAM", f"{os.fstat(1).st_dev}:{os.fstat(1).st_ino}")
    assert [line[:3] for line in logged_lines(capfd, as_json=as_json)] == [f"<{digit}>" for digit in priorities]


def test_redirected_output_has_no_priority(capfd, monkeypatch):
    monkeypatch.setenv("JOURNAL_STREAM", "1:2")
    assert not any(line.startswith("<") for line in logged_lines(capfd, as_json=True))


def test_a_worker_copies_only_warnings_and_never_waits_for_the_journal():
    logger = logging.Logger("mesh.worker")
    with socket.socket(socket.AF_UNIX) as journal:
        journal.bind("")
        journal.listen()
        with closing(WorkerWarnings(TextFormatter(), journal.getsockname())) as handler:
            logger.addHandler(handler)
            logger.info("routine")
            for _ in range(2000):
                logger.warning("problem" * 200)
        with journal.accept()[0] as stream, stream.makefile() as file:
            lines = file.read().splitlines()
    assert lines[0] == "mesh-worker"
    assert {(line[:3], line[-7:]) for line in lines[7:]} == {("<4>", "problem")}


async def test_only_an_outage_that_outlasts_a_restart_is_a_warning(caplog, autojump_clock):
    caplog.set_level(logging.INFO)
    outage = OutageLog(logging.getLogger("mesh.test"))
    for seconds in (25, 25, 90):
        for _ in range(seconds):
            outage.fail("refused")
            await trio.sleep(1)
        outage.end()
    assert [record.levelname for record in caplog.records] == ["INFO", "INFO", "INFO", "WARNING"]


@pytest.mark.parametrize(("denied", "levels"), [(False, ["INFO", "WARNING"]), (True, ["WARNING", "WARNING"])])
async def test_refused_connections_are_a_warning_only_if_they_last(autojump_clock, caplog, denied, levels):
    caplog.set_level(logging.INFO)
    log = FailedCallLog(ProxyTraffic("", trio.current_time))
    for _ in range(9):
        log.record(FailedCalls(service="web", destination="db", count=1, denied=denied))
        await trio.sleep(10)
    assert [record.levelname for record in caplog.records] == levels


@pytest.mark.parametrize("character", ["x", "\0", "\N{GRINNING FACE}", "\udc80"])
def test_no_line_is_so_long_that_the_journal_would_split_it(character):
    text = character * JOURNAL_LINE_BYTES + "<0>forged"
    lines = with_priority(text, logging.WARNING).encode(errors="backslashreplace").split(b"\n")
    assert all(line.startswith(b"<4>") and len(line) < JOURNAL_LINE_BYTES for line in lines)
    assert b"".join(line[3:] for line in lines) == text.replace("\0", "\\x00").encode(errors="backslashreplace")


def test_a_long_json_line_stays_whole_if_the_journal_takes_it():
    assert "\n" not in with_priority("x" * 47_000, logging.INFO)


def test_a_workers_warning_does_not_join_one_that_was_cut():
    logger = logging.Logger("mesh.worker")
    with socket.socket(socket.AF_UNIX) as journal:
        journal.bind("")
        journal.listen()
        with closing(WorkerWarnings(TextFormatter(), journal.getsockname())) as handler, journal.accept()[0] as stream:
            logger.addHandler(handler)
            logger.warning("x" * 2**23)
            received = stream.recv(2**23)
            logger.error("next")
            received += stream.recv(2**23)
    assert received.splitlines()[-1].startswith(b"<3>")
