"""A follower that was away while 200,000 entries and 100 MB of state came, and a new server, catch up under load.

Three servers, 1,000 writes a second meanwhile: what does it cost those who write? Needs wrk.
Run: `python -m benchmarks.catch_up [--entries 200000] [--value-bytes 500]`.
"""

import argparse
import json
import sys
import tempfile
import threading
import time
from pathlib import Path

from benchmarks.kv_puts import CONNECTIONS, Result, load
from benchmarks.processes import fdatasync_ms
from benchmarks.sidecar_pairs import verdict
from tests.support.agents.processes import AgentProcess, cluster_of, wait_until

WRITES_PER_S = 1000
CATCH_UP_S_MAX = 60.0
P99_RATIO_MAX = 2.0
LEVEL = 1000
"""Entries that a follower which keeps up may lack at any moment."""

_PUTS = """
local n = 0
request = function()
  n = n + 1
  return wrk.format("PUT", "/v1/kv/%s/" .. n, nil, string.rep("x", %d))
end
"""
_PACED = f"\nfunction delay() return {CONNECTIONS * 1000 // WRITES_PER_S} end\n"


def raft_index(server: AgentProcess, name: str = "applied_index") -> int:
    """As the server says; 0 while it does not answer."""
    response = server.get("/v1/agent/self")
    return int(json.loads(response)["Stats"]["raft"][name]) if response else 0


class Writers:
    """1,000 writes a second through the leader, second after second until closed; each value is kept."""

    def __init__(self, leader: AgentProcess, folder: Path, name: str, value_bytes: int) -> None:
        self._ended = threading.Event()
        self._script = _PUTS % (name, value_bytes) + _PACED
        self._leader, self._folder = leader, folder
        self._thread = threading.Thread(target=self._run)
        self.results: list[Result] = []

    def _run(self) -> None:
        while not self._ended.is_set():
            self.results.append(load(self._leader.url, self._script, self._folder, seconds=5))

    def __enter__(self) -> Writers:
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._ended.set()
        self._thread.join()

    def describe(self) -> str:
        rate = sum(result.rate for result in self.results) / len(self.results)
        return f"{rate:.0f} writes/s, p99 {self.p99_ms:.1f} ms, {sum(result.failed for result in self.results)} failed"

    @property
    def p99_ms(self) -> float:
        """The worst of the spans."""
        return max(result.p99_ms for result in self.results)


def catch_up(server: AgentProcess, leader: AgentProcess) -> float:
    """Seconds until it has applied what the leader had, or nearly."""
    began = time.monotonic()
    server.start()
    wait_until(lambda: raft_index(server) >= raft_index(leader) - LEVEL, timeout_s=5 * CATCH_UP_S_MAX)
    return time.monotonic() - began


def main(arguments=()):
    """Prints what each phase came to; 0 when the bars are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--entries", type=int, default=200_000)
    parser.add_argument("--value-bytes", type=int, default=500)
    given = parser.parse_args(list(arguments))
    value_bytes = given.value_bytes
    with tempfile.TemporaryDirectory(prefix="mesh-bench-") as name, cluster_of(Path(name), clients=0) as cluster:
        folder = Path(name)
        print(f"fdatasync {fdatasync_ms(folder):.2f} ms; {WRITES_PER_S} writes/s wanted, {value_bytes} bytes each")
        leader = cluster.leader()
        away = next(server for server in cluster.servers if server is not leader)
        away.kill()
        span = 0
        while raft_index(leader) < given.entries:
            span += 1
            load(leader.url, _PUTS % (f"span-{span}", value_bytes), folder)
        print(f"{raft_index(leader)} entries came while a follower was away")
        with Writers(leader, folder, "baseline", value_bytes) as baseline:
            time.sleep(10)
        print(f"two servers, nobody to help: {baseline.describe()}")
        with Writers(leader, folder, "follower", value_bytes) as during_follower:
            follower_s = catch_up(away, leader)
        print(f"the follower caught up in {follower_s:.1f} s: {during_follower.describe()}")
        new = AgentProcess("s4", folder, "-server", *cluster.servers[0].flags)
        cluster.servers.append(new)
        with Writers(leader, folder, "new", value_bytes) as during_new:
            new_s = catch_up(new, leader)
        print(f"a new server caught up in {new_s:.1f} s: {during_new.describe()}")
        assert cluster.leader() is leader, "the leader changed"
    worst = max(during_follower.p99_ms, during_new.p99_ms) / baseline.p99_ms
    met = max(follower_s, new_s) <= CATCH_UP_S_MAX and worst <= P99_RATIO_MAX
    return verdict(f"level within {CATCH_UP_S_MAX:g} s; p99 at most {P99_RATIO_MAX:g} times the baseline's", met=met)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
