"""Random starts, stops, crashes and outages of a host's workloads, against callers that know only ports.

The containers run `api`. The units run `shop`, whose applications register themselves. Root's process reports late,
loses requests and responses, and gives up on slow ones, which the agent then handles in any order. Both restart.

INSTANCE_SEEDS=0:10000 runs the long form, as the job `sim-instances` does.
"""

import os
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import pytest
from msgspec.structs import replace

from mesh.diagnosis.notifications import RUNS, History, Problem, after_run
from mesh.errors import NotFound, PermissionDenied
from mesh.model.catalog import Service
from mesh.model.check import SERVICE_MAINTENANCE_PREFIX
from mesh.model.host_workloads import WorkloadFailure, WorkloadSpec, health_check_id
from mesh.workloads.lifecycle.applications import SUPERSEDED_MAX, Applications, RunEnds
from mesh.workloads.lifecycle.holds import AGENT_START_S
from mesh.workloads.lifecycle.host_workloads import HostWorkloads
from mesh.workloads.lifecycle.planner import Planner
from mesh.workloads.lifecycle.restart import SUCCESSOR_S
from tests.sim.instance_agent import SERVICES, Agent, version_of

SEEDS = range(*map(int, os.environ.get("INSTANCE_SEEDS", "0:50").split(":")))
CONTAINERS, UNITS = ("api-1", "api-2", "canary-1"), {"shop-1": 7001, "shop-2": 7002}
VERSIONS = "v1", "v2", "v3"
DOWN = Problem(scope="cluster", group="services", name="api", title="api", level="", text="", fix="")


@dataclass(kw_only=True)
class Run:
    workload_id: str
    process: str
    version: str
    registration_id: str = ""


