"""Stand-ins for `systemctl`, `journalctl` and `scp` on the manual's hosts, which have no systemd or sshd.

Run as `python tools.py TOOL ARGUMENTS...`. The unit `mesh` behaves like packaging/systemd/mesh.service.
"""

import os
import select
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from agent.system.syscalls import pidfd_open, pidfd_send_signal

PID_FILE = Path("/var/lib/mesh.pid")
LOG = Path("/var/log/mesh.journal")
LOGS_DIRECTORY = Path("/var/log/mesh")
DROP_INS = Path("/etc/systemd/system/mesh.service.d")
TIMEOUT_START_S = 90
TIMEOUT_STOP_S = 20


def _signal(number: int, *, wait_s: float = 0) -> bool:
    """Send a signal to the agent, but not to its workers. Return True if the agent still runs after `wait_s`."""
    with suppress(FileNotFoundError, ProcessLookupError):
        process = pidfd_open(int(PID_FILE.read_text()))
        pidfd_send_signal(process, number)
        return not select.select([process], [], [], wait_s)[0]
    return False


def _start(*, wait: bool) -> None:
    """Start the agent unless it runs, and wait until it reports readiness, as `Type=notify` does."""
    if _signal(0):
        return
    LOGS_DIRECTORY.mkdir(exist_ok=True)
    lines = [line for path in sorted(DROP_INS.glob("*.conf")) for line in path.read_text().splitlines()]
    variables = dict(line.split("=", 2)[1:] for line in lines if line.startswith("Environment="))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, LOG.open("ab") as log:
        notifications.bind(f"\0notify-{os.getpid()}")
        notify = {"NOTIFY_SOCKET": f"@notify-{os.getpid()}"} if wait else {}
        agent = subprocess.Popen(
            ["mesh", "agent", "-config-dir", "/etc/mesh.d"],
            env={"PATH": os.environ["PATH"], "LANG": "C.UTF-8", **variables, **notify},
            cwd="/",
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        PID_FILE.write_text(str(agent.pid))
        ended = pidfd_open(agent.pid)
        while wait:
            if select.select([notifications, ended], [], [], TIMEOUT_START_S)[0] != [notifications]:
                sys.exit(f"Job for mesh.service failed.\n{LOG.read_text()[-3000:]}")
            wait = b"READY=1" not in notifications.recv(4096)


def systemctl(*arguments: str) -> None:
    verb, *units = (argument for argument in arguments if not argument.startswith("-"))
    assert verb == "daemon-reload" or units == ["mesh"], arguments
    if verb in ("cat", "reset-failed") or (verb == "enable" and "--now" not in arguments):
        return
    if verb in ("enable", "disable") and "--now" in arguments:
        verb = "start" if verb == "enable" else "stop"
    assert verb in ("start", "stop", "restart", "reload", "daemon-reload"), arguments
    if verb == "reload" and not _signal(0):
        sys.exit("mesh.service is not active, cannot reload.")
    if verb == "reload":
        with LOG.open("ab") as log:
            if subprocess.run(["mesh", "reload", f"-pid={PID_FILE.read_text()}"], stdout=log, stderr=log).returncode:
                sys.exit("Job for mesh.service failed.")
    if verb in ("stop", "restart") and _signal(signal.SIGTERM, wait_s=TIMEOUT_STOP_S):
        _signal(signal.SIGKILL, wait_s=TIMEOUT_STOP_S)
    if verb in ("start", "restart"):
        _start(wait="--no-block" not in arguments)


def journalctl(*arguments: str) -> None:
    assert arguments[:2] == ("-u", "mesh"), arguments
    sys.stdout.write(LOG.read_text())


def scp(*arguments: str) -> None:
    """Copy files to `HOST:`, which is that host's home directory."""
    *sources, target = arguments
    assert target.endswith(":"), arguments
    for source in sources:
        shutil.copy(source, Path.home().parents[1] / target[:-1] / "home")


if __name__ == "__main__":
    {"systemctl": systemctl, "journalctl": journalctl, "scp": scp}[sys.argv[1]](*sys.argv[2:])
