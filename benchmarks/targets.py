"""The data plane's targets for single kinds of traffic, in one run. `realistic` and `databases` have the others.

A ratio is Mesh's median divided by the peer's. Run as root:
`make bench ARGS="targets [--rounds 5] [--seconds 2] [--only GROUP ...] [--earlier PATH/bin/mesh]"`.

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
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial

from msgspec import Struct, structs

from benchmarks import bursts, gateway, http2, mesh_gateway, page, sidecars, traffic
from benchmarks.load import Result, alternate
from benchmarks.peers import EARLIER, Peer, add_earlier_option, describe_mesh
from benchmarks.sidecar_pairs import verdict


class Row(Struct, frozen=True, kw_only=True):
    """One target, with Mesh's figure and the peer's."""

    title: str
    peer: str = "Envoy"
    ours: float
    theirs: float
    target: str
    met: bool


def _rows(
    title: str, target: float, peers: Sequence[Peer], figures: Sequence[Sequence[float]], *, at_most: bool = False
) -> Iterator[Row]:
    """Compare the first peer's median with each other's. `figures` has one for each peer in each round."""
    ours, *others = map(statistics.median, zip(*figures, strict=True))
    for peer, theirs in zip(peers[1:], others, strict=True):
        limit = 1.0 if peer.name == EARLIER else target
        text, met = (f"at most {limit}", ours <= limit * theirs) if at_most else (str(limit), ours >= limit * theirs)
        yield Row(title=title, peer=peer.name, ours=ours, theirs=theirs, target=text, met=met)


def _rates(
    title: str, target: float, peers: Sequence[Peer], run: Callable[[Peer], Result], rounds: int
) -> Iterator[Row]:
    """Compare the peers' requests or MiB per CPU second."""

    def turn(peer: Peer) -> Result:
        with peer.entered():
            return run(peer)

    turns = alternate(peers, turn, rounds)
    errors = sum(result.errors for results in turns for result in results)
    title += ", per CPU second" + (f" ({errors} failed)" if errors else "")
    for row in _rows(title, target, peers, [[result.per_processor_s for result in results] for results in turns]):
        yield structs.replace(row, met=row.met and not errors)


@contextmanager
def _with_earlier(serving: Callable[..., AbstractContextManager], program: str) -> Iterator[tuple[Peer, ...]]:
    """Yield the peers of `serving`, followed by the Mesh of `program` in a cluster of its own, if one is given."""
    with serving(program=program) if program else nullcontext(()) as earlier, serving() as peers:
        yield *peers, *(replace(mesh, name=EARLIER) for mesh in earlier[:1])


def _sidecars(rounds: int, seconds: int, program: str) -> Iterator[Row]:
    def case(name: str) -> Callable[[Peer], Result]:
        return lambda peer: traffic.CASES[name].run(peer, seconds)

    unused = sidecars.COLD[: 2 * rounds]
    with _with_earlier(partial(sidecars.serving, unused), program) as peers:
        mesh, _, *earlier = peers
        for bare, target in ((False, 1.2), (True, 0.62)):
            with sidecars.haproxy_beside(mesh, bare=bare) as haproxy:
                yield from _rates("Tiny requests", target, (mesh, haproxy, *earlier), case("two-hops"), rounds)
        yield from _rates("MiB of TCP traffic", 1.0, peers, case("tcp"), rounds)
        bodies = partial(http2.CASES["bodies"].run, seconds=seconds)
        yield from _rates("HTTP/2 bodies of 1 MiB", 1.0, peers, bodies, rounds)
        cold, _ = bursts.measure(peers, unused, slow=True)
    slowest_ms = [[burst.slowest_ms for burst in turns] for turns in cold]
    yield from _rows("Milliseconds for a first burst (lower is better)", 1.0, peers, slowest_ms, at_most=True)


def _new_connections(rounds: int, seconds: int, program: str) -> Iterator[Row]:
    close = gateway.CASES["close"]
    with _with_earlier(partial(gateway.serving, ("Envoy",)), program) as peers:
        yield from _rates("New connections at a gateway", 0.9, peers, lambda peer: close.run(peer, seconds), rounds)


def _gateways(rounds: int, seconds: int, program: str) -> Iterator[Row]:
    with gateway.serving(("Envoy",), workers=4) as peers:
        ours, theirs = (100 * gateway.resumed_share(peer) for peer in peers)
    title = f"Percentage of TLS sessions resumed at a gateway with {peers[0].workers} workers"
    yield Row(title=title, ours=ours, theirs=theirs, target="95 %", met=ours >= 95)
    with (
        mesh_gateway.serving(program=program) if program else nullcontext() as earlier,
        mesh_gateway.serving() as bench,
    ):

        def run(peer: Peer) -> Result:
            return (earlier if peer.name == EARLIER else bench).runner(mesh_gateway.CASES["close"], seconds)(peer)

        peers = (*bench.peers, replace(earlier.peers[0], name=EARLIER)) if earlier else bench.peers
        yield from _rates("New connections at a mesh gateway", 1.0, peers, run, rounds)


GROUPS = {"sidecars": _sidecars, "connections": _new_connections, "gateways": _gateways}


def main(arguments=()) -> int:
    """Print the table, and return 0 if all targets are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=GROUPS, default=GROUPS, metavar="GROUP", help=", ".join(GROUPS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="the duration of one proxy's turn")
    add_earlier_option(parser)
    options = parser.parse_args(list(arguments))
    print(describe_mesh())
    page.print_heading("Measure", "Compared with", "Mesh", "Peer", "Ratio", *page.TERMINAL_COLUMNS)
    all_met = True
    for row in (row for name in options.only for row in GROUPS[name](options.rounds, options.seconds, options.earlier)):
        figures = page.ratio_cells(row.ours, row.theirs)
        if row.peer == EARLIER:
            verdict("{}: {}, earlier {}, ratio {}".format(row.title, *figures), met=row.met)
        else:
            page.print_row(row.title, row.peer, *figures, row.target, "yes" if row.met else "**no**")
        all_met = all_met and row.met
    return 0 if all_met else 1
