"""The installed agent: its files, and its process under systemd or in the background."""

import grp
import os
import pwd
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click

from agent.cli.common.client import LOCAL_ADDRESS, Api, CallFailed, connect, require_installed_agent
from agent.cli.common.installation import (
    CONFIG_DIR,
    CREDENTIAL,
    DATA_DIR,
    LOG_FILE,
    host_token,
    start_advice,
)
from agent.cli.common.platform import require_linux
from agent.cli.setup.changes import Changes
from agent.cli.setup.contents import AGENT_FILE, Settings, as_file
from agent.system.net.blocking_http import Session
from agent.system.process import LOCK_FILE
from agent.system.progress import run_process, timeout_steps
from agent.system.systemd.init_system import has_systemd
from agent.system.systemd.reload_requests import request_reload
from mesh.errors import Refused

WAIT_S: Final = 120.0  # for each step; a new server must first receive the whole state
_EXTENDED_S_MIN: Final = 60.0  # a command goes on after a shorter wait, so a slow host does not extend that
_POLL_S: Final = 0.1
_USER: Final = "mesh"
_LOG_LINES: Final = 10
_NET_BIND_SERVICE: Final = 10  # the capability's number
_DROP_IN: Final = Path("/etc/systemd/system/mesh.service.d/gateway-ports.conf")
_DROP_IN_TEXT: Final = (
    "[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE\n"
)
_WITHOUT_ROOT: Final = {
    "init": "run `mesh agent -server -bootstrap-secure -data-dir DIR`",
    "join": "pass the token to `mesh agent -join-token TOKEN -data-dir DIR`",
    "service add": "register the service over the HTTP API, with a token from `mesh service token`",
    "operator raft recover": "list the surviving servers in raft/peers.json in their data directories",
}


def require_root() -> None:
    require_linux(command := click.get_current_context().command_path.partition(" ")[2])
    if os.geteuid():
        other = f". Without root, {_WITHOUT_ROOT[command]}" if command in _WITHOUT_ROOT else ""
        raise Refused(f"`{click.get_current_context().command_path}` needs root; run it with sudo{other}")


def connect_here() -> Api:
    """Return a client for the agent that the flags specify, which must be this host's. Needs root."""
    require_root()
    if not (api := connect()).is_here:
        raise Refused(
            f"this command changes this host, but -http-addr, the environment or `mesh context` names {api.address}"
        )
    return api


def connect_new(token: str) -> Api:
    """Return a client for the agent that is being set up, whatever the environment specifies."""
    http = Session(f"http://{LOCAL_ADDRESS}", WAIT_S)
    http.before_request = require_installed_agent
    click.get_current_context().call_on_close(http.close)
    api = Api(http, LOCAL_ADDRESS, {})
    api.use_token(token)
    return api


def wait_for[T](what: str, condition: Callable[[], T | None], timeout_s: float = WAIT_S) -> T:
    """Poll until `condition` returns a true value. Raise Refused, with the last API error, after `timeout_s`."""
    deadline, reason = time.monotonic(), ""
    for step_s in timeout_steps(timeout_s) if timeout_s >= _EXTENDED_S_MIN else (timeout_s,):
        deadline += step_s
        while time.monotonic() < deadline:
            try:
                if found := condition():
                    return found
                reason = ""
            except CallFailed as error:
                reason = f": {error}"
            time.sleep(_POLL_S)
    raise Refused(f"waited {timeout_s:g} s in vain for {what}{reason}")


def create_recovery_key(api: Api) -> None:
    """Create the key that encrypts backups. The command must print it before it ends."""
    wait_for("the recovery key", lambda: api.attempt("PUT", "/v1/operator/backups/key").is_success)


def wait_for_host_token() -> Api:
    """Wait until the agent has stored a token for root that the servers know. Return a client that sends it."""
    api = connect_new("")

    def is_valid() -> bool:
        api.use_token(secret := host_token())
        return bool(secret) and api.attempt("GET", "/v1/acl/token/self").is_success

    wait_for("this host's ACL token", is_valid)
    return api


def write_settings(changes: Changes, path: Path, settings: Settings, secret: str = "") -> None:
    """Write a configuration file that only root and the agent can read."""
    group = -1
    with suppress(KeyError):
        group = grp.getgrnam(_USER).gr_gid
    changes.make_folder(CONFIG_DIR, 0o750, (-1, group))
    changes.write(path, as_file(settings), 0o640, group=group, secret=secret)


def store_credential(changes: Changes, secret: str) -> None:
    changes.make_folder(CREDENTIAL.parent, 0o700)
    changes.write(CREDENTIAL, f"{secret}\n", 0o600, secret=secret)


def update_settings(changes: Changes, settings: Settings) -> None:
    """Replace the agent's main file, and restart the agent. Undoing this stops it only if it did not run."""
    changes.on_failure(_stop if _pid() is None else _restart)
    write_settings(changes, AGENT_FILE, settings, settings.get("encrypt", ""))
    restart(changes)


def stop(changes: Changes) -> None:
    """Stop the agent, but not its workers. Undoing this starts it again."""
    changes.on_failure(_stop if _pid() is None else _restart)
    changes.make("Stop the agent", _stop)


def wait_for_leader(timeout_s: float = WAIT_S) -> None:
    api = connect_new("")
    wait_for("a leader", lambda: api.attempt("GET", "/v1/status/leader").json(), timeout_s)


def start_new(changes: Changes, fill: Callable[[], object] = tuple) -> None:
    """Start the agent for the first time, and wait until it is ready. Undoing this erases its data.

    `fill` may first write to the empty data directory.
    """
    changes.make_folder(DATA_DIR, 0o700, _account())
    changes.on_failure(_erase_data)
    fill()
    if not has_systemd():
        changes.make_folder(LOG_FILE.parent, 0o750, _account())
        if not LOG_FILE.exists():
            changes.on_failure(partial(LOG_FILE.unlink, missing_ok=True))
    changes.on_failure(_stop)
    changes.make("Start the agent", _restart)


