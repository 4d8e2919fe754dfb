"""The phases of a container, and a seeded search over the events of its engine, its user and Mesh."""

import random
from functools import partial

import pytest

from mesh.workloads.container_life import DRAINED_S, REPEAT_S, Cause, ContainerLife, Phase, Seen, Start


def failed(cause, start=Start.FIRST):
    life = ContainerLife()
    life.begin_start("1")
    life.fail("reason", cause, start, 0)
    return life


def test_only_an_outage_defers_a_start_and_never_that_of_a_job():
    deferred = {(start, cause) for start in Start for cause in Cause if failed(cause, start).phase is Phase.DEFERRED}
    assert deferred == {
        (Start.FIRST, Cause.UNREACHABLE),
        (Start.LATER, Cause.UNREACHABLE),
        (Start.LATER, Cause.UNAVAILABLE),
    }


def test_a_lasting_rejection_is_repeated_with_a_back_off():
    life, times = failed(Cause.DENIED), []
    for now in range(50):
        if life.is_due(Phase.REJECTED, now) and life.decide_repeat(life.run, Seen.WITH_POLICY, now):
            times.append(now)
            life.begin_start(f"run {now}")
            life.fail("reason", Cause.DENIED, Start.FIRST, now)
    assert times == [0, 1, 3, 7, 15, 30, 45]


def test_a_container_outside_the_mesh_is_reported_while_it_runs():
    life = ContainerLife()
    life.observe_outside("no runtime")
    assert (life.phase, life.failure) == (Phase.OUTSIDE, "no runtime")
    life.observe_outside("")
    assert (life.phase, life.failure) == (Phase.STOPPED, "")


class Host:
    """One container, whose engine has used up its restarts. `is_wanted` is true if it should run in the end."""

    def __init__(self, rng):
        self.rng, self.life, self.now = rng, ContainerLife(), 0
        self.has_policy = rng.random() < 0.5
        self.cause, self.runs = None, 0
        self.process = ""  # or held, deferred or running
        self.enrolling = ""  # a run
        self.is_wanted = self.is_stopped = self.is_signalled = False
        self.late = []  # events on their way to the core
        self.stored = None

    @property
    def run(self):
        return str(self.runs)

    def start(self):
        if not self.process:
            self.runs += 1
            self.process, self.is_wanted, self.is_stopped, self.is_signalled = "held", True, False, False

    def end_process(self):
        self.process = ""
        self.late.append(partial(self.life.exit, self.run))

    def finish(self):
        if self.process == "running":
            self.is_wanted = False
            self.end_process()

    def stop(self):
        if self.process != "held":  # the engine locks it
            self.is_wanted, self.is_stopped = False, True
            self.end_process()

    def ignore_signal(self):
        if self.process == "running":
            self.is_signalled = True
            self.late.append(partial(self.life.drain, self.run, self.now))

    def change_cause(self):
        self.cause = self.rng.choice([None, *Cause])

    def restart_root(self):
        self.life, self.late, self.enrolling = ContainerLife(), [], ""
        if self.process == "held" and self.rng.random() < 0.5:
            self.process, self.stored = "deferred", None
        if self.stored:
            self.life.recall_rejection(self.stored[0], is_owed=self.stored[1])
        if self.process == "running":
            self.life.admit(self.run)
            assert not self.life.begin_start(self.run)

    def enroll(self):
        life, run, self.enrolling = self.life, self.enrolling, ""
        if not run:
            if self.process in ("held", "deferred"):
                assert life.begin_start(self.run, is_deferred=self.process == "deferred")
                self.enrolling = self.run
            return
        if run != self.run or not self.process:
            life.cancel_start()
        elif self.cause is None:
            life.admit(run)
            self.process = "running"
        else:
            life.fail("reason", self.cause, Start.FIRST, self.now)
            if life.phase is Phase.DEFERRED:
                self.process = "deferred"
            else:
                self.is_wanted = self.has_policy or self.process == "deferred"
                self.end_process()
        self.stored = (life.failure, life.is_owed) if life.has_failed else None

    def inspect(self):
        self.life.observe_outside("")
        seen = Seen.WITH_POLICY if self.has_policy else Seen.WITHOUT_POLICY
        seen = Seen.ACTIVE if self.process else Seen.STOPPED_BY_USER if self.is_stopped else seen
        if seen is Seen.STOPPED_BY_USER:
            self.late.append(partial(self.life.decide_repeat, self.life.run, seen, self.now))
        elif self.life.is_due(Phase.REJECTED, self.now) and self.life.decide_repeat(self.life.run, seen, self.now):
            assert (self.is_wanted, self.process) == (True, "")
            self.start()

    def deliver(self):
        if self.late:
            self.late.pop(self.rng.randrange(len(self.late)))()

    def wait(self, seconds=1):
        self.now += seconds
        self.life.end_drain(self.now)

    def check(self):
        if self.process == "running":
            assert self.life.phase is Phase.RUNNING or (self.is_signalled and self.life.phase is Phase.DRAINED)
            assert not self.life.failure
        elif self.is_wanted and not self.process:
            assert self.life.failure

    def recover(self):
        self.cause = None
        self.wait(REPEAT_S[1])
        for step in (self.inspect, self.enroll, self.enroll, self.enroll):
            while self.late:
                self.deliver()
            step()
        self.wait(DRAINED_S)


EVENTS = [Host.start, Host.enroll, Host.enroll] * 2 + [Host.finish, Host.stop, Host.ignore_signal, Host.change_cause]
EVENTS += [Host.restart_root, Host.inspect, Host.deliver, Host.wait]


@pytest.mark.parametrize("sequences", [1000, pytest.param(10_000, marks=pytest.mark.slow)])
def test_after_any_events_a_container_runs_exactly_if_its_user_wants_that(sequences):
    reached = set()
    for seed in range(sequences):
        host = Host(rng := random.Random(seed))
        for event in rng.choices(EVENTS, k=rng.randrange(60)):
            event(host)
            host.check()
            reached.add(host.life.phase)
        host.recover()
        assert (host.process == "running") == (host.life.phase is Phase.RUNNING) == host.is_wanted, seed
        host.life.remove()
        assert host.life.phase is (Phase.RUNNING if host.is_wanted else Phase.STOPPED), seed
    assert reached == set(Phase) - {Phase.OUTSIDE}
