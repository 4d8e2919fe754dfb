"""One large transfer between two sidecars over a delayed link, as HTTP and under the protocol `tcp`.

The bar: at least 80 % of the rate under `tcp`, at round trips of 20 and 200 ms. HTTP/1.1 is measured on a connection
that it shares with other requests, because one of its own has no windows.
"""

import argparse
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import grpc

from benchmarks.delayed_link import ADDRESS
from benchmarks.peers import installed_python
from benchmarks.sidecar_pairs import verdict
from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.agents.processes import wait_until
from tests.support.agents.workers import Authority, WorkerProcess
from tests.support.host.loopback import free_ports

ROUND_TRIPS_S = (0.02, 0.2)
RATIO_MIN = 0.8
PIECE = bytes(1_000_000)
HELD = 8  # requests without a response, which make the next one share a connection


@contextmanager
def linked(protocol, application_port, round_trip_s, options):
    """Yield the port of an upstream whose sidecar is behind the link."""
    outbound, link, inbound = free_ports(3)
    config = Authority().two_hops(
        outbound_port=outbound,
        inbound_port=inbound,
        app_port=application_port,
        protocol=protocol,
        target={"endpoints": (EndpointConfig("api-1", ADDRESS, link),), "request_timeout_s": 0.0},
    )
    settings = map(str, (link, inbound, round_trip_s / 2, options.megabits * 125_000))
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        relay = stack.enter_context(subprocess.Popen([sys.executable, "-m", "benchmarks.delayed_link", *settings]))
        stack.callback(relay.terminate)
        stack.enter_context(closing(WorkerProcess(directory, python=installed_python()))).configure(config)
        wait_until(lambda: _is_listening(link))
        yield outbound


def _is_listening(port):
    with socket.socket() as sock:
        return sock.connect_ex((ADDRESS, port)) == 0


def grpc_seconds(protocol, round_trip_s, options):
    """Return how long a stream of large messages takes, on a connection that has carried one small call."""
    server = grpc.server(ThreadPoolExecutor(1))
    method = grpc.unary_stream_rpc_method_handler(lambda count, _: (PIECE for _ in range(int(count))))
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("files", {"Get": method})])
    port = server.add_insecure_port(f"{ADDRESS}:0")
    server.start()
    with linked(protocol, port, round_trip_s, options) as to, grpc.insecure_channel(f"{ADDRESS}:{to}") as channel:
        call = channel.unary_stream("/files/Get")
        list(call(b"0", timeout=60, wait_for_ready=True))
        began = time.monotonic()
        assert sum(1 for _ in call(b"%d" % options.megabytes, timeout=600)) == options.megabytes
        took_s = time.monotonic() - began
    server.stop(0)
    return took_s


def _respond(application, megabytes):
    application.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (megabytes * len(PIECE)))
    for _ in range(megabytes):
        application.sendall(PIECE)


def http_seconds(protocol, round_trip_s, options):
    """Return how long a large response takes from its first byte at the application to its last at the client."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((ADDRESS, 0)))
        listener.settimeout(60)
        to = stack.enter_context(linked(protocol, listener.getsockname()[1], round_trip_s, options))
        for _ in range(HELD + 1):
            client = stack.enter_context(socket.create_connection((ADDRESS, to), timeout=60))
            client.sendall(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
            application = stack.enter_context(listener.accept()[0])
            application.recv(65536)
        began = time.monotonic()
        stack.enter_context(ThreadPoolExecutor(1)).submit(_respond, application, options.megabytes)
        left, buffer = options.megabytes * len(PIECE), bytearray(len(PIECE))
        left -= len(client.recv(65536).partition(b"\r\n\r\n")[2])
        while left:
            count = client.recv_into(buffer)
            assert count, "the response ended early"
            left -= count
        return time.monotonic() - began


def main(arguments=()):
    """Print the comparison, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=200, help="the size of the transfer")
    parser.add_argument("--megabits", type=int, default=400, help="the link's rate per second")
    options = parser.parse_args(list(arguments))
    ratios = []
    print("| Transfer and round trip | MB/s as HTTP | MB/s as plain TCP |\n|---|---|---|")
    for title, measure in (("gRPC", grpc_seconds), ("HTTP/1.1", http_seconds)):
        for round_trip_s in ROUND_TRIPS_S:
            relayed, own = (options.megabytes / measure(one, round_trip_s, options) for one in ("tcp", "http"))
            ratios.append(own / relayed)
            print(f"| {title}, {round_trip_s * 1000:.0f} ms | {own:.1f} | {relayed:.1f} |", flush=True)
    return verdict(f"{RATIO_MIN:.0%} of the rate under tcp", met=min(ratios) >= RATIO_MIN)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
