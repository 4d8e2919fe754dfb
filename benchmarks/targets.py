"""The data plane's targets for single kinds of traffic, in one run. `realistic` and `databases` have the others.

A ratio is Mesh's median divided by the peer's. Run as root:
`make bench ARGS="targets [--rounds 5] [--seconds 2] [--only GROUP ...]"`.

Mesh is always the packaged program, on a host of a `mesh init` cluster, with as many workers as the peer. The methods:

- Tiny requests (`traffic`): `wrk` repeats one request on 32 connections, through two sidecars with mTLS. This is a
  proxy's best case. With equal features, HAProxy also authorizes, logs, normalizes paths and adds request IDs.
- TCP over mTLS (`traffic`): four streams. Both use TLS 1.3 with AES-128.
- HTTP/2 bodies (`http2`): `h2load` sends them to an echo server, through two sidecars.
- First burst (`bursts`): the slowest request of 32 new clients that start together. The application takes 50 ms.
- Gateway (`gateway`): one HTTPS request on each connection, forwarded over mTLS. Only the gateway counts.
- Mesh gateway (`mesh_gateway`): one request on each TLS connection, which is relayed by its server name.
"""

import argparse
from collections.abc import Callable, Iterator
from functools import partial

from msgspec import Struct

from benchmarks import bursts, gateway, http2, mesh_gateway, page, sidecars, traffic
from benchmarks.load import Result, alternate, ratio
from benchmarks.peers import Peer, describe_mesh


class Row(Struct, frozen=True, kw_only=True):
    """One target, with Mesh's figure and the peer's."""

    title: str
    peer: str = "Envoy"
    ours: float
    theirs: float
    target: str
    met: bool


def _rate(title: str, target: float, peers: tuple[Peer, ...], run: Callable[[Peer], Result], rounds: int) -> Row:
    """Compare the first peer's requests or MiB per CPU second with the second's."""
    pairs = alternate(peers, run, rounds)
    rate, ours, theirs = ratio(pairs, lambda result: result.per_processor_s)
    errors = sum(result.errors for pair in pairs for result in pair)
    title += ", per CPU second" + (f" ({errors} failed)" if errors else "")
    met = rate >= target and not errors
    return Row(title=title, peer=peers[1].name, ours=ours, theirs=theirs, target=str(target), met=met)


def _sidecars(rounds: int, seconds: int) -> Iterator[Row]:
    def case(name: str) -> Callable[[Peer], Result]:
        return lambda peer: traffic.CASES[name].run(peer, seconds)

    unused = sidecars.COLD[: 2 * rounds]
    with sidecars.serving(unused) as peers:
        for bare, target in ((False, 1.0), (True, 0.62)):
            with sidecars.haproxy_beside(peers[0], bare=bare) as haproxy:
                yield _rate("Tiny requests", target, (peers[0], haproxy), case("two-hops"), rounds)
        yield _rate("MiB of TCP traffic", 1.0, peers, case("tcp"), rounds)
        yield _rate("HTTP/2 bodies of 1 MiB", 1.0, peers, partial(http2.CASES["bodies"].run, seconds=seconds), rounds)
        cold, _ = bursts.measure(peers, unused, slow=True)
    _, ours, theirs = ratio(cold, lambda burst: burst.slowest_ms)
    title = "Milliseconds for a first burst (lower is better)"
    yield Row(title=title, ours=ours, theirs=theirs, target="at most 1.0", met=ours <= theirs)


def _gateways(rounds: int, seconds: int) -> Iterator[Row]:
    close = gateway.CASES["close"]
    with gateway.serving(("Envoy",)) as peers:
        yield _rate("New connections at a gateway", 0.85, peers, lambda peer: close.run(peer, seconds), rounds)
    with gateway.serving(("Envoy",), workers=4) as peers:
        ours, theirs = (100 * gateway.resumed_share(peer) for peer in peers)
    title = f"Percentage of TLS sessions resumed at a gateway with {peers[0].workers} workers"
    yield Row(title=title, ours=ours, theirs=theirs, target="95 %", met=ours >= 95)
    with mesh_gateway.serving() as bench:
        run = bench.runner(mesh_gateway.CASES["close"], seconds)
        yield _rate("New connections at a mesh gateway", 1.0, bench.peers, run, rounds)


GROUPS = {"sidecars": _sidecars, "gateways": _gateways}


def main(arguments=()) -> int:
    """Print the table, and return 0 if all targets are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=GROUPS, default=GROUPS, metavar="GROUP", help=", ".join(GROUPS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="the duration of one proxy's turn")
    options = parser.parse_args(list(arguments))
    print(describe_mesh())
    page.print_heading("Measure", "Compared with", "Mesh", "Peer", "Ratio", *page.TERMINAL_COLUMNS)
    all_met = True
    for row in (row for name in options.only for row in GROUPS[name](options.rounds, options.seconds)):
        figures = page.ratio_cells(row.ours, row.theirs)
        page.print_row(row.title, row.peer, *figures, row.target, "yes" if row.met else "**no**")
        all_met = all_met and row.met
    return 0 if all_met else 1
