"""10,000 blocking queries at one server, 20 on each of 500 keys: whom a write wakes, how soon, what waiting costs."""

import json
import resource
import select
import socket
import statistics
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from benchmarks.processes import fetch
from benchmarks.sidecar_pairs import rss_mib, verdict
from tests.support.agents.processes import cluster_of

KEYS = 500
WATCHERS = 20  # of each key
WRITES = 50
QUIET_S = 0.2  # after a write: nobody else may wake
WAKE_MS_MAX = 100.0
KIB_MAX = 20.0


def watch(address, key, index):
    """A blocking query on its own connection."""
    connection = socket.create_connection(address, timeout=30)
    connection.sendall(b"GET /v1/kv/%b?wait=10m&index=%d HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % (key, index))
    return connection


def index_of(url, key):
    """The key's ModifyIndex."""
    return json.loads(fetch(f"{url}/v1/kv/{key.decode()}"))[0]["ModifyIndex"]


def woken(poller, connections, count):
    """Descriptors that became readable, in order: until there are `count`, and then whoever comes within QUIET_S."""
    ready = []
    while len(ready) < count:
        found = poller.poll(5.0)
        assert found, f"{len(ready)} of {count} watchers were answered"
        for descriptor, _ in found:
            poller.unregister(descriptor)
            ready.append(descriptor)
    took_s = time.perf_counter()
    ready += [descriptor for descriptor, _ in poller.poll(QUIET_S)]
    assert all(connections[descriptor][1].recv(65536).startswith(b"HTTP/1.1 200") for descriptor in ready)
    return ready, took_s


def main(_arguments=()):
    """Runs it; 0 when the bars are met."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    settings = {"limits": {"http_max_conns_per_client": KEYS * WATCHERS + 100}}
    waits, strangers = [], 0
    with (
        tempfile.TemporaryDirectory(prefix="mesh-bench-") as name,
        cluster_of(Path(name), "-log-level=warn", servers=1, clients=0, settings=settings) as cluster,
    ):
        server = cluster.servers[0]
        url = server.url
        address = (urlsplit(url).hostname, urlsplit(url).port)
        keys = [b"watched/%d" % number for number in range(KEYS)]
        for key in keys:
            fetch(f"{url}/v1/kv/{key.decode()}", method="PUT", body=b"0")
        before = rss_mib(server.running.pid)
        poller = select.epoll()
        connections = {}
        for key in keys:
            index = index_of(url, key)
            for _ in range(WATCHERS):
                connection = watch(address, key, index)
                connections[connection.fileno()] = key, connection
                poller.register(connection, select.EPOLLIN)
        assert not poller.poll(2.0), "a watcher was answered although nothing had changed"
        each_kib = (rss_mib(server.running.pid) - before) * 1024 / len(connections)
        for number in range(WRITES):
            key = keys[number * 7 % KEYS]
            began = time.perf_counter()
            fetch(f"{url}/v1/kv/{key.decode()}", method="PUT", body=b"1")
            ready, ended = woken(poller, connections, WATCHERS)
            waits.append((ended - began) * 1000)
            strangers += sum(connections[descriptor][0] != key for descriptor in ready)
        for _, connection in connections.values():
            connection.close()
    p50, worst = statistics.median(waits), max(waits)
    print(f"{KEYS * WATCHERS} blocking queries on {KEYS} keys: {each_kib:.1f} KiB each")
    print(f"a write has woken its {WATCHERS} after {p50:.1f} ms (median of {WRITES}), {worst:.1f} ms at worst")
    print(f"others woken: {strangers}")
    met = not strangers and worst < WAKE_MS_MAX and each_kib < KIB_MAX
    return verdict(f"its own only, within {WAKE_MS_MAX:g} ms, under {KIB_MAX:g} KiB each", met=met)


if __name__ == "__main__":
    raise SystemExit(main())
