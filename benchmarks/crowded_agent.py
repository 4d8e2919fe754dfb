"""A server with 10,000 keys, a folder of configuration and 5,000 clients: how soon it listens, what it holds, how soon
it ends. Mesh against Consul.

"Listening" is the first connection to the HTTP port that is taken. Clients are idle connections that have had one
answer, or blocking queries; the server is ended by SIGINT while it has them.
"""

import base64
import json
import resource
import signal
import socket
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from benchmarks.consul import single_servers
from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import rss_mib

KEYS = 10_000
KEYS_PER_WRITE = 64  # what a transaction takes
FILES = 100  # of a service each
CLIENTS = 5000
STARTS = 5
LISTENING_S_MAX = 1.0
STOPPED_S_MAX = 5.0
MIB_MAX = 150.0
IDLE = b"GET /v1/agent/version HTTP/1.1\r\nHost: localhost\r\n\r\n"
BLOCKED = b"GET /v1/kv/key/1?index=1000000&wait=10m HTTP/1.1\r\nHost: localhost\r\n\r\n"


def configuration(folder):
    """A folder with a service in each file."""
    folder.mkdir()
    for number in range(FILES):
        service = {"name": f"service-{number}", "port": 9000, "tags": ["v1"], "check": {"ttl": "1h"}}
        (folder / f"{number}.json").write_text(json.dumps({"service": service}))
    return folder


def write_keys(agent):
    """KEYS of them, 100 bytes each."""
    value = base64.b64encode(b"x" * 100).decode()
    for first in range(0, KEYS, KEYS_PER_WRITE):
        numbers = range(first, min(first + KEYS_PER_WRITE, KEYS))
        agent.put("/v1/txn", [{"KV": {"Verb": "set", "Key": f"key/{number}", "Value": value}} for number in numbers])


def start(agent):
    """Seconds until it listens."""
    began = time.perf_counter()
    agent.start()
    while True:
        with suppress(OSError):
            socket.create_connection((agent.address, agent.http), timeout=1.0).close()
            return time.perf_counter() - began
        assert agent.alive, agent.log.read_text()
        time.sleep(0.002)


def stop(agent):
    """Seconds from SIGINT to the process's end."""
    began = time.perf_counter()
    agent.stop(signal.SIGINT, timeout_s=60.0)
    return time.perf_counter() - began


def crowd(agent, request, stack):
    """Opens CLIENTS connections, each with the request sent, and with its answer unless that is to wait."""
    connections = []
    for _ in range(CLIENTS):
        connection = stack.enter_context(socket.create_connection((agent.address, agent.http), timeout=30.0))
        connection.sendall(request)
        connections.append(connection)
    if request is IDLE:
        assert all(connection.recv(4096).startswith(b"HTTP/1.1 200") for connection in connections)
    agent.get("/v1/agent/version")  # it has come to all that was sent before


def measure(agent):
    """Seconds to listen; MiB with idle clients; seconds to end with idle clients, and with blocking queries."""
    start(agent)
    agent.wait_ready()
    write_keys(agent)
    stop(agent)
    listening_s = []
    for _ in range(STARTS):
        listening_s.append(start(agent))
        agent.wait_ready()
        stop(agent)
    start(agent)
    agent.wait_ready()
    with ExitStack() as stack:
        crowd(agent, IDLE, stack)
        mib, idle_s = rss_mib(agent.running.pid), stop(agent)
    start(agent)
    agent.wait_ready()
    with ExitStack() as stack:
        crowd(agent, BLOCKED, stack)
        return statistics.median(listening_s), mib, idle_s, stop(agent)


def main(_arguments=()):
    """Prints a row for each server; 0 when the bars are met."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    print(f"a server with {KEYS:,} keys, {FILES} files of configuration, {CLIENTS:,} clients")
    print(f"{'':8}{'listening s':>12}{'MiB, idle':>12}{'end s, idle':>14}{'end s, blocking':>18}")
    met = True
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name:
        folder = Path(name)
        agents = single_servers(
            folder,
            f"-config-dir={configuration(folder / 'configuration')}",
            settings={"limits": {"http_max_conns_per_client": CLIENTS + 100}},
            # As installed: a package has its bytecode.
            environment={"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(folder / "bytecode")},
        )
        for peer, agent in agents.items():
            try:
                listening_s, mib, idle_s, blocked_s = measure(agent)
            finally:
                agent.kill()
            print(f"{peer:8}{listening_s:>12.2f}{mib:>12.0f}{idle_s:>14.2f}{blocked_s:>18.2f}")
            if peer == "Mesh":
                met = listening_s < LISTENING_S_MAX and mib < MIB_MAX and max(idle_s, blocked_s) < STOPPED_S_MAX
    return verdict(
        f"listening within {LISTENING_S_MAX:g} s, under {MIB_MAX:g} MiB, ended within {STOPPED_S_MAX:g} s", met=met
    )


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
