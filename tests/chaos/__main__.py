"""Runs a `mesh init` cluster under traffic through a seeded schedule of faults: `make chaos`. Needs root.

The cluster starts on the previous release and is upgraded first. A failure prints the seed and the schedule, and keeps
the agents' logs. The seed fixes the schedule, but not the timing of real processes.
"""

import argparse
import itertools
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from tests.chaos import checks, faults
from tests.chaos.churn import Churn
from tests.chaos.cluster import Agent, secured_cluster
from tests.chaos.excuses import Excuses
from tests.chaos.faults import Scene
from tests.chaos.observers import Observers
from tests.chaos.schedule import Round, parse_round, rounds
from tests.chaos.workload import Workload
from tests.support import crashes
from tests.support.agents.processes import READY_S
from tests.support.host.seeds import run_seed
from tests.tools.record_release import RELEASES, ROOT, checkout

REST_EVERY = 10  # rounds
SOAK_GROWTH_MIB_MAX = 2.0
RECOVERY_S = 20.0  # beyond --settle, until an ejected instance gets calls again
# Mounts and processes end with these namespaces. The shell is their process 1, and reaps the workers.
_ISOLATED = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c"]
_ISOLATED += ['mount -t tmpfs tmpfs /run && "$@"; exit', "bash"]


def _log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def _await(scene: Scene, problem: Callable[[], str], limit_s: float, since: float) -> float:
    """Poll until there is no problem, and return the seconds since `since`. Report one that is seen after the limit."""
    late = ""
    while True:
        began_s = time.monotonic() - since
        if not (found := problem()):
            break
        late = found if began_s > limit_s else ""
        assert began_s < limit_s + READY_S, f"{began_s:.0f} s after the faults ended, {found}"
        time.sleep(0.25)
    if late:
        scene.observers.report(f"until {began_s:.0f} s after the faults ended, {late}")
    return began_s


def _require_writes(scene: Scene) -> None:
    lost = checks.lost_write(scene.cluster.servers[:1], scene.workload.acknowledged, "consistent")
    assert not lost, lost


def _settle(scene: Scene, limit_s: float) -> float:
    """Write new rules, and wait until the whole cluster agrees and has every write. Return the seconds to agreement."""
    cluster, workload, observers = scene.cluster, scene.workload, scene.observers
    with workload.paused():
        since, caller = time.monotonic(), cluster.clients[0]
        workload.revise(caller, insists=True)
        _require_writes(scene)
        took_s = _await(scene, lambda: checks.disagreement(cluster, workload, observers), limit_s, since)
        recovery_s = 0 if observers.excuses.is_empty else RECOVERY_S
        _await(scene, lambda: checks.wrong_endpoints(caller, workload.instances), limit_s + recovery_s, since)
        secret = workload.revoke_token()
        _require_writes(scene)
        _await(scene, lambda: checks.accepted_token(cluster, secret), limit_s, time.monotonic())
        _await(scene, lambda: checks.lost_write(cluster.servers, workload.acknowledged, "stale"), READY_S, since)
    ended, observers.excuses = observers.excuses, Excuses()
    if ended.allowed:
        _log(f"  failed or slow calls, of {ended.allowed} allowed on each route: {dict(ended.used) or 'none'}")
    cluster.wait_for_voters()
    scene.impaired.clear()
    crashes.require_none()
    for agent in cluster.agents:
        assert agent.alive, f"{agent} has exited"
    return took_s


def _target(scene: Scene, name: str, rng: Random) -> Agent:
    if name not in ("leader", "follower"):
        return next(agent for agent in scene.cluster.agents if agent.name == name)
    leader = scene.cluster.leader(scene.healthy_servers) if name == "leader" else None
    return leader or rng.choice([one for one in scene.healthy_servers if one.leader() != one.rpc_address])


def _play(scene: Scene, played: Round, rng: Random) -> None:
    with ExitStack() as stack:
        for step in played.steps:
            agent = _target(scene, step.target, rng)
            _log(f"  {step.fault} {agent}")
            stack.enter_context(contextmanager(getattr(faults, step.fault))(scene, agent, *step.arguments))
            scene.workload.revise(rng.choice(scene.healthy_servers or scene.cluster.servers))
            time.sleep(2)
        time.sleep(played.hold_s)


def _upgrade(scene: Scene) -> None:
    """Upgrade every agent."""
    _log("upgrade")
    for agent in scene.cluster.agents:
        with contextmanager(faults.upgrade)(scene, agent):
            scene.workload.revise(agent, insists=True)  # an abandoned write could be applied after the next one
    _settle(scene, READY_S)


