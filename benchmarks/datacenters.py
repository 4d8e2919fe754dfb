"""Replication, failover and peering between two sites, through firewalls, mesh gateways and a WAN with a delay.

Each agent has a network namespace of its own, and default timeouts. Needs root, nftables, and Debian's vde-switch and
vde-wirefilter. Run: `python -m benchmarks.datacenters [--rounds 5] [--servers 3] [--case deny]`.
"""

import argparse
import itertools
import shutil
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.datacenters.network import GATEWAY_PORT, wide_area_network
from tests.datacenters.sites import Caller, Site, establish, federate, start_gateways, traffic, wait_active
from tests.support.agents.processes import cpu_seconds

DENY_S_MAX = 1.0
SYNC_S_MAX = 10.0
CHANGE_GROWTH_MAX = 2.0  # of the bytes for one change, from a catalog with one service to the large one
REQUESTS_PER_S, CONNECTIONS = 200, 32
INSTANCES = 10  # of each exported service
CHANGES = 20
_TRANSACTION_OPERATIONS = 120


class Change(NamedTuple):
    """The cost of one new instance for the importing cluster."""

    median_s: float
    median_bytes: float
    cpu_s: float


@contextmanager
def _sites(given: argparse.Namespace, *flags: str) -> Iterator[tuple[Site, Site]]:
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as folder, wide_area_network() as wan:
        east, west = (
            Site(wan, Path(folder), name, *flags, servers=given.servers, clients=1, edges=1)
            for name in ("east", "west")
        )
        west.lan.delay(given.round_trip_ms)
        start_gateways(east, west)
        print(f"  round-trip time: {_round_trip_s(east, west) * 1000:.0f} ms", flush=True)
        yield east, west


def _round_trip_s(east: Site, west: Site) -> float:
    """Return the median time of a TCP handshake between the gateways."""
    times = []
    with east.edges[0].host.entered():
        for _ in range(5):
            started = time.monotonic()
            with socket.create_connection((west.gateways[0], GATEWAY_PORT), 10):
                times.append(time.monotonic() - started)
    return statistics.median(times)


@contextmanager
def _federation(given: argparse.Namespace) -> Iterator[tuple[Site, Site]]:
    with _sites(given, "-primary-datacenter=east") as (east, west):
        east.allow("api", {"Name": "web"})
        federate(east, west)
        west.add_instance("api", "west-1")
        yield east, west


def _verdict(bar: str, is_met: bool) -> bool:
    print(f"  bar ({bar}): {'met' if is_met else 'NOT met'}", flush=True)
    return is_met


def deny(given: argparse.Namespace) -> bool:
    """Time from a write at a client agent of the primary to the first 403 in the secondary."""
    times = []
    with _federation(given) as (east, west):
        caller = Caller(west.hosts[0], "api", mode="local")
        for _ in range(4 * given.rounds):
            caller.wait("west-1")
            time.sleep(0.5)  # each deny is a change of its own
            started = time.monotonic()
            east.hosts[0].intend("web", "api", "deny")
            while caller.call() != 403:
                assert time.monotonic() < started + 60, "the deny has no effect"
                time.sleep(0.005)
            times.append(time.monotonic() - started)
            east.hosts[0].intend("web", "api", "allow")
    print(f"  {len(times)} denies took: median {statistics.median(times):.3f} s, at most {max(times):.3f} s")
    return _verdict(f"{DENY_S_MAX:g} s", max(times) <= DENY_S_MAX)