class World:
    """One host. Its callers may keep any port that they have ever seen."""

    def __init__(self, rng, counts, routed=None):
        self.rng, self.counts, self.numbers = rng, counts, count(1)
        self.agent = Agent(rng.sample(VERSIONS, rng.randrange(3)) if routed is None else routed, self.rejects)
        self.versions = {name: rng.choice(VERSIONS) for name in (*CONTAINERS, *UNITS)}
        self.running, self.crashed, self.in_maintenance = {}, set(), set()  # by name
        self.wanted, self.unsent, self.awaited = {}, {}, {}  # root's process, by workload ID
        self.tasks, self.reports, self.stopped, self.shown = [], {}, set(), {}
        self.seen, self.history, self.last_message, self.is_faulty = set(), History(), "", True
        self.reports_starts = rng.random() < 0.8  # `started_at` is optional

    def rejects(self, write):
        """Deny some of root's updates, which it then repeats."""
        is_requested = write.workload_id in self.awaited and write.is_new_run and write.workload_id in UNITS
        return is_requested and self.is_faulty and self.rng.random() < 0.1

    # ---- root's process

    def keep(self, workload_id, wanted):
        """Set what the agent should have. A spec's warning numbers it."""
        is_spec = isinstance(wanted, WorkloadSpec)
        self.wanted[workload_id] = replace(wanted, warnings=(str(next(self.numbers)),)) if is_spec else wanted
        self.unsent[workload_id] = None

    def change(self, name, **fields):
        workload_id = self.running[name].workload_id
        self.keep(workload_id, replace(self.wanted[workload_id], **fields))

    def send(self, workload_id):
        if workload_id in self.unsent and workload_id not in self.awaited:
            if self.is_faulty and self.rng.random() < 0.1:
                self.counts["lost"] += 1
                return
            del self.unsent[workload_id]
            if not isinstance(wanted := self.wanted.get(workload_id), WorkloadSpec):
                self.shown[workload_id] = next(self.numbers)
            self.awaited[workload_id] = task = self.agent.handle(workload_id, wanted)
            self.tasks.append(task)

    def send_all(self, _name=""):
        for workload_id in tuple(self.unsent):
            self.send(workload_id)

    def give_up(self, _name):
        """Let the requests time out. The agent may notice that, or may finish them later."""
        for workload_id, task in self.awaited.items():
            self.unsent[workload_id] = None
            if self.rng.random() < 0.3:
                self.tasks.remove(task)
                task.close()
        self.awaited.clear()

    def restart_root(self, name=""):
        self.give_up(name)
        failures = (workload_id for workload_id, _ in self.agent.core.failures.values())
        self.unsent |= dict.fromkeys((*self.wanted, *self.agent.entries, *failures))

    def drain(self, run):
        """Send the latest state and the drain, and wait for some of the agent's steps."""
        self.stopped.add(run.process)
        if run.workload_id in self.unsent:
            self.awaited.pop(run.workload_id, None)
            self.send(run.workload_id)
        with suppress(NotFound):
            self.tasks.append(self.agent.drain(run.workload_id))
        self.work(steps=self.rng.choice((0, 3, 30)))

    # ---- the agent

    def work(self, _name="", steps=None):
        for _ in range(self.rng.choice((1, 5, 20)) if steps is None else steps):
            if self.agent.core.due and not self.agent.writer and self.rng.random() < 0.3:
                self.tasks.append(self.agent.follow_changes())
            if self.rng.random() < 0.2:
                self.agent.deliver()
            if self.tasks:
                self.step(self.rng.choice(self.tasks))

    def step(self, task):
        try:
            next(task)
        except (StopIteration, PermissionDenied) as end:
            self.tasks.remove(task)
            for workload_id in [key for key, awaited in self.awaited.items() if awaited is task]:
                del self.awaited[workload_id]
                if isinstance(end, PermissionDenied) or (self.is_faulty and self.rng.random() < 0.1):
                    self.unsent[workload_id] = None
        self.check()

    def restart_agent(self, _name):
        for task in self.tasks:
            task.close()
        self.tasks.clear()
        self.awaited.clear()
        self.agent.restart()
        self.restart_root()
        for run in self.running.values():  # an application repeats a registration that has failed
            stored = self.agent.applications.get(run.registration_id)
            run.registration_id *= stored is not None and stored.tags == (run.process,)

    def toggle_server(self, _name):
        self.agent.is_cut_off = not self.agent.is_cut_off
        self.agent.core.receive_context()

    def wait(self, _name="", seconds=6):
        self.agent.now += seconds
        self.agent.core.handle_timer(self.agent.now)
        self.agent.flush()

    # ---- workloads

    def start(self, name):
        if name in self.running:
            return
        process = f"{next(self.numbers):012}"
        workload_id = name if name in UNITS else f"api-{process}"
        self.running[name] = Run(workload_id=workload_id, process=process, version=self.versions[name])
        if name in UNITS:
            ports, former = (UNITS[name],), self.wanted.get(name)
            spec = WorkloadSpec(service="shop", kind="unit", port_access="closed")
            spec = replace(spec, result=former.result, exit_status=9, restarts=former.restarts + 1) if former else spec
            spec = replace(spec, started_at=next(self.agent.clock) * self.reports_starts)
        else:
            ports, meta = (80,), {"version": self.versions[name]}
            spec = WorkloadSpec(service="api", kind="container", network_namespace=process, meta=meta)
            self.keep(self.reports.pop(name, "container.none"), None)
        spec = replace(spec, name=name, run=process, process=process, ports=ports, closed_ports=ports)
        self.keep(workload_id, replace(spec, health="critical"))
        self.crashed.discard(name)
        if workload_id not in self.agent.entries:  # its first start waits for the enrollment
            exited = (instance.record for instance, _ in self.agent.instances.holding() if instance.has_exited)
            held = {record.name: record.labels["version"] for record in exited if self.agent.knows_rules}
            self.finish(workload_id)
            if name in held and (held[name] == self.versions[name] or held[name] not in self.agent.routed):
                assert self.agent.core.holds.of(workload_id), "a successor that all routes select lacks the held calls"
                self.counts["held for another version"] += held[name] != self.versions[name]

    def finish(self, workload_id):
        while workload_id in self.unsent or workload_id in self.awaited:
            self.send_all()
            self.work(steps=5)

    def listen(self, name):
        if (run := self.running.get(name)) and self.wanted[run.workload_id].closed_ports:
            self.change(name, closed_ports=(), health="passing")

    def register(self, name):
        if name in UNITS and (run := self.running.get(name)):
            self.send_registration(name, run)

    def send_registration(self, name, run):
        """Register `shop-1` under a new ID at each start, and `shop-2` always under the same."""
        if not run.registration_id:
            run.registration_id = f"own-{run.process if name == 'shop-1' else name}"
            labels = {"tags": (run.process,), "meta": {"version": run.version}}
            service = Service(service_id=run.registration_id, service="shop", port=UNITS[name], **labels)
            self.tasks.append(self.agent.register_application(service))

    def become_ready(self, name):
        self.start(name)
        self.register(name)
        self.listen(name)
        self.finish(self.running[name].workload_id)

    def confirm_rules(self, name):
        if run := self.running.get(name):
            self.wanted[run.workload_id] = replace(self.wanted[run.workload_id], captured_digest=next(self.numbers))
            self.unsent[run.workload_id] = None

    def exit(self, name, result=""):
        run = self.running[name]
        if name in UNITS:
            self.change(name, process="", health="critical", closed_ports=(UNITS[name],), result=result, exit_status=9)
        else:
            self.keep(run.workload_id, None)
        del self.running[name]

    def stop(self, name):
        if run := self.running.get(name):
            self.drain(run)
            if run.registration_id in self.agent.applications and self.rng.random() < 0.3:
                self.agent.set_application(run.registration_id, None)
            self.exit(name)

    def redeploy(self, name):
        self.stop(name)
        self.versions[name] = self.rng.choice(VERSIONS)
        self.start(name)

    def redeploy_in_order(self, name):
        self.become_ready(name)
        workload_id = self.running[name].workload_id
        self.stop(name)
        self.finish(workload_id)
        self.redeploy(name)

    def crash_while_registering(self, name):
        for step in (self.start, self.register, self.crash, self.redeploy, self.register):
            step(name)

    def crash_before_its_registration_is_read(self, name):
        if name in UNITS:
            self.start(name)
            run = self.running[name]
            self.crash(name)
            self.send_registration(name, run)
            self.start(name)

    def report_check(self, name):
        if run := self.running.get(name):
            self.agent.report_check(run.registration_id)

    def relabel(self, name):
        self.versions[name] = self.rng.choice(VERSIONS)
        if name in CONTAINERS and (run := self.running.get(name)):
            run.version = self.versions[name]
            self.change(name, meta={"version": run.version})

    def crash(self, name):
        if run := self.running.get(name):
            self.crashed.add(name)
            self.exit(name, "signal")
            if name in CONTAINERS:
                report = WorkloadFailure(kind="container", name=name, service="api", reason="status 137", crashed=True)
                self.reports[name] = f"container.{run.process}"
                self.keep(self.reports[name], report)
            elif self.rng.random() < 0.7:  # its companion stops too
                self.drain(run)

    def remove(self, name):
        if name in CONTAINERS:
            self.stop(name)
            self.crashed.discard(name)
            self.keep(self.reports.pop(name, "container.none"), None)

    def toggle_maintenance(self, name):
        if name in CONTAINERS and name in self.running:
            self.settle()
            self.in_maintenance ^= {name}
            self.agent.set_maintenance(self.running[name].workload_id, "work" * (name in self.in_maintenance))

    def run_checks(self, _name):
        self.settle()
        is_down = self.running.keys().isdisjoint(CONTAINERS)
        level = "failure" if is_down else "warning"
        found = [replace(DOWN, level=level, revision=level)] if self.agent.instances.crashed() else []
        for _ in range(runs := self.rng.randint(1, RUNS)):
            history = after_run(self.history, found, {"cluster"}, "host", ())
            if history.raised or history.cleared:
                self.last_message = history.raised[0].level if history.raised else ""
            self.history = history.after_delivery()
        if runs == RUNS:
            assert self.last_message == level * bool(self.crashed - {*UNITS}), "the last notification is not true"
            self.counts[f"notified {self.last_message}"] += 1

    # ---- invariants

    def check(self):
        agent = self.agent
        for workload_id, registered in agent.entries.items():
            if agent.core.has_exited(workload_id) and workload_id not in agent.instances.registered:
                continue  # its successor has taken over its port
            port, version = registered.sidecar.port, version_of(registered.sidecar)
            for routed in agent.routed:
                is_excluded = routed != version and (port, routed) in self.seen
                assert not is_excluded, "a call reaches an instance that its route excludes"
            if not agent.is_cut_off:
                self.seen.add((port, version))
            if spec := agent.core.spec(workload_id):
                number = int(spec.warnings[0])
                assert number >= self.shown.get(workload_id, 0), "a late update has replaced a newer status"
                self.shown[workload_id] = number
        undrained = {run.process for run in self.running.values()} - self.stopped
        for instance, hold in agent.instances.holding():
            is_stopping = hold.restart.phase.name == "STOPPING" and instance.spec
            assert not (is_stopping and instance.spec.process in undrained), "a late drain holds the next run"
        for service in SERVICES if not agent.is_cut_off else ():
            own = (registered.sidecar for registered in agent.entries.values() if registered.entry.service == service)
            agent.announced[service] = {sidecar.port: sidecar.meta for sidecar in own} or agent.announced[service]

    def settle(self):
        """Let every run become ready, deliver all messages, and let all holds expire. Then check the catalog."""
        self.is_faulty = False
        for name in self.running:
            self.register(name)
            self.listen(name)
        while self.tasks or self.unsent or self.agent.core.due or self.agent.instances.holding():
            self.send_all()
            self.work(steps=10)
            if not (self.tasks or self.unsent):
                self.wait()
        self.is_faulty = True
        self.check_catalog()

    def check_catalog(self):
        agent, catalog = self.agent, self.agent.catalog()
        ids = {name: run.registration_id or run.workload_id for name, run in self.running.items()}
        passing = {service_id for service_id, passes in catalog.items() if passes}
        assert passing == {ids[name] for name in ids.keys() - self.in_maintenance}, "the wrong instances pass"
        assert len(catalog.keys() - ids.values()) <= len(self.wanted.keys() & UNITS.keys() - ids.keys())
        assert agent.entries.keys() - {*UNITS} == {ids[name] for name in ids if name in CONTAINERS}
        assert not agent.held
        for name, run in self.running.items():
            assert version_of(agent.entries[run.workload_id].sidecar) == run.version, "it has outdated labels"
            assert bool(agent.failing_checks(run.workload_id)) == (name in self.in_maintenance), "a check is outdated"
            assert bool(agent.check(SERVICE_MAINTENANCE_PREFIX + run.workload_id)) == (name in self.in_maintenance)
        crashed = {instance.record.name for instance, _ in agent.instances.crashed()}
        assert crashed | set(filter(agent.core.has_crashed, UNITS)) == self.crashed
        for name in agent.entries.keys() & UNITS.keys() - ids.keys():
            is_restarting = any("restarting" in check.output for check in agent.failing_checks(name))
            assert not is_restarting, "a stopped unit is called restarting"
            assert ("killed by signal 9" in agent.check(health_check_id(name)).output) == (name in self.crashed)
        self.counts["superseded"] += len(agent.applications.keys() - catalog.keys())


