"""Client commands run on a laptop: they import nothing that only Linux has, not even inside their functions."""

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli.main import cli

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

IMPORTER = r"""
import ast, errno, fcntl, importlib, os, re, resource, select, signal, socket, sys, time
import trio  # it has a backend for each system

LINUX_ONLY = {
    errno: "ENOKEY|EKEY.*|ENONET|EBADFD|EREMOTEIO|EUCLEAN",
    fcntl: "F_(ADD_SEALS|GET_SEALS|SEAL_.*|[GS]ETPIPE_SZ)",
    os: "memfd_create|MFD_.*|pidfd_open|P_PIDFD|eventfd.*|EFD_.*|splice|SPLICE_.*|sched_[gs]et.*|SCHED_(BATCH|IDLE)|"
    "setns|unshare|CLONE_.*|O_(PATH|TMPFILE|DIRECT|NOATIME)|pipe2|fdatasync|posix_f.*|POSIX_FADV_.*|.*xattr|"
    "getrandom|[gs]etres[ug]id|copy_file_range",
    resource: "prlimit|RUSAGE_THREAD|RLIMIT_(NICE|RT.*|MSGQUEUE|SIGPENDING)",
    select: "epoll|EPOLL.*|POLLRDHUP",
    signal: "SIG(RTM..|PWR|STKFLT|POLL|CLD)|pidfd_send_signal|sigtimedwait|sigwaitinfo",
    socket: "AF_(NETLINK|PACKET|VSOCK)|NETLINK_.*|SOCK_(CLOEXEC|NONBLOCK)|SCM_CREDENTIALS|IP_(TRANSPARENT|BIND_.*)|"
    "SO_(PEERCRED|PASSCRED|MARK|DOMAIN|PROTOCOL|PRIORITY|INCOMING_.*)|MSG_(MORE|CMSG_CLOEXEC|ERRQUEUE|FASTOPEN)|"
    "TCP_(INFO|CORK|QUICKACK|KEEPIDLE|USER_TIMEOUT|DEFER_ACCEPT|SYNCNT|CONGESTION)",
    time: "CLOCK_(BOOTTIME|TAI)",
}
for module, pattern in LINUX_ONLY.items():
    for name in filter(re.compile(pattern).fullmatch, dir(module)):
        delattr(module, name)

from agent.cli.registry import COMMANDS

# Their functions run an agent or a proxy, or change the host. Their modules must still load, for the help.
FOR_HOSTS = re.compile(r"agent\.cli\.(local\.run_agent|setup\..*|kubernetes\.(cni|proxy|redirect))")
waiting, seen = ["agent.cli.main", *(listed.module for listed in COMMANDS.values())], set()
while waiting:
    if (name := waiting.pop()) not in seen:
        seen.add(name)
        module = importlib.import_module(name)
        is_client = name.startswith("agent.cli.") and not FOR_HOSTS.fullmatch(name)
        for node in ast.walk(ast.parse(open(module.__file__).read())) if is_client else ():
            if isinstance(node, ast.ImportFrom) and node.module.startswith(("agent.", "mesh.")):
                inner = [f"{node.module}.{one.name}" for one in node.names]
                waiting += [node.module, *(one for one in inner if os.path.exists(one.replace(".", "/") + ".py"))]
print(*sys.modules)
"""


def test_client_commands_import_nothing_that_only_linux_has():
    result = subprocess.run([sys.executable, "-c", IMPORTER], capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 0, result.stderr
    assert [name for name in result.stdout.split() if name.startswith(("agent.app", "agent.dataplane.io"))] == []


@pytest.mark.parametrize("command", ["agent -dev", "demo", "check -host", "redirect-traffic -show", "init -dry-run"])
def test_a_command_for_hosts_reports_that_it_needs_linux(monkeypatch, command):
    monkeypatch.setattr("agent.cli.common.platform.IS_LINUX", False)
    result = CliRunner().invoke(cli, command.split())
    assert (result.exit_code, "needs Linux" in result.stderr) == (1, True)


WITHOUT_UNIX = r"""
import os, signal, socket, sys
import click, cryptography.x509, httpx, trio  # they have code for each system

sys.modules |= dict.fromkeys(("fcntl", "grp", "pwd", "resource", "syslog", "termios", "tty"))
for module, names in {
    os: "O_CLOEXEC O_NOFOLLOW O_NONBLOCK fork getuid geteuid getpgrp memfd_create statvfs uname",
    signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1 SIGUSR2 SIGWINCH",
    socket: "AF_UNIX SO_REUSEPORT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "win32"

import agent.cli.acl.login, agent.cli.forwarding.session, agent.cli.local.context, agent.cli.main
import agent.cli.forwarding.commands
from agent.cli.common.context import store_context
from agent.cli.forwarding.child import run_child
from agent.system.memory_files import as_path

store_context({"http-addr": "https://gateway.test"})
with as_path(b"key", None) as path:
    assert not path.startswith("/proc")
socket.AF_UNIX = socket.AddressFamily.AF_UNIX  # for Trio's backend of this system
sys.exit(trio.run(run_child, ["sh", "-c", "exit 7"], {}, agent.cli.forwarding.session._allow_many_connections))
"""


def test_the_commands_of_users_need_nothing_that_windows_lacks(tmp_path, monkeypatch):
    monkeypatch.setenv("MESH_CONTEXT", str(tmp_path / "context.json"))
    result = subprocess.run([sys.executable, "-c", WITHOUT_UNIX], capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 7, result.stderr
