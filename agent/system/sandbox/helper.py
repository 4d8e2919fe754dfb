"""The process that acts for confined workers. It imports only a few standard modules, so that it stays small.

A request is one packet of NUL-separated fields, with a socket for the reply attached. A reply is an error number, or 0,
followed by fields and perhaps a descriptor. The helper does not trust requests, and uses only paths that were granted
for that operation. Grants are its arguments, or datagrams from the agent, on sockets that no worker can reach.

It exits when the last worker has closed the socket for requests.
"""

import errno
import os
import select
import signal
import socket
import sys
import threading
from contextlib import suppress

PACKET_BYTES_MAX = 65_536
ADDRESSES_MAX = 512  # of one lookup, so that they fit in a packet
REQUESTS_MAX = 512  # in flight for each operation, so that slow lookups delay no file
# Each operation takes one path, except for RESOLVE.
APPEND, READ, TEMPORARY, CONNECT, UNLINK, RESOLVE = "append", "read", "temporary", "connect", "unlink", "resolve"


def pack(*fields: object) -> bytes:
    """Encode a packet."""
    return os.fsencode("\0".join(map(str, fields)))


def unpack(packet: bytes) -> list[str]:
    """Decode a packet."""
    return os.fsdecode(packet).split("\0")


def perform(operation: str, path: str) -> list[int]:
    """Perform an operation on a path, and return the new descriptor, if it has one. Raises OSError."""
    if operation == APPEND:
        return [os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOCTTY | os.O_NONBLOCK, 0o640)]
    if operation == READ:
        return [os.open(path, os.O_RDONLY | os.O_NOCTTY)]
    if operation == TEMPORARY:
        import tempfile  # only here, since few workers buffer large bodies

        with tempfile.TemporaryFile(buffering=0, dir=path or None) as file:
            return [os.dup(file.fileno())]
    if operation == CONNECT:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as sock:
            sock.connect(path)
            return [sock.detach()]
    assert operation == UNLINK
    os.unlink(path)
    return []


def _resolve(host: str, port: str, *numbers: str) -> list[str]:
    found = socket.getaddrinfo(os.fsencode(host), port or None, *map(int, numbers))[:ADDRESSES_MAX]
    return [" ".join(map(str, (int(family), int(kind), protocol, *to))) for family, kind, protocol, _, to in found]


class _Helper:
    def __init__(self, requests: socket.socket, agents: list[socket.socket], grants: list[str]) -> None:
        self._requests = requests
        self._agents = agents
        self._grants = set(grants)  # each is OPERATION=PATH
        operations = APPEND, READ, TEMPORARY, CONNECT, UNLINK, RESOLVE
        self._slots = {operation: threading.Semaphore(REQUESTS_MAX) for operation in operations}

    def run(self) -> None:
        poller = select.poll()
        for sock in (self._requests, *self._agents):
            poller.register(sock, select.POLLIN)
        while True:
            ready = dict(poller.poll())
            if granting := [sock for sock in self._agents if sock.fileno() in ready]:  # a grant precedes its use
                self._grants.update(unpack(granting[0].recv(PACKET_BYTES_MAX)))
                continue
            packet, descriptors, _, _ = socket.recv_fds(self._requests, PACKET_BYTES_MAX, 1)
            if not packet:
                return
            for descriptor in descriptors:
                self._start(socket.socket(fileno=descriptor), *unpack(packet))

    def _start(self, reply: socket.socket, operation: str, *fields: str) -> None:
        if operation in self._slots and self._slots[operation].acquire(blocking=False):
            try:
                threading.Thread(target=self._respond, args=(reply, operation, *fields), daemon=True).start()
            except RuntimeError:  # the limit on tasks is reached
                self._slots[operation].release()
            else:
                return
        reply.close()

    def _respond(self, reply: socket.socket, operation: str, *fields: str) -> None:
        packet, descriptors = self._execute(operation, *fields)
        try:
            reply.settimeout(0)
            socket.send_fds(reply, [packet], descriptors)
        except OSError:
            pass  # the worker no longer waits
        finally:
            for descriptor in (reply.detach(), *descriptors):
                os.close(descriptor)
            self._slots[operation].release()

    def _execute(self, operation: str, *fields: str) -> tuple[bytes, list[int]]:
        try:
            if operation == RESOLVE:
                return pack(0, *_resolve(*fields)), []
            (path,) = fields
            if f"{operation}={path}" not in self._grants:
                return pack(errno.EACCES, "the agent has not granted the worker this path"), []
            return pack(0), perform(operation, path)
        except OSError as error:
            return pack(error.errno or errno.EINVAL, error.strerror or error), []
        except ValueError, TypeError, OverflowError:
            return pack(errno.EINVAL, "the request is invalid"), []


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):  # sent to all of a service
        signal.signal(number, signal.SIG_IGN)
    if "INVOCATION_ID" in os.environ:  # `agent.system.program` explains the name
        with suppress(OSError), open("/proc/self/comm", "w") as _file:
            _file.write("(mesh-helper)")
    _sockets = [socket.socket(fileno=int(text)) for text in sys.argv[1].split(",")]
    _Helper(_sockets[0], _sockets[1:], sys.argv[2:]).run()