OPERATIONS = (
    *[World.start, World.become_ready, World.stop, World.redeploy, World.register, World.listen] * 2,
    *[World.work, World.send_all] * 4,
    *(World.crash, World.crash, World.relabel, World.remove, World.confirm_rules, World.wait, World.run_checks),
    *(World.give_up, World.give_up, World.restart_root, World.restart_agent),
    *(World.redeploy_in_order, World.crash_while_registering, World.toggle_maintenance, World.toggle_server),
    *(World.crash_before_its_registration_is_read, World.report_check),
)


def search(seeds):
    counts = Counter()
    for seed in seeds:
        world, steps = World(rng := random.Random(seed), counts), []
        names = rng.choice((CONTAINERS, (*UNITS,), (*CONTAINERS, *UNITS)))
        try:
            for _ in range(60):
                operation, name = rng.choice(OPERATIONS), rng.choice(names)
                steps.append(f"{operation.__name__} {name}")
                operation(world, name)
                world.check()
            world.settle()
        except AssertionError as error:
            error.add_note(f"INSTANCE_SEEDS={seed}:{seed + 1}, routes to {world.agent.routed}: {', '.join(steps)}")
            raise
    return counts


def test_the_catalog_ends_with_the_running_instances_and_no_call_reaches_an_excluded_one():
    counts = search(SEEDS)
    expected = "held for another version", "notified failure", "superseded", "lost"
    assert len(SEEDS) < 50 or all(counts[key] for key in expected), counts


