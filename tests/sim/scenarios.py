"""What our gossip must achieve, as scenarios with a pass mark each, beside what others have published or we measured.

Each function runs one seed and returns its measures. `SCENARIOS` has the limits for many seeds. `.ci/run sim-gossip`
runs them all, the tests a few seeds.
"""

import itertools
import math
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from mesh.gossip.config import LAN, GossipConfig
from mesh.gossip.events import MemberFailed, MemberJoined, MemberLeft
from mesh.simulation.gossip_world import GossipWorld
from tests.sim.large_pool import LargePool
from tests.support.faults.gossip_attacks import attack

Measures = dict[str, float]

# SWIM with suspicion as it was before Lifeguard: a fixed timeout, no local health, no word to the suspect.
SWIM = replace(LAN, suspicion_multiplier=5, suspicion_max_multiplier=1, awareness_score_max=0, buddy=False)


def steady(seed: int, *, nodes: int = 128, seconds: float = 600.0) -> Measures:
    world = GossipWorld(seed=seed)
    hosts = world.start_formed(nodes)
    world.run_until(seconds)
    node_seconds = nodes * seconds
    return {
        "suspicions": sum(host.node.counters["probe-failed"] for host in hosts),
        "messages": sum(host.datagrams for host in hosts) / node_seconds,
        "bytes": sum(host.datagram_bytes + host.stream_bytes for host in hosts) / node_seconds,
    }


def one_crash(seed: int, *, nodes: int = 128, config: GossipConfig = LAN) -> Measures:
    world = GossipWorld(seed=seed, config=config)
    world.start_formed(nodes)
    world.run_until(10 + world.rng.random())
    world.crash("n5")
    others = [name for name in world.hosts if name != "n5"]
    first = world.run_until_true(lambda: bool(world.deaths()), limit_s=60)
    spread = world.run_until_true(lambda: world.all_see(["n5"], "failed", observers=others), limit_s=10)
    return {"first": first, "spread": spread}


def catch_up_s(members: int) -> float:
    """Return the time in which a member learns of a join that it missed, by docs/concepts/gossip-and-raft.md."""
    doublings = max(0, math.ceil(math.log2(members / 32)))
    return LAN.push_pull_interval_s * (1 + doublings) + LAN.stream_timeout_s


