"""The kernel's record of a process's waits for a CPU."""

import os

from agent.system.scheduler import cpu_wait_s


def test_the_kernel_reports_how_long_a_process_waited_for_a_cpu():
    assert cpu_wait_s(os.getpid()) > 0
    assert cpu_wait_s(2**30) == 0