def holds_any_run(core, workload_id, _drained_at, now, receive_stop=HostWorkloads.receive_stop):
    receive_stop(core, workload_id, float("inf"), now)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "method", "mutant", "violation"),
    [
        (HostWorkloads, "_overtake", lambda *_: None, "a late update has replaced|a check is outdated"),
        (HostWorkloads, "receive_stop", holds_any_run, "a late drain holds the next run"),
        (HostWorkloads, "_hold_ended", lambda *_: None, "the wrong instances pass|a check is outdated"),
        (Applications, "may_store", lambda *_: True, "the wrong instances pass|outdated labels"),
        (RunEnds, "separate", lambda *_, **__: False, "the wrong instances pass"),
        (Planner, "_choose", lambda planner, key, _: planner._instances.registered.get(key), "its route excludes"),
    ],
    ids=lambda value: value if isinstance(value, str) and " " not in value else "",
)
def test_the_search_finds_a_fault_in_the_order_of_events(monkeypatch, owner, method, mutant, violation):
    monkeypatch.setattr(owner, method, mutant)
    with pytest.raises(AssertionError, match=violation):
        search(range(300))


def test_a_rollback_during_an_outage_returns_to_the_port_that_other_hosts_know():
    world = World(random.Random(0), Counter(), ["v2"])
    for version in ("v1", "v2", "v1"):
        world.versions["api-1"] = version
        world.stop("api-1")
        world.start("api-1")
        world.settle()
        world.agent.is_cut_off = True
    assert {registered.sidecar.port for registered in world.agent.entries.values()} == {*world.agent.announced["api"]}


