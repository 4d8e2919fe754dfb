"""Load on several peers in turn, and what it cost them."""

import os
import signal
import statistics
import sys
from contextlib import contextmanager
from dataclasses import dataclass

from benchmarks.peers import Peer
from benchmarks.service import start_service
from benchmarks.tcp_sink import pour
from benchmarks.wrk import wrk

MIB = 2**20


@dataclass(frozen=True)
class Result:
    """One run against one peer. What is counted are requests, or MiB."""

    per_s: float
    per_processor_s: float  # of all processes of the peer
    p50_ms: float
    p99_ms: float
    memory_mib: float
    errors: int


def requests(
    peer: Peer, port: int, seconds: float, connections: int, *, path="/", header="", script=None, scheme="http"
) -> Result:
    """Of large bodies the bytes are counted: many are under way at the end."""
    before = peer.processor_s()
    told = wrk(f"{scheme}://{peer.address}:{port}{path}", seconds, connections, header=header, script=script)
    spent_s = peer.processor_s() - before
    done = told.read_bytes / MIB if path == "/large" else told.requests
    return Result(done / told.took_s, done / spent_s, told.p50_ms, told.p99_ms, peer.memory_mib(), told.errors)


def stream(peer: Peer, port: int, seconds: float, connections: int) -> Result:
    """MiB that arrived behind a relay."""
    before = peer.processor_s()
    arrived, failed = pour(peer.address, port, seconds, connections)
    spent_s = peer.processor_s() - before
    return Result(arrived / MIB / seconds, arrived / MIB / spent_s, 0.0, 0.0, peer.memory_mib(), failed)


def alternate(peers, run, rounds):
    """Return each round's `run(peer)` for all peers, after a warm-up. Every other round runs in reverse order."""
    for peer in peers:
        run(peer)  # connections, caches
    pairs = []
    for number in range(rounds):
        order = peers if number % 2 == 0 else peers[::-1]
        results = {peer.name: run(peer) for peer in order}
        pairs.append(tuple(results[peer.name] for peer in peers))
    return pairs


def ratio(pairs, of):
    """Return the median of Mesh's figures divided by the median of the peer's, and both medians."""
    ours, theirs = (statistics.median(of(pair[side]) for pair in pairs) for side in (0, 1))
    return ours / theirs if theirs else 0.0, ours, theirs


_NEIGHBOUR = """
import os, sys, time
for _ in range(int(sys.argv[1]) - 1):
    if not os.fork():
        break
while True:
    ends = time.thread_time() + 0.01
    while time.thread_time() < ends:
        pass
    time.sleep(0.02)
"""


@contextmanager
def neighbour(cores):
    """Another program, which computes for 10 ms and rests for 20 on each core: a third of the processor."""
    busy = start_service([sys.executable, "-c", _NEIGHBOUR, str(cores)])
    try:
        yield
    finally:
        os.killpg(busy.pid, signal.SIGKILL)
        busy.wait()
