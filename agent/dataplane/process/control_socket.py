"""The Unix socket on which a worker accepts its agent's connection."""

import os
import socket
import stat
from pathlib import Path

import trio

from agent.system.sandbox.client import discard, grants_socket
from mesh.errors import ConfigError


def is_same_file(path: str, made: os.stat_result) -> bool:
    """Return True if `path` is still the file `made`. After a deletion, another worker's socket may have its name."""
    try:
        return os.path.samestat(os.stat(path), made)
    except FileNotFoundError:
        return False
    except OSError:
        return True  # unknown, so keep serving


def remove_control_socket(path: str, made: os.stat_result) -> None:
    """Delete the socket file, unless it belongs to another worker by now."""
    if is_same_file(path, made):
        discard(grants_socket(Path(path)))
        discard(Path(path))


def bind_control_socket(path: Path) -> trio.SocketListener:
    """Bind the control socket with mode 0600, replacing the file of a dead worker.

    Raises ConfigError if a running worker uses it, or if it cannot be bound.
    """
    probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        probe.settimeout(1.0)
        probe.connect(str(path))
    except FileNotFoundError, ConnectionRefusedError:
        pass
    except OSError as error:
        raise ConfigError(f"the control socket {path} cannot be used: {error.strerror or error}") from error
    else:
        raise ConfigError(f"another worker already listens on {path}")
    finally:
        probe.close()
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    before = os.umask(0o177)
    try:
        if path.exists() and stat.S_ISSOCK(path.stat().st_mode):
            path.unlink()
        sock.bind(str(path))
        sock.listen(8)
    except OSError as error:
        sock.close()
        raise ConfigError(f"the control socket {path} cannot be bound: {error.strerror or error}") from error
    finally:
        os.umask(before)
    sock.settimeout(0)
    return trio.SocketListener(trio.socket.from_stdlib_socket(sock))