def shop_world():
    world = World(random.Random(0), Counter(), [])
    world.reports_starts, world.is_faulty = True, False
    return world


def listed_after(world, port=7001, *, registering=()):
    """Let a unit register some IDs, deliver all messages, and return the listed IDs."""
    for service_id in registering:
        world.tasks.append(world.agent.register_application(Service(service_id=service_id, service="shop", port=port)))
    while world.tasks or world.unsent or world.agent.core.due:
        world.send_all()
        world.work(steps=10)
    return {*world.agent.catalog()}


@pytest.mark.parametrize(
    ("tag", "is_held"), [("primary", False), ("role=leader", False), ("master", True), ("v1", True)]
)
def test_no_call_is_held_for_an_only_instance_that_may_register_as_a_replica(tag, is_held):
    world = shop_world()
    world.start("shop-1")
    world.listen("shop-1")
    world.tasks.append(world.agent.register_application(Service("shop", "own", port=7001, tags=(tag,))))
    listed_after(world)
    world.drain(world.running["shop-1"])
    listed_after(world)
    assert (world.agent.core.holds.of("shop-1") is not None) == is_held


@pytest.mark.parametrize("has_successor", [True, False])
def test_the_next_agent_holds_calls_until_the_successor_listens_or_fails_to_start(has_successor):
    world = shop_world()
    world.start("shop-1")
    world.listen("shop-1")
    listed_after(world)
    world.stop("shop-1")
    listed_after(world)
    held = {*world.agent.held}
    world.restart_agent("")
    listed_after(world)
    assert world.agent.held == held != set()
    if has_successor:
        world.start("shop-1")
        world.listen("shop-1")
        listed_after(world)
    world.agent.core.handle_timer(world.agent.now + (0 if has_successor else AGENT_START_S + SUCCESSOR_S))
    world.agent.flush()
    assert world.agent.held == set()
    assert not any(record.held_ports for record in world.agent.instances.records("shop"))


def test_a_runs_two_registrations_stay_listed_if_the_agent_restarts_between_them():
    world = shop_world()
    world.start("shop-1")
    listed_after(world, registering=["first"])
    world.restart_agent("")
    assert listed_after(world, registering=["second"]) == {"first", "second"}


def test_a_runs_two_registrations_stay_listed_if_a_crash_is_reported_after_both():
    world = shop_world()
    world.start("shop-1")
    listed_after(world, registering=["killed"])
    world.exit("shop-1", "signal")
    world.start("shop-1")
    unsent, world.unsent = world.unsent, {}
    listed_after(world, registering=["first", "second"])
    world.unsent = unsent
    assert listed_after(world) == {"first", "second"}


