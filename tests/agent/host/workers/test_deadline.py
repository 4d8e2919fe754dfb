"""On a host without a free processor a worker has longer to answer; one that hangs has not."""

import os

import trio

from agent.host.workers.control_client import STARVED_S_MAX, Deadline, cpu_wait_s


async def test_time_spent_waiting_for_a_cpu_does_not_count(autojump_clock):
    waited_s = 100.0
    deadline = Deadline(1, 5.0, lambda _: waited_s)
    await trio.sleep(4)
    assert deadline.left_s() == 1
    await trio.sleep(3)
    assert deadline.left_s() == 0  # it had its processor, and did not answer
    waited_s += 6
    assert deadline.left_s() == 4
    waited_s += 1e6
    assert deadline.left_s() == STARVED_S_MAX - 2


def test_the_kernel_reports_how_long_a_process_waited_for_a_cpu():
    assert cpu_wait_s(os.getpid()) > 0
    assert cpu_wait_s(2**30) == 0
