"""20,000 open WebSockets through a gateway and two sidecars, with the default limits.

    client -> gateway -> mTLS -> sidecar of `front` -> mTLS -> sidecar of `chat` -> application

The bar: all stay open, and a page beside them is served. The agent gets as many workers as the open file limit needs.
"""

import argparse
import math
import multiprocessing
import resource
import select
import socket
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from benchmarks.peers import MTLS_HOP, InstalledAgent, Peer
from benchmarks.sidecar_pairs import verdict
from tests.support.gateways.gateway_agent import GatewayMesh
from tests.support.gateways.gateway_api import gateway, listener, route, to
from tests.support.host.loopback import loopback_address

PORT, APPLICATION_PORT = 8000, 8080
EACH_PROCESS = 5000  # WebSockets of a client or an application process
EACH_ADDRESS = 500  # well within a gateway's limit for one client
SIDECAR_SOCKETS = 6  # for each WebSocket
CONCURRENT_HANDSHAKES = 4  # of each client process
IP_BIND_ADDRESS_NO_PORT = 24
QUIET_S = 30.0
PAGES = 100
UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
HANDSHAKE = b"GET /ws HTTP/1.1\r\nHost: chat\r\n%bSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: %b==\r\n\r\n" % (
    UPGRADE, b"A" * 22,
)  # fmt: skip
PING, PONG = b"\x89\x80mask", b"\x8a\x00"
RESPONSES = {HANDSHAKE[:6]: b"HTTP/1.1 101 Switching Protocols\r\n%b\r\n" % UPGRADE, PING: PONG}
PAGE = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\npage"


def serve(address):
    """Accept WebSockets, respond to their pings, and serve a page."""
    server = socket.create_server((address, APPLICATION_PORT), backlog=4096, reuse_port=True)
    poller, sockets = select.epoll(), {}
    poller.register(server, select.EPOLLIN)
    while True:
        for descriptor, _ in poller.poll():
            if descriptor == server.fileno():
                sock = server.accept()[0]
                sockets[sock.fileno()] = sock
                poller.register(sock, select.EPOLLIN)
                continue
            with suppress(OSError):
                if data := sockets[descriptor].recv(65536):
                    sockets[descriptor].sendall(RESPONSES.get(data[:6], PAGE))
                    continue
            sockets.pop(descriptor).close()


def _exchange(sock, data):
    try:
        sock.sendall(data)
        return sock.recv(65536)
    except OSError as error:
        return repr(error).encode()


def hold(address, sources, pipe):
    """Open a WebSocket from each source and report the failures. Later, report how many respond to a ping."""

    def connect(source):
        sock = socket.socket()
        sock.settimeout(60)
        sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)  # a bound port is lost to the proxies too
        sock.bind((source, 0))
        sock.connect((address, PORT))
        return sock, _exchange(sock, HANDSHAKE)

    with ThreadPoolExecutor(CONCURRENT_HANDSHAKES) as pool:
        opened = list(pool.map(connect, sources))
        pipe.send([response for _, response in opened if not response.startswith(b"HTTP/1.1 101")])
        pipe.recv()
        pipe.send(sum(pool.map(lambda one: _exchange(one[0], PING) == PONG, opened)))


def _start(stack, target, *arguments):
    process = multiprocessing.Process(target=target, args=arguments)
    process.start()
    stack.callback(process.terminate)


def _register_front(mesh):
    """Register a service whose application is its own upstream, so that its sidecar passes each request on."""
    address = loopback_address()
    upstream = {"DestinationName": "chat", "LocalBindAddress": address, "LocalBindPort": APPLICATION_PORT}
    proxy = {"LocalServiceAddress": address, "Upstreams": [upstream]}
    sidecar = {"Port": 21000, "Check": {"TTL": "24h", "Status": "passing"}, "Proxy": proxy}
    body = {"Name": "front", "Address": address, "Port": APPLICATION_PORT, "Connect": {"SidecarService": sidecar}}
    mesh.agent.put("/v1/agent/service/register", body)


def _measure(stack, mesh, count):
    """Return whether the bar is met."""
    application = mesh.backend("chat", echo=False)
    for _ in range(math.ceil(count / EACH_PROCESS)):
        _start(stack, serve, application)
    _register_front(mesh)
    address = mesh.gateway("edge")
    mesh.apply(gateway(listener("web", PORT)), route("front", to("front", port=APPLICATION_PORT)))
    mesh.wait(PORT)
    workers = tuple(mesh.agent.worker_pids())
    peer = Peer("Mesh", address, len(workers), workers)
    before_mib = peer.memory_mib()
    addresses = [loopback_address() for _ in range(math.ceil(count / EACH_ADDRESS))]
    sources, pipes = [addresses[number // EACH_ADDRESS] for number in range(count)], []
    for first in range(0, count, EACH_PROCESS):
        ours, theirs = multiprocessing.Pipe()
        pipes.append(ours)
        _start(stack, hold, address, sources[first : first + EACH_PROCESS], theirs)
    failures = [response for pipe in pipes for response in pipe.recv()]
    each_kib = (peer.memory_mib() - before_mib) * 1024 / count
    print(f"{count - len(failures)} opened in {len(workers)} workers", *failures[:1])
    time.sleep(QUIET_S)
    pages = sum(mesh.request(PORT).body == "page" for _ in range(PAGES))
    for pipe in pipes:
        pipe.send(None)
    alive = sum(pipe.recv() for pipe in pipes)
    print(f"| Open after {QUIET_S:g} s | Memory for each | Page requests served beside them |\n|---|---|---|")
    print(f"| {alive:,} of {count:,} | {each_kib:.0f} KiB | {pages} of {PAGES} |")
    return (alive, pages) == (count, PAGES)


def main(arguments=()):
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=20_000)
    options = parser.parse_args(list(arguments))
    _soft, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    workers = max(2, math.ceil(options.count * SIDECAR_SOCKETS / (0.75 * files)))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        agent = InstalledAgent("bench", folder, f"-proxy-workers={workers}")
        stack.enter_context(agent.serving())
        agent.put(
            "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto", **MTLS_HOP}}
        )
        agent.intend("*", "*", "allow")
        met = _measure(stack, stack.enter_context(closing(GatewayMesh(agent))), options.count)
    return verdict("all stay open, and the page is served", met=met)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