def crashes_then_churn(seed: int, *, nodes: int = 1000, crashes: int = 10) -> Measures:
    world = GossipWorld(seed=seed)
    world.start_formed(nodes)
    world.run_until(10)
    crashed = {f"n{number}" for number in range(1, crashes + 1)}
    for name in crashed:
        world.crash(name)
    living = set(world.hosts) - crashed
    seen = world.run_until_true(lambda: world.agree(living), limit_s=60, step_s=0.5)
    for number in range(nodes // 20):
        leaver, newcomer = f"n{crashes + 1 + number}", f"m{number}"
        world.at(world.now + 60 * world.rng.random(), world.leave, leaver)
        world.at(world.now + 60 * world.rng.random(), lambda name=newcomer: (world.start(name), world.join(name, "n0")))
        living = living - {leaver} | {newcomer}
    queued = 0
    for _ in range(12):
        world.run_for(5)
        queued = max(queued, *(len(host.node._rumours._system) for host in world.hosts.values()))
    ended, behind = world.now, set(living)

    def count_behind() -> int:
        for name in list(behind):
            if living == {one for one, status in world.statuses(name).items() if status == "alive"}:
                behind.remove(name)
        return len(behind)

    most = world.run_until_true(lambda: count_behind() <= nodes // 200, limit_s=60, step_s=0.5)
    world.run_until_true(lambda: not count_behind() and world.agree(living), limit_s=2 * catch_up_s(nodes), step_s=0.5)
    settled = (world.now - ended) / catch_up_s(nodes)
    wrong = {subject for _, _, subject in world.deaths()} - crashed
    return {"seen": seen, "most": most, "settled": settled, "wronged": len(wrong), "queue": queued / nodes}


def missed_join(seed: int, *, nodes: int = 128) -> Measures:
    """One member loses every packet while a join is broadcast."""
    world = GossipWorld(seed=seed)
    world.start_formed(nodes - 1)
    world.network.loss_to["n1"] = 1.0
    world.at(3, world.network.loss_to.clear)
    world.start("new")
    world.join("new", "n0")
    learned = world.run_until_true(lambda: "new" in world.statuses("n1"), limit_s=2 * catch_up_s(nodes), step_s=0.5)
    return {"learned": learned / catch_up_s(nodes)}


def blocked(
    seed: int,
    config: GossipConfig,
    members: int,
    blocked_s: float,
    open_s: float,
    *,
    nodes: int = 128,
    seconds: float = 115.0,
) -> Measures:
    """The Lifeguard paper's experiment: some members' packets wait, again and again, while their timers run."""
    world = GossipWorld(seed=seed, config=config)
    world.start_formed(nodes)
    world.run_until(15)
    sick = [f"n{number}" for number in range(members)]  # no set: its order would differ from run to run
    while world.now < 15 + seconds:
        for name in sick:
            world.block(name, blocked_s)
        world.run_for(blocked_s + open_s)
    world.run_for(15)
    healthy = [(observer, subject) for _, observer, subject in world.deaths() if subject not in sick]
    return {"wrong": len(healthy), "wrong_at_healthy": sum(observer not in sick for observer, _ in healthy)}


GRID = tuple(itertools.product((1, 4, 8, 16, 32), (8.192, 16.384, 32.768), (0.064, 1.024)))


def lifeguard_grid(seed: int, *, grid: tuple[tuple[int, float, float], ...] = GRID) -> Measures:
    swim = [blocked(seed, SWIM, *cell)["wrong_at_healthy"] for cell in grid]
    ours = [blocked(seed, LAN, *cell)["wrong_at_healthy"] for cell in grid]
    return {"swim": sum(swim), "ours": sum(ours)}


def crash_latency(seed: int) -> Measures:
    """What Lifeguard costs in latency: a crash, seen with it and with a fixed timeout of the same length."""
    plain = replace(SWIM, suspicion_multiplier=LAN.suspicion_multiplier)
    return {"ours": one_crash(seed)["first"], "plain": one_crash(seed, config=plain)["first"]}


def uniform_loss(seed: int, *, loss: float, nodes: int = 128, seconds: float = 300.0) -> Measures:
    world = GossipWorld(seed=seed, loss=loss)
    world.start_formed(nodes)
    world.run_until(seconds)
    return {"deaths": len({subject for _, _, subject in world.deaths()}), "seen": len(world.deaths())}


def lossy_join(seed: int) -> Measures:
    """SWIM §5.2: 17 processes join one after the other while one packet in ten is lost."""
    world = GossipWorld(seed=seed, loss=0.1)
    world.start("n0")
    for number in range(1, 17):
        world.start(f"n{number}")
        world.at(2.0 * number, world.join, f"n{number}", "n0")
    settled = world.run_until_true(lambda: world.agree(world.hosts), limit_s=92)
    world.run_for(60)
    return {
        "settled": max(0.0, settled - 32),
        "deaths": len(world.deaths()),
        "present": 17.0 * world.agree(world.hosts),
    }


def deaf_members(seed: int, *, nodes: int = 1000, seconds: float = 300.0, deaf_s: float = 0.0) -> Measures:
    """One member in a hundred loses 80 % of what it is sent; with `deaf_s` all of it, for so long, every other time."""
    world = GossipWorld(seed=seed)
    world.start_formed(nodes)
    world.run_until(10)
    sick = {f"n{number}" for number in range(max(nodes // 100, 1))}
    if deaf_s:
        for number in range(int(seconds / deaf_s)):
            loss = 1.0 if number % 2 == 0 else 0.0
            world.at(10 + deaf_s * number, world.network.loss_to.update, dict.fromkeys(sick, loss))
    else:
        world.network.loss_to.update(dict.fromkeys(sick, 0.8))
    world.run_for(seconds)
    changes: Counter[tuple[str, str]] = Counter()
    wronged: set[str] = set()
    for host in world.hosts.values():
        for _, event in host.events:
            if host.name not in sick and isinstance(event, MemberFailed | MemberJoined | MemberLeft):
                subject = event.member.name
                if subject in sick:
                    changes[host.name, subject] += 1
                elif isinstance(event, MemberFailed):
                    wronged.add(subject)
    return {"changes": max(changes.values(), default=0), "wronged": len(wronged)}


def bootstrap(seed: int, *, nodes: int = 500) -> Measures:
    world = GossipWorld(seed=seed)
    world.start_pool(nodes)
    return {"all": world.run_until_true(lambda: world.agree(world.hosts), limit_s=120, step_s=0.25)}


def full_restart(seed: int, *, nodes: int = 100) -> Measures:
    """Everybody restarts within 5 s, in any order, and has forgotten how high its incarnation was."""
    world = GossipWorld(seed=seed)
    world.start_formed(nodes)
    names = list(world.hosts)
    for name in names:
        world.tell(name, lambda node, now: node.set_tags({"life": "1"}, now))
    world.run_until(10)
    world.rng.shuffle(names)

    def restart(name: str) -> None:
        world.start(name)
        world.join(name, "n0" if name != "n0" else "n1")

    for number, name in enumerate(names):
        world.at(10 + 5 * number / nodes, restart, name)
    world.run_until(15)
    settled = world.run_until_true(lambda: world.agree(world.hosts), limit_s=180, step_s=0.25)
    world.run_for(60)
    return {"all": settled, "stays": float(world.agree(world.hosts))}


def large_pool(
    seed: int, *, nodes: int, seconds: float, churn: int = 0, restarts: int = 0, config: GossipConfig = LAN
) -> Measures:
    """Run a pool with 1 % loss. After a tenth of the time, one member crashes while others change.

    `churn` members leave and as many join. `restarts` members are killed, and return after 2 to 4 s.
    """
    names = (f"n{number}" for number in range(nodes))
    (crashing,), leaving, restarting = (list(itertools.islice(names, count)) for count in (1, churn, restarts))
    stable = list(names)
    world = LargePool(nodes, {crashing, *leaving, *restarting}, seed=seed, config=config, loss=0.01)
    crashed_at = seconds / 10
    world.run_until(crashed_at)

    def start(name: str) -> None:
        world.start_agent(name, world.rng.choice(stable), incarnation=1000)

    for name in (crashing, *restarting):
        world.crash(name)
    for name in restarting:
        world.at(crashed_at + world.rng.uniform(2, 4), start, name)
    for number, name in enumerate(leaving):
        world.leave(name)
        start(f"m{number}")
    started = [*restarting, *(f"m{number}" for number in range(churn))]
    outdated = [world.hosts[name].node._membership.records for name in stable]

    def is_current(records) -> bool:
        return all(name in records and records[name].incarnation >= 1000 for name in started)

    def starts_are_known() -> bool:
        outdated[:] = itertools.filterfalse(is_current, outdated)
        return len(outdated) <= len(stable) // 100

    starts_known = world.run_until_true(starts_are_known, limit_s=seconds - crashed_at, step_s=0.5)
    world.run_until(seconds)
    deaths = world.deaths()
    known_at = {observer: at for at, observer, subject in deaths if subject == crashing}
    times = sorted(known_at.get(name, math.inf) for name in stable)
    return {
        "false_failures": sum(subject != crashing or at < crashed_at for at, _, subject in deaths),
        "crash_known": times[math.ceil(0.99 * len(times)) - 1] - crashed_at,
        "starts_known": starts_known,
    }


def healed_partition(seed: int, *, nodes: int = 100, cut_s: float = 600.0) -> Measures:
    """Half cannot reach the other half; one member leaves meanwhile and one dies, and neither may come back."""
    world = GossipWorld(seed=seed)
    names = [host.name for host in world.start_formed(nodes)]
    world.run_until(5)
    world.partition(names[: nodes // 2], names[nodes // 2 :])
    world.at(60, world.leave, names[1])
    world.at(60, world.crash, names[2])
    world.run_for(cut_s)
    world.network.heal()
    living = set(names) - {names[1], names[2]}
    healed = world.run_until_true(lambda: world.agree(living), limit_s=300, step_s=0.5)
    world.run_for(60)
    return {"healed": healed, "stays": float(world.agree(living))}


def attacked(seed: int, *, packets: int = 250_000) -> Measures:
    """Pools with and without key and label, in turns."""
    try:
        attack(packets=packets, seed=seed, encrypted=bool(seed & 1), label="pool" if seed & 2 else "")
    except AssertionError as error:
        print(f"scenario 9: {error}", file=sys.stderr)
        return {"harmed": 1}
    return {"harmed": 0}


@dataclass(frozen=True, slots=True)
class Mark:
    """One line of the table: a measure over all seeds, and what it may be at most (`at_least`: at least)."""

    title: str
    judge: Callable[[list[Measures]], float]
    limit: float
    reference: str
    at_least: bool = False

    def passes(self, value: float) -> bool:
        return value >= self.limit if self.at_least else value <= self.limit


@dataclass(frozen=True, slots=True)
class Scenario:
    number: str
    run: Callable[[int], Measures]
    seeds: int
    marks: tuple[Mark, ...]


def quantile(name: str, share: float) -> Callable[[list[Measures]], float]:
    """The value that `share` of the seeds do not exceed."""

    def judge(runs: list[Measures]) -> float:
        values = sorted(run[name] for run in runs)
        return values[max(math.ceil(share * len(values)) - 1, 0)]

    return judge


def ratio(name: str, other: str) -> Callable[[list[Measures]], float]:
    """The sum of one measure as a share of another's."""
    return lambda runs: sum(run[name] for run in runs) / max(sum(run[other] for run in runs), 1)


def worst(name: str) -> Callable[[list[Measures]], float]:
    return quantile(name, 1.0)


def _loss(loss: float) -> Callable[[int], Measures]:
    def lossy(seed: int) -> Measures:
        return uniform_loss(seed, loss=loss)

    return lossy


# A thousand members take minutes a seed, so a few seeds must do there.
SCENARIOS = (
    Scenario(
        "1",
        steady,
        5,
        (
            Mark("128 at rest: suspicions", worst("suspicions"), 0, ""),
            Mark("messages/member/s", worst("messages"), 3.0, "SWIM 2"),
            Mark("bytes/member/s", worst("bytes"), 1000, "memberlist 590"),
        ),
    ),
    Scenario(
        "2",
        one_crash,
        100,
        (
            Mark("1 of 128 crashes: first seen, median s", quantile("first", 0.5), 10.5, "memberlist 9.9"),
            Mark("first seen, 99 % s", quantile("first", 0.99), 13.5, "memberlist 12.8"),
            Mark("everybody knows, further s, median", quantile("spread", 0.5), 1.0, "memberlist 0.35"),
            Mark("everybody knows, further s, 99 %", quantile("spread", 0.99), 1.5, ""),
        ),
    ),
    Scenario(
        "3",
        crashes_then_churn,
        3,
        (
            Mark("10 of 1000 crash: all views equal, s", worst("seen"), 25, "Rapid: memberlist + 10"),
            Mark("5 % leave, 5 % join in 60 s: 99.5 % of views equal after, s", worst("most"), 25, ""),
            Mark("all views equal after / documented time", worst("settled"), 1, ""),
            Mark("living members declared dead", worst("wronged"), 0, ""),
            Mark("longest queue / members", worst("queue"), 2, "Consul 2"),
        ),
    ),
    Scenario(
        "3b", missed_join, 10, (Mark("a missed join is learned after / documented time", worst("learned"), 1, ""),)
    ),
    Scenario(
        "4",
        lifeguard_grid,
        2,
        (Mark("blocked members: false deaths, share of SWIM's", ratio("ours", "swim"), 0.02, "Lifeguard 0.01-0.02"),),
    ),
    Scenario("4b", crash_latency, 50, (Mark("crash seen, against a fixed timeout", ratio("ours", "plain"), 1.05, ""),)),
    Scenario("5", _loss(0.1), 20, (Mark("10 % loss, 300 s: false deaths", worst("deaths"), 0, "memberlist 0"),)),
    Scenario("5b", _loss(0.25), 10, (Mark("25 % loss, 300 s: false deaths", worst("deaths"), 5, "memberlist 9"),)),
    Scenario(
        "5c",
        lossy_join,
        100,
        (
            Mark("17 join under 10 % loss: all present after s", worst("settled"), 60, ""),
            Mark("and stay", quantile("present", 0.0), 17, "SWIM 12", at_least=True),
        ),
    ),
    Scenario(
        "6",
        deaf_members,
        2,
        (
            Mark("1 % lose 80 % of their input: changes of state", worst("changes"), 2, "memberlist oscillates"),
            Mark("healthy members removed", worst("wronged"), 0, "Rapid 0"),
        ),
    ),
    Scenario(
        "6b",
        lambda seed: deaf_members(seed, deaf_s=20),
        2,
        (
            Mark("1 % deaf every other 20 s: changes of state", worst("changes"), 2, "memberlist oscillates"),
            Mark("healthy members removed", worst("wronged"), 0, "Rapid 0"),
        ),
    ),
    Scenario("7", bootstrap, 3, (Mark("500 join one seed: all see all, s", worst("all"), 15, "memberlist 95 (2000)"),)),
    Scenario(
        "8",
        full_restart,
        20,
        (
            Mark("100 restart: all alive after s", worst("all"), 60, "memberlist: not all"),
            Mark("and stay", quantile("stays", 0.0), 1, "", at_least=True),
        ),
    ),
    Scenario(
        "8b",
        healed_partition,
        20,
        (
            Mark("50 | 50 for 10 min: healed after s", worst("healed"), 90, "memberlist: never"),
            Mark("and stays", quantile("stays", 0.0), 1, "", at_least=True),
        ),
    ),
    Scenario("9", attacked, 4, (Mark("a million bad packets: pools harmed", worst("harmed"), 0, ""),)),
)