def failover(given: argparse.Namespace) -> bool:
    """Count the failed requests when all local applications die, while their health checks still pass."""
    returns_s, late = [], 0
    with _federation(given) as (east, _):
        east.server.apply({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Datacenters": ["west"]}}})
        local = [east.add_instance("api", f"east-{number}") for number in (1, 2)]
        Caller(east.hosts[0], "api", mode="local", Datacenter="west").wait("west-1")
        caller = Caller(east.hosts[0], "api", mode="local")
        caller.wait("east-1", "east-2")
        with traffic(caller, requests_per_s=REQUESTS_PER_S, connections=CONNECTIONS) as running:
            for _ in range(given.rounds):
                running.proceed(REQUESTS_PER_S)
                for instance in local:
                    instance.stop()
                died_at = time.monotonic()
                running.wait("west-1")
                running.proceed(2 * REQUESTS_PER_S)
                for instance in local:
                    instance.start()
                started_at = time.monotonic()
                running.wait("east-1", "east-2")
                returns_s.append(time.monotonic() - started_at)
                late += len(running.failures_since(died_at))
    load = running.loads[caller]
    print(f"  {given.rounds} outages at {REQUESTS_PER_S} requests/s: {load.count} requests")
    print(f"  failed: {len(load.failures) - late} in flight, {late} others; slowest: {max(load.latencies_s):.3f} s")
    print(f"  traffic was back after: median {statistics.median(returns_s):.1f} s, at most {max(returns_s):.1f} s")
    return _verdict("no failed request beyond those in flight", not late)


def _instance(service: str, node: str) -> Iterator[dict[str, object]]:
    """Yield the operations that register an instance and its sidecar."""
    proxy = {"Kind": "connect-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": service}}
    for name, fields in ((service, {"Port": 8080}), (f"{service}-sidecar-proxy", proxy)):
        yield {"Service": {"Verb": "set", "Node": node, "Service": {"ID": name, "Service": name, **fields}}}


def _fill(site: Site, services: int) -> list[str]:
    """Register the services' instances, and return nodes that have none."""
    nodes = [f"node-{number}" for number in range(INSTANCES + CHANGES)]
    rows = ({"Node": one, "Address": f"10.99.0.{at}"} for at, one in enumerate(nodes, 1))
    operations = itertools.chain(
        ({"Node": {"Verb": "set", "Node": row}} for row in rows),
        *(_instance(f"app-{number}", node) for number in range(services) for node in nodes[:INSTANCES]),
    )
    while batch := list(itertools.islice(operations, _TRANSACTION_OPERATIONS)):
        site.server.put("/v1/txn", batch)
    return nodes[INSTANCES:]


def _imported(site: Site, service: str) -> int:
    return len(site.server.read(f"/v1/health/connect/{service}?peer=east"))


def _change(east: Site, west: Site, nodes: Sequence[str]) -> Change:
    times, sizes = [], []
    used_s = -sum(cpu_seconds(one.running.pid) for one in west.servers)
    for count, node in enumerate(nodes, INSTANCES + 1):
        time.sleep(0.5)
        started, received = time.monotonic(), west.lan.received_bytes()
        east.server.put("/v1/txn", list(_instance("app-0", node)))
        west.server.wait(lambda count=count: _imported(west, "app-0") == count)
        times.append(time.monotonic() - started)
        sizes.append(west.lan.received_bytes() - received)
    used_s += sum(cpu_seconds(one.running.pid) for one in west.servers)
    return Change(statistics.median(times), statistics.median(sizes), used_s / len(nodes))


def _peer(given: argparse.Namespace, services: int) -> tuple[float, Change]:
    with _sites(given) as (east, west):
        spare_nodes = _fill(east, services)
        east.export("*", west)
        started = establish(east, west)
        wait_active(east, west)
        sync_s = time.monotonic() - started
        assert all(_imported(west, f"app-{number}") == INSTANCES for number in range(services))
        change = _change(east, west, spare_nodes)
    print(f"  {services} services, {services * INSTANCES} instances with sidecars: first sync in {sync_s:.2f} s")
    print(
        f"  one more instance: {change.median_s:.3f} s, {change.median_bytes:.0f} bytes on the WAN, and "
        f"{change.cpu_s * 1000:.0f} ms of the importing servers' CPU time, including their idle work and the polling"
    )
    return sync_s, change


def sync(given: argparse.Namespace) -> bool:
    """Time a peering from `establish` to ACTIVE, and compare the cost of a change with that in a small catalog."""
    (_, small), (sync_s, large) = _peer(given, 1), _peer(given, given.services)
    is_met = sync_s <= SYNC_S_MAX and large.median_bytes <= CHANGE_GROWTH_MAX * small.median_bytes
    return _verdict(f"first sync within {SYNC_S_MAX:g} s; a change's size does not depend on the catalog's", is_met)


CASES = {case.__name__: case for case in (deny, failover, sync)}


def main(arguments=()) -> int:
    """Run the cases. Return 0 if all bars are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--case", action="append", choices=CASES, help="may be repeated; default: all")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--servers", type=int, default=3, help="in each site")
    parser.add_argument("--services", type=int, default=500)
    parser.add_argument("--round-trip-ms", type=int, default=80)
    given = parser.parse_args(list(arguments))
    for program in ("nft", "vde_switch", "wirefilter"):
        if shutil.which(program) is None:
            print(f"{program} was not found; install nftables, vde-switch and vde-wirefilter", file=sys.stderr)
            return 2
    results = []
    for name in given.case or CASES:
        print(f"{name}: {CASES[name].__doc__}", flush=True)
        results.append(CASES[name](given))
    return 0 if all(results) else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
