"""The paths of an installed agent, and the ACL tokens that are stored for the commands of root and the agent's user."""

import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from agent.common.parsing.secret_files import read_secret
from agent.system.systemd.init_system import INSTALLED_CONFIG_DIR, INSTALLED_DATA_DIR, has_systemd
from mesh.errors import ConfigError
lazy from agent.system.net.socket_table import listening_sockets

CONFIG_DIR: Final = Path(INSTALLED_CONFIG_DIR)
DATA_DIR: Final = Path(INSTALLED_DATA_DIR)
LOG_FILE: Final = Path("/var/log/mesh/agent.log")  # only without systemd
UNIT: Final = Path("/etc/systemd/system/mesh.service")  # without the package, which creates CONFIG_DIR
CREDENTIAL: Final = CONFIG_DIR / "operator/token"  # agents do not read subdirectories
HOST_TOKEN: Final = DATA_DIR / "host-token"  # the agent writes it
_TOKEN_BYTES_MAX: Final = 256
OWN_AGENT: Final = "mesh.own-agent"  # in click's `meta`: the token file and the user of an agent that is not installed

RENEWAL_ADVICE: Final = (
    "run `mesh acl host-tokens enable` on the first server, so that root needs none, or pass a token with -token-file"
)
EXPIRED_CREDENTIAL: Final = f"ACL token in {CREDENTIAL} has expired or was deleted"


def stored_token() -> str:
    """Return the operator's stored ACL token, or else the host's, or "" if this user can read neither."""
    try:
        return read_secret(CREDENTIAL) or host_token()
    except ConfigError as error:
        if error.__cause__ is None:  # readable, but invalid
            raise click.ClickException(str(error)) from None
        return host_token()


def host_token() -> str:
    """Return the host's own ACL token, or "". Its folder belongs to the agent's user, so root follows no link there."""
    path, user = _own_agent() or (HOST_TOKEN, None)
    if sys.platform == "linux":
        with suppress(OSError, ValueError), open(os.open(path, os.O_NOFOLLOW | os.O_NONBLOCK), "rb", 0) as file:
            if user in (None, os.fstat(file.fileno()).st_uid):  # an agent must not get the file of another user
                return (file.read(_TOKEN_BYTES_MAX) or b"").decode("ascii").strip()
    return ""


def _own_agent() -> tuple[Path, int] | None:
    context = click.get_current_context(silent=True)
    return context.meta.get(OWN_AGENT) if context else None


def unknown_stored_token() -> tuple[str, str]:
    """Return the cause and the fix for a stored token that the servers do not know."""
    if not host_token():
        return EXPIRED_CREDENTIAL, RENEWAL_ADVICE
    fix = "try again, since a member obtains a new one; if this host was revoked or removed, join it again"
    return "ACL token of this host was deleted", fix


def offline_advice() -> str:
    """Return what to check while no server can verify the caller's ACL token, and how to read the agent meanwhile."""
    if needs_root():
        return "that the servers run; as root, commands can read this agent without them"
    if stored_token():
        return "that the servers run; the host's own token, from `mesh acl host-tokens enable`, needs none"
    return (
        "that the servers run and that -retry-join lists them, or use the agent's recovery token "
        "(acl.tokens.agent_recovery), which needs no server"
    )


def listening_users(port: int) -> set[int]:
    """Return the IDs of the users whose sockets could accept a connection to this port of 127.0.0.1."""
    addresses = ("127.0.0.1", "0.0.0.0", "::ffff:127.0.0.1", "::ffff:0.0.0.0", "::")
    if sys.platform == "linux":
        from agent.system.net.listening import listeners  # late: only root's commands get here

        with suppress(OSError):  # not every kernel has this query, but /proc walks the table of all connections
            found = (own for family in (socket.AF_INET, socket.AF_INET6) for own in listeners(family, only_port=port))
            if users := {own.user_id for own in found if own.port == port and own.address in addresses}:
                return users
    return {row.user_id for row in listening_sockets("tcp", "tcp6") if row.port == port and row.address in addresses}


def agent_users() -> set[int]:
    """Return the IDs of the users that can read the agent's secrets anyway: root, and the data directory's owner."""
    if own := _own_agent():
        return {own[1]}
    return {0, DATA_DIR.stat().st_uid} if DATA_DIR.exists() else {0}


def needs_root() -> bool:
    """Return whether an agent is installed, and this user could not read its stored token."""
    return CONFIG_DIR.is_dir() and os.geteuid() != 0 and not _own_agent()


def start_advice() -> str:
    """Return how to start the installed agent, or "" if none is installed."""
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return "This pod's agent is starting or failing, or the pod has none: see `kubectl logs`."
    try:
        is_configured = any(path.is_file() for path in CONFIG_DIR.iterdir())
    except PermissionError:
        is_configured = True
    except OSError:
        if not UNIT.exists():
            return ""
        is_configured = True  # the unit names another directory
    if not is_configured:
        return "This host is in no cluster yet: run `mesh init` to start one, or `mesh join TOKEN`."
    if has_systemd():
        return (
            "This host's agent is stopped, starting or failing: see `journalctl -u mesh`, and `systemctl start mesh`."
        )
    return f"This host's agent is not running: start it with `mesh agent -config-dir {CONFIG_DIR}`."
