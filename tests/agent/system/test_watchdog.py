"""Stall detection in the watchdog."""

import os
import signal
import socket
import subprocess
import sys

from agent.system.watchdog_process import inspect

PROGRAM = """
import trio
from agent.system.process import notify_systemd
from agent.system.watchdog import run_watchdog

async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_watchdog)
        await trio.sleep(0.001)
        notify_systemd("READY=1")
        nursery.cancel_scope.cancel()
trio.run(main)
"""


def test_the_timer_is_off_before_readiness_also_on_systemd_239():
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        variables = {"NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}", "WATCHDOG_USEC": "20000000"}
        subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | variables, check=True)
        assert 10**15 < int(systemd.recv(100).removeprefix(b"WATCHDOG_USEC=")) < 2**63


def test_the_kernel_reports_a_stopped_process():
    with subprocess.Popen(["sleep", "100"]) as process:
        with open(f"/proc/{process.pid}/stat") as stat, open(f"/proc/{process.pid}/status") as status:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            state, *_ = inspect(stat.fileno(), status.fileno())
        process.kill()
    assert state == "T"