def _run_rounds(scene: Scene, given: argparse.Namespace, history: list[str]) -> None:
    cluster, rng = scene.cluster, Random(given.seed)
    if scene.sources != cluster.sources:
        _upgrade(scene)
    for agent in cluster.agents:
        agent.disk.flush()  # the hosts are not new when the faults begin
    with scene.workload.paused():
        rest = checks.Usage.of(cluster)
    scheduled = (one for one in rounds(given.seed) if not given.fault or given.fault in str(one))
    wanted = list(itertools.islice(given.play or scheduled, given.rounds))
    for number, played in enumerate(wanted, 1):
        history.append(f"round {number}: {played}")
        _log(history[-1])
        _play(scene, played, rng)
        _log(f"  agreement after {_settle(scene, given.settle):.1f} s; {scene.observers.calls} calls so far")
        if number % REST_EVERY == 0 or number == len(wanted):
            with scene.workload.paused():
                _await(scene, lambda: checks.Usage.of(cluster).excess_over(rest), READY_S, time.monotonic())
        if scene.observers.violations and not given.keep_going:
            return
        for violation in scene.observers.violations[:3]:
            history.append(f"  {violation}")
            _log(f"  VIOLATION {violation}")
        scene.observers.violations.clear()


def _soak(scene: Scene, minutes: int) -> None:
    """Change sidecars, hosts, routes and tokens without faults, and compare the memory at half time and at the end."""
    began, samples, churn = time.monotonic(), [], Churn(scene.cluster.clients[0])
    for minute in range(1, minutes + 1):
        scene.workload.redeploy()
        while time.monotonic() < began + 60 * minute:
            scene.workload.revise(scene.cluster.clients[0])
            churn.come_and_go()
            time.sleep(10)
        samples.append(checks.memory_mib(scene.cluster))
        sizes = ", ".join(f"{name} {mib:.1f}" for name, mib in samples[-1].items())
        _log(f"minute {minute}, after {churn.count} sidecars and hosts: {sizes}")
    _settle(scene, READY_S)
    for name, mib in samples[-1].items():
        if (growth := mib - samples[minutes // 2 - 1].get(name, 0)) > SOAK_GROWTH_MIB_MAX:
            scene.observers.report(f"{name} grew by {growth:.1f} MiB in the second half")


def _first_and_last(violations: list[str]) -> list[str]:
    return violations[:19] + violations[19:][-1:]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make chaos", description=__doc__)
    parser.add_argument("--seed", type=int, default=run_seed(), help="default: that of TEST_SEED")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--fault", help="play only the rounds whose description has this text, such as `restore`")
    parser.add_argument("--play", type=parse_round, action="append", metavar="ROUND", help="play this printed round")
    parser.add_argument("--no-upgrade", action="store_true", help="start with the version under test")
    parser.add_argument("--keep-going", action="store_true", help="play the remaining rounds after a violation")
    settle = "the time to agree after faults; a call is slow after a tenth of it"
    parser.add_argument("--settle", type=float, default=10, metavar="SECONDS", help=settle)
    parser.add_argument("--release", choices=RELEASES[-1:], help="test this release instead of the checkout")
    parser.add_argument("--soak", type=int, metavar="MINUTES", help="check the growth of memory, without faults")
    return parser.parse_args()


def main() -> int:
    """Return 1 if there was a violation."""
    given = _arguments()
    if os.getppid() != 1 or "CHAOS_IS_ISOLATED" not in os.environ:
        command = [*_ISOLATED, sys.executable, "-m", "tests.chaos", *sys.argv[1:]]
        os.execvpe(command[0], command, os.environ | {"CHAOS_IS_ISOLATED": "1"})
    folder, history = Path(tempfile.mkdtemp(prefix="chaos-")), []
    sources = checkout(given.release) if given.release else ROOT
    _log(f"seed {given.seed}, logs in {folder}")
    with secured_cluster(folder, sources if given.soak or given.no_upgrade else checkout(RELEASES[-1])) as cluster:
        workload = Workload(cluster, Random(given.seed))
        observers = Observers(cluster, workload, slow_s=given.settle / 10)
        scene = Scene(cluster, workload, observers, sources, given.settle)
        observers.excuses.add("c1", "from", "open")  # until the sidecars have started
        with observers.running():
            try:
                _settle(scene, READY_S)
                _soak(scene, given.soak) if given.soak else _run_rounds(scene, given, history)
            except AssertionError as error:
                observers.report(str(error))
            if crashed := crashes.check(ends_test=True):  # also the likely cause of an error
                observers.report(crashed)
            history += [f"  {violation}" for violation in _first_and_last(observers.violations)]
    if any(line.startswith(" ") for line in history):
        print(f"FAILED with --seed {given.seed}. The logs are in {folder}.", *history, sep="\n")
        return 1
    print(f"No violation with --seed {given.seed}, in {observers.calls} calls.")
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
