"""An overdue write is blamed on the disk only if it waits for the disk."""

from pathlib import Path

import pytest

from agent.server.raft.write_watch import WriteWatch


def test_a_write_that_has_not_started_or_is_running_lacks_cpu_time():
    watch = WriteWatch()
    assert watch.diagnosis() == watch.run(watch.diagnosis) == watch.diagnosis()
    assert "not waiting for the disk" in watch.diagnosis()


@pytest.mark.parametrize(("state", "advice"), [("D", "it is waiting for the disk"), ("S", "load and the disk")])
def test_the_state_of_a_blocked_thread_selects_the_advice(monkeypatch, state, advice):
    monkeypatch.setattr(Path, "read_text", lambda _: f"7 (a) b) {state} 1 7")
    watch = WriteWatch()
    assert advice in watch.run(watch.diagnosis)
