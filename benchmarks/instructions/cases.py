"""The four kinds of calls, each with its client, its application and its rules."""

import socket
from collections.abc import Callable, Iterator
from functools import partial

import httptools
from msgspec import Struct

from benchmarks import grpc_peer
from benchmarks.instructions.lockstep import TURN_S, Handler, Lockstep
from benchmarks.peers import BODY
from benchmarks.realistic import user_token
from benchmarks.realistic.clients import Client, GrpcClient, Http1Client
from benchmarks.realistic.workloads import GRPC, HTTP, Request, Workload

USERS = 2  # few, so that the warm-up fills the JWT cache of every sidecar
# Callers start the sampled traces, so their number does not depend on the worker's random numbers. The first calls
# are all traced, because a service's first span costs more.
TRACED_FIRST, TRACED_EVERY = 300, 100
_MESSAGE = bytes(64)
_REALISTIC_HEADERS = (
    'Server: nginx\r\nContent-Type: application/json\r\netag: W/"{0:032x}"\r\n'
    "set-cookie: seen={0}; Path=/; HttpOnly\r\ncache-control: private, max-age=0\r\n"
    "vary: Accept-Encoding, Cookie\r\nx-content-type-options: nosniff\r\n"
)


def _receive(sock: socket.socket) -> bytes:
    if not (data := sock.recv(65536)):
        raise ConnectionError("the connection was closed")
    return data


class HttpApplication:
    """The handler of an HTTP/1.1 connection. `headers` is a template for the response's number."""

    def __init__(self, sock: socket.socket, headers: str = "", body: bytes = b"") -> None:
        self._sock, self._headers, self._body = sock, headers, body
        self._parser = httptools.HttpRequestParser(self)
        self._number = sock.getpeername()[1] << 32  # differs between connections

    def __call__(self) -> None:
        self._parser.feed_data(_receive(self._sock))

    def on_message_complete(self) -> None:
        self._number += 1
        head = f"HTTP/1.1 200 OK\r\nDate: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: {len(self._body)}\r\n"
        self._sock.sendall(f"{head}{self._headers.format(self._number)}\r\n".encode() + self._body)


def _send_requests(
    protocol: Client, workload: Workload | None, worker: Lockstep, address: tuple[str, int], count: int
) -> Iterator[None]:
    if workload:
        requests = workload.requests([user_token(user) for user in range(USERS)], count, seed=0)
        for number, request in enumerate(requests, 1):
            if number <= TRACED_FIRST or number % TRACED_EVERY == 0:
                request.headers["traceparent"] = f"00-{number:032x}-{number:016x}-01"
    else:
        requests = [Request("/", {})] * count
    sock = socket.create_connection(address, TURN_S)
    client, completed = protocol(sock), []
    worker.watch(sock, lambda: completed.extend(client.receive()))
    for request in protocol.encode(requests):
        sock.sendall(request)
        worker.until(lambda: completed)
        completed.clear()
        yield
    assert client.statuses() == [protocol.OK] * count, f"the responses had the statuses {set(client.statuses())}"


def _open_connections(worker: Lockstep, address: tuple[str, int], count: int) -> Iterator[None]:
    def exchange(sock: socket.socket) -> None:
        received = bytearray()
        worker.watch(sock, lambda: received.extend(_receive(sock)))
        sock.sendall(_MESSAGE)
        worker.until(lambda: received == _MESSAGE)
        sock.shutdown(socket.SHUT_WR)
        worker.until(lambda: sock.fileno() < 0)

    for _ in range(count):
        exchange(socket.create_connection(address, TURN_S))
        yield


class Case(Struct, frozen=True, kw_only=True):
    """One kind of call. `client` yields after each call. Without a `workload`, there is one service and no rule."""

    title: str
    client: Callable[[Lockstep, tuple[str, int], int], Iterator[None]]
    application: Callable[[socket.socket], Handler]
    workload: Workload | None = None


CASES = {
    "tiny": Case(
        title="Tiny request",
        client=partial(_send_requests, Http1Client, None),
        application=partial(HttpApplication, headers="Content-Type: text/plain\r\n", body=BODY),
    ),
    "realistic": Case(
        title="Realistic request",
        client=partial(_send_requests, Http1Client, HTTP),
        application=partial(HttpApplication, headers=_REALISTIC_HEADERS, body=b"x" * 4096),
        workload=HTTP,
    ),
    "grpc": Case(
        title="gRPC call",
        client=partial(_send_requests, GrpcClient, GRPC),
        application=lambda sock: grpc_peer.ServerConnection(sock).serve,
        workload=GRPC,
    ),
    "tcp": Case(
        title="New TCP connection",
        client=_open_connections,
        application=lambda sock: lambda: sock.sendall(_receive(sock)),
    ),
}
