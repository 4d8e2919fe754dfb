"""Real pools on loopback: how soon a SIGKILLed member is noticed, among ten of ours and of Serf's; how soon 50 meet.

Both pools run at the same time with the LAN profile, so that they share whatever else the machine does. What counts is
the first line about the failure in any survivor's log. Our processes run the gossip driver and nothing else.
"""

import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import trio

from agent.cluster.gossip.driver import GossipDriver
from benchmarks.sidecar_pairs import verdict
from mesh.errors import Unreachable
from mesh.gossip.config import LAN
from mesh.gossip.events import MemberFailed, MemberJoined
from tests.support.host.loopback import loopback_address

MEMBERS = 10
CROWD = 50
CROWD_S_MAX = 15.0
PORT = 7946
_LOOK_EVERY_S = 0.02
_WAIT_S_MAX = 120.0


async def run_member(name: str, host: str, seed: str) -> None:
    """The process of one of our members: prints whom it sees come and fail, in Serf's words."""

    def report(event) -> None:
        if isinstance(event, MemberFailed | MemberJoined):
            what = "MemberFailed" if isinstance(event, MemberFailed) else "MemberJoin"
            print(f"{what}: {event.member.name} ", flush=True)

    driver = GossipDriver(
        name=name, bind=(host, PORT), advertise=(host, PORT), tags={}, config=LAN, rng=random.Random(), on_event=report
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        while len(driver.members()) < 2 and host != seed:
            try:
                await driver.join([f"{seed}:{PORT}"])
            except Unreachable:
                await trio.sleep(0.2)


class Pool:
    """Members of one kind, each with a log."""

    def __init__(self, kind: str, members: int, folder: Path) -> None:
        self.kind = kind
        self.names = [f"{kind}-{number:02}" for number in range(members)]
        self._folder = folder
        self._hosts = {name: loopback_address() for name in self.names}
        self._processes: dict[str, subprocess.Popen] = {}

    def __enter__(self) -> Pool:
        for name in self.names:
            self.start(name)
        return self

    def __exit__(self, *_) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def start(self, name: str) -> None:
        host = self._hosts[name]
        seed = self._hosts[self.names[1 if name == self.names[0] and self._processes else 0]]
        if self.kind == "serf":
            command = ["serf", "agent", f"-node={name}", f"-bind={host}:{PORT}", f"-rpc-addr={host}:7373"]
            command += ["-profile=lan", f"-retry-join={seed}:{PORT}", "-retry-interval=1s"]
        else:
            command = [sys.executable, "-m", "benchmarks.gossip_pool", name, host, seed]
        with self._log(name).open("w") as log:
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGKILL)
        self._processes[name].wait()

    def seen(self, event: str, name: str, *, since: dict[str, int]) -> int:
        """How many logs tell of that event after the places in `since`."""
        wanted = f"{event}: {name} "
        others = (self._log(other).read_text()[since.get(other, 0) :] for other in self.names if other != name)
        return sum(wanted in text for text in others)

    def marks(self) -> dict[str, int]:
        """Where each log ends now."""
        return {name: len(self._log(name).read_text()) for name in self.names}

    def _log(self, name: str) -> Path:
        return self._folder / f"{name}.log"


async def wait_until(condition, what: str) -> float:
    started = time.monotonic()
    while not condition():
        if time.monotonic() - started > _WAIT_S_MAX:
            raise TimeoutError(f"waited {_WAIT_S_MAX:g} s for {what}")
        await trio.sleep(_LOOK_EVERY_S)
    return time.monotonic() - started


async def kill_each(pool: Pool, taken: list[float]) -> None:
    """Each member once: killed, noticed, started again, and back with all."""
    for name in pool.names:
        before = pool.marks()
        pool.kill(name)
        taken.append(
            await wait_until(partial(pool.seen, "MemberFailed", name, since=before), f"{name}'s failure to be seen")
        )
        await trio.sleep(1)
        before = pool.marks()
        pool.start(name)
        await wait_until(lambda: pool.seen("MemberJoin", name, since=before) == MEMBERS - 1, f"{name}'s return")  # noqa: B023


async def compare(pools: list[Pool]) -> dict[str, float]:
    """The median seconds of each kind."""
    taken: dict[str, list[float]] = {pool.kind: [] for pool in pools}
    for pool in pools:
        last = partial(
            lambda pool: all(pool.seen("MemberJoin", name, since={}) == MEMBERS - 1 for name in pool.names), pool
        )
        await wait_until(last, f"the {pool.kind} pool")
    async with trio.open_nursery() as nursery:
        for pool in pools:
            nursery.start_soon(kill_each, pool, taken[pool.kind])
    for kind, seconds in taken.items():
        print(f"{kind:6}{statistics.median(seconds):>10.2f}{min(seconds):>10.2f}{max(seconds):>10.2f}")
    return {kind: statistics.median(seconds) for kind, seconds in taken.items()}


async def meet(pool: Pool) -> float:
    """Seconds from when the last process is up until each has seen all others come."""

    def all_met() -> bool:
        return all(pool.seen("MemberJoin", name, since={}) == CROWD - 1 for name in pool.names)

    # Each says first that it has come itself; until then Python starts.
    await wait_until(lambda: all(pool.marks().values()), f"{CROWD} processes to start")
    return await wait_until(all_met, f"{CROWD} members to see each other")


def main(arguments=()) -> int:
    """Runs both; 0 when no slower than Serf, and all have met in time. Without serf only the second counts."""
    if arguments:
        trio.run(run_member, *arguments)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        kinds = ["mesh", *(["serf"] if shutil.which("serf") else [])]
        print(f"{'':6}{'median s':>10}{'fastest':>10}{'slowest':>10}")
        medians = trio.run(compare, [stack.enter_context(Pool(kind, MEMBERS, Path(folder))) for kind in kinds])
    missed = verdict("a killed member is noticed no later than by serf", met=medians["mesh"] <= medians.get("serf", 99))
    with tempfile.TemporaryDirectory() as folder, Pool("mesh", CROWD, Path(folder)) as pool:
        took = trio.run(meet, pool)
    return missed | verdict(
        f"{CROWD} members see each other within {CROWD_S_MAX:g} s: {took:.1f} s", met=took <= CROWD_S_MAX
    )


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
