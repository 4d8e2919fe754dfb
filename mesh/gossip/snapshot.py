"""The gossip snapshot: known peers and clocks, saved for the next start in Serf's text format."""

from collections.abc import Mapping

import msgspec

from mesh.gossip.lamport import LAMPORT_MAX, Clocks

LINES_MAX = 1_000_000  # Serf appends to its files and compacts them at 128 KiB or more


class Snapshot(msgspec.Struct, frozen=True):
    """The gossip state that is saved for a restart: each live member's address by name, and the Lamport clocks."""

    peers: Mapping[str, str] = {}
    clocks: Clocks = Clocks()
    servers: Mapping[str, str] = {}  # also the failed ones; Serf ignores their lines
    has_left: bool = False  # the rest then applies only to a member that rejoins after a leave


def encode_snapshot(snapshot: Snapshot) -> str:
    """Return the contents of a snapshot file."""
    clocks = snapshot.clocks
    lines = [f"alive: {name} {address}" for name, address in snapshot.peers.items()]
    lines += [f"server: {name} {address}" for name, address in snapshot.servers.items()]
    lines += [f"clock: {clocks.members}", f"event-clock: {clocks.events}", f"query-clock: {clocks.queries}"]
    lines += ["leave"] if snapshot.has_left else []
    return "\n".join((*lines, ""))


def decode_snapshot(text: str, *, rejoins: bool = False) -> Snapshot:
    """Replay the lines of a snapshot file and return the resulting state. Unknown lines are ignored.

    A leave discards the lines before it, unless the member `rejoins`.
    """
    has_left = False
    peers: dict[str, str] = {}
    servers: dict[str, str] = {}
    times: dict[str, int] = {}
    for line in text.split("\n", LINES_MAX)[:LINES_MAX]:
        kind, _, value = line.partition(": ")
        match kind:
            case "alive" | "server":
                name, _, address = value.rpartition(" ")
                if name and address:
                    (peers if kind == "alive" else servers)[name] = address
            case "not-alive":
                peers.pop(value, None)
            case "clock" | "event-clock" | "query-clock":
                if value.isascii() and value.isdigit() and len(value) <= 19:
                    times[kind] = min(int(value), LAMPORT_MAX)
            case "leave" if rejoins:
                has_left = True
            case "leave":
                peers, servers, times = {}, {}, {}
    clocks = Clocks(times.get("clock", 0), times.get("event-clock", 0), times.get("query-clock", 0))
    return Snapshot(peers, clocks, servers, has_left)