def restart(changes: Changes) -> None:
    changes.make("Restart the agent", _restart)


def keep_running(changes: Changes) -> None:
    """Start the agent unless it runs, and have systemd start it at boot."""
    if not changes.dry_run and _pid() is None:
        changes.on_failure(_stop)
        changes.make("Start the agent", _restart)
    if has_systemd():
        changes.make("Enable mesh.service", partial(systemctl, "enable", "mesh"))
    else:
        command = f"mesh agent -config-dir {CONFIG_DIR}"
        click.echo(f"Note: without systemd, the agent logs to {LOG_FILE}. Have `{command}` run at boot.", err=True)


@contextmanager
def reloading(changes: Changes) -> Iterator[None]:
    """Reload the agent after the block has changed its files, and again after those changes are undone."""
    is_applied = False

    def restore() -> None:
        with nullcontext() if is_applied else suppress(Refused):  # another file may be the invalid one
            _reload()

    changes.on_failure(restore)
    yield
    changes.make("Reload the agent", _reload)
    is_applied = True


def _reload() -> None:
    """Make the agent read its files again. Raise MeshError if it rejects them."""
    if (pid := _pid()) is None:
        raise Refused(f"no agent is running with {DATA_DIR}. {start_advice()}")
    request_reload(pid)


def allow_port(changes: Changes, port: int, advice: str = "use -port 80=8080 -port 443=8443") -> None:
    """Give the agent the capability to listen on a privileged port, unless it can do so already."""
    if port >= int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) or (pid := _pid()) is None:
        return
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    if int(status["CapEff"], 16) >> _NET_BIND_SERVICE & 1:
        return
    if not has_systemd():
        raise Refused(f"the agent lacks CAP_NET_BIND_SERVICE for port {port}; {advice}")
    changes.on_failure(_restart)
    changes.make_folder(_DROP_IN.parent, 0o755)
    changes.write(_DROP_IN, _DROP_IN_TEXT, 0o644)
    restart(changes)


def systemctl(*arguments: str) -> None:
    """Run systemctl. Raise Refused if it fails."""
    try:
        result = run_process(["systemctl", *arguments], WAIT_S)
    except subprocess.TimeoutExpired:
        raise Refused(f"`systemctl {' '.join(arguments)}` did not finish within {WAIT_S:g} s") from None
    if result.returncode:
        raise Refused(f"`systemctl {' '.join(arguments)}` failed: {result.stderr.strip()}")


def _account() -> tuple[int, int]:
    """Return the agent's user ID and group ID. Without its user, as after `pip install`, it runs as root."""
    try:
        user = pwd.getpwnam(_USER)
    except KeyError:
        return 0, 0
    return user.pw_uid, user.pw_gid


def _pid() -> int | None:
    """Return the ID of the process that holds the data directory's lock, if there is one."""
    lock = DATA_DIR / LOCK_FILE
    with suppress(OSError, ValueError, IndexError):
        pid = int(lock.read_text().split()[0])
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():  # another process may have the ID of a stopped agent
            with suppress(FileNotFoundError):
                if descriptor.samefile(lock):
                    return pid
    return None


def _restart() -> None:
    try:
        if has_systemd():
            systemctl("daemon-reload")
            with suppress(Refused):  # a unit that was started without a configuration has reached its start limit
                systemctl("reset-failed", "mesh")
            systemctl("restart", "mesh")
        else:
            _stop()
            _start_in_background()
    except Refused as error:
        raise Refused(f"{error}\nThe agent's log ends with:\n{_log_end()}") from error


def open_log() -> BinaryIO:
    """Open the agent's log for appending. Its folder belongs to the agent's user, so root must follow no link there."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    return open(os.open(LOG_FILE, flags, 0o640), "ab")


def _start_in_background() -> None:
    """Start the agent, and wait until it reports readiness as it would to systemd."""
    user, group = _account()
    name = f"mesh-start-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, open_log() as log:
        notifications.bind(f"\0{name}")
        agent = subprocess.Popen(
            [sys.executable, "-m", "agent", "agent", "-config-dir", CONFIG_DIR],
            env={"PATH": os.defpath, "LANG": "C.UTF-8", "NOTIFY_SOCKET": f"@{name}"},
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            user=user,
            group=group,
            extra_groups=(),
            umask=0o077,
            start_new_session=True,
        )

        def is_ready() -> bool:
            if agent.poll() is not None:
                raise Refused("the agent did not start")
            return bool(select.select([notifications], [], [], 0)[0]) and b"READY=1" in notifications.recv(4096)

        try:
            wait_for("the agent to start", is_ready)
        except BaseException:
            agent.kill()  # it may not hold the lock yet, by which `_stop` finds it
            agent.wait()
            raise


def _stop() -> None:
    if has_systemd():
        systemctl("stop", "mesh")
    elif (pid := _pid()) is not None:
        os.kill(pid, signal.SIGTERM)
        wait_for("the agent to stop", lambda: _pid() is None)


def _erase_data() -> None:
    for path in DATA_DIR.iterdir():
        if path.name == "lost+found":
            continue
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def _log_end() -> str:
    with suppress(OSError, subprocess.SubprocessError):
        if not has_systemd():
            return "\n".join(LOG_FILE.read_text(errors="replace").splitlines()[-_LOG_LINES:])
        command = ["journalctl", "-u", "mesh", f"--lines={_LOG_LINES}", "--output=cat"]
        return subprocess.check_output(command, text=True, errors="replace", timeout=WAIT_S).rstrip()
    return "(it cannot be read)"
