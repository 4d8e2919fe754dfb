"""Realistic traffic through two sidecars: CPU time per request and p99 latency, in Mesh, Envoy and HAProxy.

    client in a container -> outbound sidecar -> mTLS -> one of 50 inbound sidecars -> application

Mesh runs on a host of a `mesh init` cluster, with services from `mesh service add`. The client calls by name (see
containers.py). All match 20 routes, verify an RS256 JWT, evaluate an authorization policy and write access logs. Mesh
and Envoy also export traces over OTLP. Each must first reject invalid JWTs and deny one with the wrong role. No two
requests are alike:

- HTTP/1.1 has a browser's 15 headers (1.6 KB) and responses of 4 KiB, and saturates with 32 connections.
- gRPC has requests of 256 bytes with a deadline and other metadata, and responses of 1 KiB with trailers. It saturates
  with 4 connections of 8 calls each.

The peers have a worker for each core. Mesh is set to the number that it would settle on by itself: as many at full
load, and one at 100 requests a second. Its in-process calls are off, except in the row "on one host", which has a
cluster of its own. `--earlier` adds another build to every comparison, outside the table.

At 100 requests a second the proxies run concurrently, each with one client. `--sampling 1` traces every request, and
`--users 5000` makes most JWTs new. Run as root:
`make bench ARGS="realistic [--protocol grpc] [--rounds 5] [--sampling 0.01] [--users 64] [--earlier PATH/bin/mesh]"`.
"""

import argparse
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from msgspec import Struct

from benchmarks import page
from benchmarks.peers import EARLIER, add_earlier_option, cpu_s, describe_mesh, require
from benchmarks.realistic.clients import Client, GrpcClient, Http1Client, Load, Outcome
from benchmarks.realistic.deployment import Sidecars, mesh_sidecars, serving
from benchmarks.realistic.workloads import AUDIENCE, GRPC, HTTP, ISSUER, Workload
from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import wait_until
from tests.support.credentials.issuers import token

IN_FLIGHT, SATURATED_REQUESTS = 32, 4000  # in one round
QUIET_RATE, QUIET_REQUESTS = 100, 400
# Sent twice for each worker, so that most users reach most services at each worker, which all have their own JWT cache.
WARM_UP_REQUESTS_PER_USER, WARM_UP_REQUESTS_MAX = 100, 6000
PORT = 80
WORKLOADS = {"http": HTTP, "grpc": GRPC}
FULL, QUIET, ONE_HOST = "at full load", f"at {QUIET_RATE} requests a second", "at full load, on one host"
RATIOS_MIN = {(FULL, "Envoy"): 1.95, (FULL, "HAProxy"): 0.8, (QUIET, "Envoy"): 1.5}
HEADING = ("Requests per CPU second", "Compared with", "Mesh", "Peer", "Ratio", "p99 in ms", "Memory in MiB")


class Comparison(Struct, frozen=True, kw_only=True):
    """Mesh's figures and a peer's."""

    traffic: str
    peer: str
    cpu_us: tuple[float, ...]
    agent_us: float  # the part of Mesh's CPU time that is not the workers'
    p99_ms: tuple[float, ...]
    memory_mib: tuple[float, ...]  # of the workers

    def report(self, protocol: str) -> bool:
        """Print the figures, and return False if they miss a target."""
        title, rates = f"{protocol} {self.traffic}", page.ratio_cells(*(1e6 / one for one in self.cpu_us))
        least = 1.0 if self.peer == EARLIER else RATIOS_MIN.get((self.traffic, self.peer), 0)
        target, met = str(least or ""), self.cpu_us[1] >= least * self.cpu_us[0]
        if (self.traffic, self.peer) == (FULL, "Envoy"):
            target, met = f"{target}, p99 no higher", met and self.p99_ms[0] <= self.p99_ms[1]
        pairs = "{:.1f} and {:.1f}".format(*self.p99_ms), "{:.0f} and {:.0f}".format(*self.memory_mib)
        if self.peer == EARLIER:
            text = "{}: {} per CPU second, earlier {}, ratio {}, at least {}; p99 {} ms; {} MiB"
            verdict(text.format(title, *rates, target, *pairs), met=met)
        else:
            page.print_row(title, self.peer, *rates, *pairs, target, target and ("yes" if met else "**no**"))
        if (self.traffic, self.peer) == (QUIET, "HAProxy"):
            print(f"{self.agent_us / self.cpu_us[0]:.0%} of Mesh's CPU time was outside its workers")
        return met


def user_token(user: int, **changed: object) -> str:
    claims = {"sub": f"user-{user:08}", "email": f"user{user}@example.com", "scope": "openid profile cart orders"}
    valid = {"at_s": int(time.time()) + 86400, "iss": ISSUER, "aud": AUDIENCE, "role": "customer"}
    return token(**claims | valid | changed).decode()


def _send(peer: Sidecars, load: Load, status: str, interval_s: float = 0.0) -> Outcome:
    """Raise ConnectionError unless all responses have the status."""
    with peer.container.entered():
        outcome = load.send((peer.address, PORT), interval_s)
    if outcome.statuses != {status: load.count}:
        raise ConnectionError(f"{peer.name} responded with {dict(outcome.statuses)}, instead of only {status}")
    return outcome


