"""The system calls work the same with a Python that lacks functions for them."""

import os
import select
import signal
import subprocess

import pytest

from agent.system.syscalls import memfd_create, pidfd_open, pidfd_send_signal

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, params=["this Python", "conda-forge"])
def python_build(request, monkeypatch):
    if request.param == "conda-forge":
        for name in ("os.memfd_create", "os.pidfd_open", "signal.pidfd_send_signal"):
            monkeypatch.delattr(name, raising=False)


def test_a_memory_file_is_in_no_directory_and_is_not_inherited():
    with open(memfd_create("key")) as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:key (deleted)"
        assert not os.get_inheritable(file.fileno())


def test_a_pidfd_signals_its_process_and_reports_the_exit():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        descriptor = pidfd_open(process.pid)
        pidfd_send_signal(descriptor, signal.SIGKILL)
        assert select.select([descriptor], [], [], 60)[0]
        os.close(descriptor)
    assert process.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
