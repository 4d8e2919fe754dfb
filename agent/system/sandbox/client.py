"""The operations that a confined worker leaves to its `helper`. Any other process performs them itself.

They block, may be called from any thread, and raise OSError.
"""

import contextlib
import errno
import os
import select
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from agent.system.memory_files import as_path
from agent.system.sandbox import helper
from agent.system.sandbox.helper import PACKET_BYTES_MAX, READ, RESOLVE, UNLINK, pack, perform, unpack

FILE_TIMEOUT_S: Final = 5.0  # includes the helper's start on a busy host
LOOKUP_TIMEOUT_S: Final = 60.0  # above the resolver's own

_getaddrinfo = socket.getaddrinfo
_channel: list[socket.socket] = []  # to the helper, if there is one; a sandbox applies to the whole process


def grants_socket(control: Path) -> Path:
    """Return the socket on which the helper of the worker with this control socket receives grants."""
    return control.with_suffix(".help")


def send_grants(control: Path, grants: Iterable[str]) -> None:
    """Allow a worker further operations, each as OPERATION=PATH. The agent calls this, and it never blocks."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.sendto(pack(*grants), str(grants_socket(control)))


def start_helper(controls: Sequence[Path], grants: Iterable[str]) -> subprocess.Popen[bytes]:
    """Start the helper of this process and of those that it forks, and send all their lookups to it."""
    with contextlib.ExitStack() as stack:
        own, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        numbers = [stack.enter_context(theirs).fileno()]
        for path in map(grants_socket, controls):
            sock = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            path.unlink(missing_ok=True)
            sock.bind(str(path))  # in a directory that only this user can enter
            path.chmod(0o600)
            numbers.append(sock.fileno())
        python = sys.executable, "-S", "-I" if sys.flags.isolated else "-P"
        command = [*python, helper.__file__, ",".join(map(str, numbers)), *grants]
        process = subprocess.Popen(command, pass_fds=numbers, start_new_session=True)
    own.settimeout(FILE_TIMEOUT_S)
    _channel.append(own)
    socket.getaddrinfo = _resolve  # type: ignore[assignment]  # for Trio and httpx alike
    return process


def has_lost_helper() -> bool:
    """Return whether this process had a helper that has exited."""
    poller = select.poll()
    for sock in _channel:
        poller.register(sock, select.POLLHUP)
    return bool(poller.poll(0))


def open_path(operation: str, path: str) -> int:
    """Return the descriptor from one of the helper's operations."""
    descriptors = _perform(operation, path)
    if not descriptors:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    return descriptors[0]


def discard(path: Path) -> None:
    """Delete a file if that is possible."""
    with contextlib.suppress(OSError):
        _perform(UNLINK, str(path))


@contextlib.contextmanager
def readable_copy(*paths: str) -> Iterator[str]:
    """Yield a path at which OpenSSL can read the concatenation of these PEM files."""
    parts = []
    for path in paths:
        with open(open_path(READ, path), "rb") as file:
            parts.append(file.read())
    with as_path(b"\n".join(parts), None) as copy:
        yield copy


def _perform(operation: str, path: str) -> list[int]:
    return _call(FILE_TIMEOUT_S, operation, path)[1] if _channel else perform(operation, path)


def _resolve(
    host: bytes | str | None, port: int | str | None, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
) -> Sequence[object]:
    if host is None or flags & socket.AI_NUMERICHOST:  # Trio tries this first, on the event loop
        return _getaddrinfo(host, port, family, type, proto, flags)
    name = os.fsdecode(host if isinstance(host, bytes) else host.encode("idna"))
    rows, _ = _call(LOOKUP_TIMEOUT_S, RESOLVE, name, port or "", int(family), int(type), proto, int(flags))
    return [(*map(int, row[:3]), "", (row[3], *map(int, row[4:]))) for row in map(str.split, rows)]


def _call(timeout_s: float, *fields: object) -> tuple[list[str], list[int]]:
    own, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with own:
        own.settimeout(timeout_s)
        try:
            with theirs:
                socket.send_fds(_channel[0], [pack(*fields)], [theirs.fileno()])
            packet, descriptors, _, _ = socket.recv_fds(own, PACKET_BYTES_MAX, 1)
        except TimeoutError, ConnectionError:
            packet = b""
    if not packet:
        raise OSError(errno.EIO, "the worker's helper process did not respond")
    code, *results = unpack(packet)
    if int(code):
        raise (socket.gaierror if int(code) < 0 else OSError)(int(code), *results)
    return results, descriptors