def _prepare(peers: tuple[Sidecars, ...], workload: Workload, client: Client, tokens: list[str]) -> None:
    """Wait until the proxies serve all routes, check that they enforce the policy, and fill their pools and caches."""
    probe = Load(client, workload.requests(tokens, 400, -1), 1)
    count = min(WARM_UP_REQUESTS_PER_USER * len(tokens), WARM_UP_REQUESTS_MAX)
    warm_up = Load(client, workload.requests(tokens, count, -2), IN_FLIGHT // client.STREAMS)
    invalid = {
        user_token(0, role="guest"): client.DENIED,
        tokens[0][:-8] + "AAAAAAAA": client.UNAUTHENTICATED,
        user_token(0, iss="https://other.example"): client.UNAUTHENTICATED,
        user_token(0, at_s=int(time.time()) - 86400): client.UNAUTHENTICATED,
        user_token(0, aud="other"): client.DENIED,
    }

    def serves(peer: Sidecars) -> bool:
        with suppress(ConnectionError):
            return bool(_send(peer, probe, client.OK))
        return False

    for peer in peers:
        wait_until(lambda peer=peer: serves(peer), why=lambda peer=peer: str(_send(peer, probe, client.OK).statuses))
        for _ in range(2 * peer.workers):
            _send(peer, warm_up, client.OK)
        for one, status in invalid.items():  # with full caches
            _send(peer, Load(client, workload.requests([one], 100, -3), 1), status)


def _measure(
    traffic: str, peers: tuple[Sidecars, ...], loads: list[Load], status: str, rate: int = 0
) -> Iterator[Comparison]:
    """Send each load through all proxies: in turn at saturation, and concurrently at a fixed `rate`.

    A proxy's CPU time is counted for the whole round, so it includes the logs and spans that are flushed later.
    """

    def run(peer: Sidecars, load: Load, delay_s: float) -> Outcome:
        time.sleep(delay_s)
        return _send(peer, load, status, 1 / rate if rate else 0.0)

    cpu_us, agent_us, latencies_s = [], [], {peer.name: [] for peer in peers}
    with ThreadPoolExecutor(len(peers) if rate else 1) as pool:
        for number, load in enumerate(loads):
            before, agent_s = [peer.processor_s() for peer in peers], cpu_s(peers[0].others)
            order = (peers[1], peers[0], *peers[2:])[:: -1 if number % 2 else 1]  # Mesh runs between two peers
            runs = [
                pool.submit(run, peer, load, at / (len(peers) * rate) if rate else 0.0) for at, peer in enumerate(order)
            ]
            for peer, running in zip(order, runs, strict=True):
                latencies_s[peer.name] += running.result().latencies_s
            spent_s = [peer.processor_s() - earlier for peer, earlier in zip(peers, before, strict=True)]
            cpu_us.append([one / load.count * 1e6 for one in spent_s])
            agent_us.append((cpu_s(peers[0].others) - agent_s) / load.count * 1e6)
    for at, peer in enumerate(peers[1:], 1):
        pair, pairs_us = (peers[0], peer), [(one[0], one[at]) for one in cpu_us]
        yield Comparison(
            traffic=traffic,
            peer=peer.name,
            cpu_us=tuple(map(statistics.median, zip(*pairs_us, strict=True))),
            agent_us=statistics.median(agent_us),
            p99_ms=tuple(statistics.quantiles(latencies_s[one.name], n=100)[-1] * 1000 for one in pair),
            memory_mib=tuple(one.memory_mib() for one in pair),
        )


def _compare(workload: Workload, options: argparse.Namespace) -> Iterator[Comparison]:
    require("nginx", "nft")
    client = GrpcClient if workload.protocol == "grpc" else Http1Client
    tokens, rounds = [user_token(user) for user in range(options.users)], options.rounds

    def loads(count: int, connections: int) -> list[Load]:
        return [Load(client, workload.requests(tokens, count, count + at), connections) for at in range(rounds)]

    with serving(workload, options.sampling) as (mesh, envoy, haproxy), ExitStack() as stack:

        def start_earlier(*, mtls_hop: bool) -> Iterator[Sidecars]:
            if options.earlier:
                yield stack.enter_context(
                    mesh_sidecars(EARLIER, workload, options.sampling, mtls_hop=mtls_hop, program=options.earlier)
                )

        builds = (mesh, *start_earlier(mtls_hop=True))
        peers = (*builds, envoy, haproxy)
        _prepare(peers, workload, client, tokens)
        for build in builds:
            build.host.check_mtls_hop()
        saturating = loads(SATURATED_REQUESTS, IN_FLIGHT // client.STREAMS)
        yield from _measure(FULL, peers, saturating, client.OK)
        for build in builds:
            build.keep_one_worker()
        _prepare(builds, workload, client, tokens)
        yield from _measure(QUIET, peers, loads(QUIET_REQUESTS, 1), client.OK, QUIET_RATE)
        if workload is HTTP:
            local = stack.enter_context(mesh_sidecars("Mesh", workload, options.sampling))
            builds = (local, *start_earlier(mtls_hop=False))
            _prepare(builds, workload, client, tokens)
            yield from _measure(ONE_HOST, (*builds, envoy), saturating, client.OK)


def main(arguments=()) -> int:
    """Print the table, and return 0 if all targets are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--protocol", choices=WORKLOADS, help="both by default")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sampling", type=float, default=0.01, help="the share of requests that are traced")
    parser.add_argument("--users", type=int, default=64, help="the number of distinct JWTs")
    add_earlier_option(parser)
    options = parser.parse_args(list(arguments))
    print(describe_mesh())
    page.print_heading(*HEADING, *page.TERMINAL_COLUMNS)
    workloads = [WORKLOADS[options.protocol]] if options.protocol else WORKLOADS.values()
    met = [found.report(workload.title) for workload in workloads for found in _compare(workload, options)]
    return 0 if all(met) else 1