@pytest.mark.parametrize("has_crashed_between", [True, False])
def test_registrations_before_the_latest_start_are_separate_only_if_a_run_went_unreported(has_crashed_between):
    world = shop_world()
    world.start("shop-1")
    listed_after(world)
    for service_id in ("first", "second"):
        listed_after(world, registering=[service_id])
        if has_crashed_between or service_id == "second":
            world.exit("shop-1", "signal")
            world.start("shop-1")
            unsent, world.unsent = world.unsent, {}
    world.unsent = unsent
    assert listed_after(world) == ({"second"} if has_crashed_between else {"first", "second"})


def test_a_stopped_unit_has_no_passing_registration_although_the_agent_stopped_before_it_linked_the_latest():
    world = shop_world()
    world.start("shop-1")
    listed_after(world, registering=["first"])
    world.exit("shop-1", "signal")
    world.start("shop-1")
    list(world.agent.register_application(Service(service_id="second", service="shop", port=7001)))
    world.restart_agent("")
    world.exit("shop-1", "signal")
    world.start("shop-1")
    world.exit("shop-1", "signal")
    listed_after(world)
    assert world.agent.catalog() == {"second": False}


def test_a_registration_with_its_own_sidecar_stays_listed():
    world = shop_world()
    world.start("shop-1")
    listed_after(world, registering=["killed"])
    world.agent.own_sidecars["killed"] = [Service(service_id="proxy", service="shop-sidecar-proxy")]
    world.crash("shop-1")
    world.start("shop-1")
    assert listed_after(world, registering=["next"]) == {"killed", "next"}


def test_a_crash_loop_leaves_only_the_latest_superseded_registrations_also_across_a_restart_of_the_agent():
    world, ids = shop_world(), [f"run-{number}" for number in range(SUPERSEDED_MAX + 10)]
    for service_id in ids:
        world.crash("shop-1")
        world.start("shop-1")
        assert listed_after(world, registering=[service_id]) == {service_id}
        if service_id == "run-20":
            world.restart_agent("")
    assert world.agent.applications.keys() == {*ids[-SUPERSEDED_MAX - 1 :]}


def test_a_run_replaces_the_previous_boots_registration_although_the_clock_was_set_back():
    world = shop_world()
    world.agent.clock = count(1000)
    world.start("shop-1")
    listed_after(world, registering=["before"])
    world.exit("shop-1")
    world.restart_agent("")
    world.agent.clock = count(1)
    world.start("shop-1")
    listed_after(world)
    assert listed_after(world, registering=["after"]) == {"after"}


@pytest.mark.parametrize("is_found_first", [True, False])
@pytest.mark.parametrize("user_of_former_port", ["nobody", "a program", "another unit"])
def test_an_automatic_ports_killed_run_is_unlisted_unless_its_port_is_in_use(is_found_first, user_of_former_port):
    world = shop_world()
    world.start("shop-1")
    world.change("shop-1", registers_port=True)
    listed_after(world, registering=["killed"])
    world.crash("shop-1")
    world.start("shop-1")
    world.change("shop-1", registers_port=True)
    listed_after(world)
    if user_of_former_port == "a program":
        world.agent.listening.add(7001)
    elif user_of_former_port == "another unit":
        world.start("shop-2")
        world.change("shop-2", ports=(7001,))
    listed_after(world, 7009, registering=() if is_found_first else ["next"])
    world.change("shop-1", ports=(7009,), closed_ports=())
    listed_after(world)
    listed = listed_after(world, 7009, registering=["next"] if is_found_first else ())
    assert listed == ({"next"} if user_of_former_port == "nobody" else {"killed", "next"})


def test_an_unreported_crash_without_start_times_leaves_no_instance():
    world = shop_world()
    world.reports_starts = False
    world.become_ready("shop-1")
    world.exit("shop-1", "signal")
    world.start("shop-1")
    world.register("shop-1")
    del world.unsent["shop-1"]  # root's process sends only the latest state
    listed_after(world)
    world.stop("shop-1")
    world.settle()
