"""The waits for other processes."""

import os
import subprocess

import pytest
import trio

from agent.system.progress import move_on_unless_starved, run_process
from agent.system.scheduler import take_sample


async def test_a_timeout_also_ends_the_shielded_part(autojump_clock):
    shielded = trio.CancelScope(shield=True)
    with move_on_unless_starved(1000, shielded=shielded) as scope:
        with shielded:
            await trio.sleep_forever()
        await trio.sleep_forever()
    assert scope.cancelled_caught


async def test_an_error_passes_unchanged_and_ends_the_timer(autojump_clock):
    with pytest.raises(KeyError), move_on_unless_starved(1000) as scope:
        raise KeyError
    await trio.sleep(10_000)
    assert not scope.cancel_called


def test_a_program_may_read_or_ignore_a_large_input():
    assert run_process(["cat"], 600, "x" * 10**6).stdout == "x" * 10**6
    assert run_process(["false"], 600, "x" * 10**6).returncode == 1


def test_a_hung_program_is_killed():
    with pytest.raises(subprocess.TimeoutExpired):
        run_process(["sleep", "1d"], 0.01, "x" * 10**6)


def test_a_sample_has_the_waits_of_threads_and_stolen_time():
    sample = take_sample(os.getpid())
    assert sample.waits_s.keys() >= {str(os.getpid()), "cpu0"}
    assert sample.cpu_s > 0
    assert take_sample(2**30).state == ""
