"""A request through five services: CPU time and added latency in Mesh and Envoy, beside direct calls.

    client -> s0 -> s1 -> s2 -> s3 -> s4

The services alternate between two hosts of a `mesh init` cluster, so each hop has two sidecars and mTLS. Each service
is nginx, which passes the request on over a pooled connection. The requests and the responses are those of `realistic`.
Every hop has its 20 routes, JWTs, policy and access logs. 1 % of the requests are traced, and the run fails unless the
collectors receive those traces with all ten spans.

Each host has one Envoy for all of its sidecars, with as many workers as Mesh. Mesh's CPU time includes both agents.
The ways take turns. Added latency is a percentile of a way minus the same percentile of the direct calls. Run as root:
`make bench ARGS="five_hops [--rounds 5]"`.
"""

import argparse
import math
import statistics
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from benchmarks import page
from benchmarks.five_hops.deployment import DIRECT, ENVOY, MESH, SAMPLING, Chain, Hop, serving
from benchmarks.peers import cpu_s, describe_mesh, require
from benchmarks.realistic import FULL, IN_FLIGHT, QUIET, QUIET_RATE, QUIET_REQUESTS, user_token
from benchmarks.realistic.clients import Http1Client, Load
from benchmarks.realistic.workloads import HTTP
from tests.support.agents.processes import wait_until

USERS, SATURATED_REQUESTS = 64, 1500
QUIET_CLIENTS = 8  # so that a slow response does not delay the next request
RATE_RATIO_MIN = 2.0
PROXIES = (MESH, ENVOY)


def _load(tokens: list[str], count: int, seed: int, connections: int = 1) -> Load:
    return Load(Http1Client, HTTP.requests(tokens, count, seed), connections)


def _send(hop: Hop, way: str, load: Load, status: str = Http1Client.OK, interval_s: float = 0.0) -> list[float]:
    """Return the latencies. Raises ConnectionError unless all responses have the status."""
    with hop.near.host.entered():
        outcome = load.send(hop.dialed(way), interval_s)
    if outcome.statuses != {status: load.count}:
        raise ConnectionError(f"{way}: {hop.service} responded with {dict(outcome.statuses)}, instead of only {status}")
    return outcome.latencies_s


def _prepare(chain: Chain, way: str, tokens: list[str]) -> None:
    """Wait until a way serves, fill its pools and caches, and check that each of its hops enforces the policy."""
    first, probe = chain.hops[0], _load(tokens, 20, -1)

    def serves() -> bool:
        with suppress(ConnectionError):
            return bool(_send(first, way, probe))
        return False

    wait_until(serves, why=lambda: str(_send(first, way, probe)))
    _send(first, way, _load(tokens, SATURATED_REQUESTS, -2, IN_FLIGHT))
    for hop in chain.hops if way in PROXIES else ():
        _send(hop, way, _load([user_token(0, role="guest")], 5, -3), Http1Client.DENIED)
        _send(hop, way, _load([tokens[0][:-8] + "AAAAAAAA"], 5, -3), Http1Client.UNAUTHENTICATED)


def _rates(chain: Chain, tokens: list[str], rounds: int) -> list[float]:
    """Return each proxy's requests per CPU second. A whole round counts, with the logs and spans flushed later."""
    rates = defaultdict(list)
    for number in range(rounds):
        load = _load(tokens, SATURATED_REQUESTS, 100 + number, IN_FLIGHT)
        before_s = {way: cpu_s(chain.pids[way]) for way in PROXIES}
        for way in PROXIES[:: -1 if number % 2 else 1]:
            _send(chain.hops[0], way, load)
        for way in PROXIES:
            rates[way].append(load.count / (cpu_s(chain.pids[way]) - before_s[way]))
    return [statistics.median(rates[way]) for way in PROXIES]


def _percentiles_ms(chain: Chain, tokens: list[str], rounds: int) -> dict[str, list[float]]:
    """Return the 99 percentiles of each way's latency at QUIET_RATE."""

    def run(way: str, load: Load, client: int) -> list[float]:
        time.sleep(client / QUIET_RATE)
        return _send(chain.hops[0], way, load, interval_s=QUIET_CLIENTS / QUIET_RATE)[1:]  # without the new connection

    latencies_ms = defaultdict(list)
    with ThreadPoolExecutor(QUIET_CLIENTS) as pool:
        for number in range(1, rounds + 1):
            loads = [_load(tokens, QUIET_REQUESTS // QUIET_CLIENTS, 1000 * number + at) for at in range(QUIET_CLIENTS)]
            for way in (DIRECT, *PROXIES[:: -1 if number % 2 else 1]):
                for running in [pool.submit(run, way, load, client) for client, load in enumerate(loads)]:
                    latencies_ms[way] += [1000 * seconds for seconds in running.result()]
    return {way: statistics.quantiles(values, n=100) for way, values in latencies_ms.items()}


def _check_traces(chain: Chain, way: str, requests: int) -> None:
    def describe() -> str:
        return f"{way} exported {chain.complete_traces(way)} complete traces for {requests:,} requests"

    expected = requests * SAMPLING
    margin = 4 * math.sqrt(expected)  # standard deviations
    wait_until(lambda: abs(chain.complete_traces(way) - expected) <= margin, interval_s=1, why=describe)
    print(describe())


def main(arguments=()) -> int:
    """Print the table, and return 0 if all targets are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args(list(arguments)).rounds
    require("nginx")
    print(describe_mesh())
    tokens = [user_token(user) for user in range(USERS)]
    with serving() as chain:
        for way in chain.pids:
            _prepare(chain, way, tokens)
        ours, theirs = _rates(chain, tokens, rounds)
        percentiles_ms = _percentiles_ms(chain, tokens, rounds)
        for way in PROXIES:
            _check_traces(chain, way, (1 + rounds) * SATURATED_REQUESTS + rounds * QUIET_REQUESTS)
    cells = page.ratio_cells(ours, theirs)
    rows = [(f"Requests per CPU second {FULL}", "", *cells, RATE_RATIO_MIN, ours >= RATE_RATIO_MIN * theirs)]
    for title, percent in (("Median", 50), ("p99", 99)):
        direct_ms = percentiles_ms[DIRECT][percent - 1]
        ours, theirs = (percentiles_ms[way][percent - 1] - direct_ms for way in PROXIES)
        cells = f"{direct_ms:.1f}", f"{ours:+.1f}", f"{theirs:+.1f}", f"{ours / theirs:.2f}"
        rows.append((f"{title} in ms {QUIET} (lower is better)", *cells, "at most 1", ours <= theirs))
    page.print_heading("Five hops", DIRECT, *PROXIES, "Ratio", *page.TERMINAL_COLUMNS)
    for *cells, met in rows:
        page.print_row(*cells, "yes" if met else "**no**")
    return 0 if all(met for *_, met in rows) else 1
