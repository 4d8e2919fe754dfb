"""When scheduled checks send a problem, and how few hosts do so."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from mesh.diagnosis.notifications import SENDERS_MAX, Claim, History, Problem, after_run

DISK = Problem(scope="agent", group="agent", name="disk", title="disk", level="failure", text="full", fix="")
LEADER = replace(DISK, name="leader", topic="s")


class Fleet:
    """Hosts that run in a random order. Each sees the claims from before the minute, or else the current ones."""

    def __init__(self, size, seed=0):
        self.histories, self.rng, self.sent = (
            {f"h{number}": History() for number in range(size)},
            random.Random(seed),
            [],
        )

    def minute(self, *found, broken=(), scopes=("agent",)):
        before = dict(self.histories)
        for node in self.rng.sample(sorted(before), len(before)):
            others = [item for item in self.rng.choice((before, self.histories)).items() if item[0] != node]
            claims = [
                Claim(node=name, topic=topic, is_failing=bool(other.error))
                for name, other in others
                for topic in other.topics
            ]
            history = after_run(self.histories[node], found, scopes, node, claims)
            changes = ["raised"] * bool(history.raised) + ["cleared"] * bool(history.cleared)
            if changes and node in broken:
                self.histories[node] = replace(history, error="down")
            else:
                self.histories[node] = history.after_delivery()
                self.sent += changes

    def run(self, minutes, *found, **settings):
        for _ in range(minutes):
            self.minute(*found, **settings)


@pytest.mark.parametrize(
    ("runs", "sent"),
    [("x.x.x.", []), ("xxxxx", ["raised"]), ("xx.xx.x", ["raised"]), ("xx....xx", ["raised", "cleared", "raised"])],
)
def test_a_problem_is_sent_once_it_persists_and_once_it_stays_away(runs, sent):
    fleet = Fleet(1)
    for run in runs:
        fleet.minute(*[DISK] * (run == "x"))
    assert fleet.sent == sent


def test_a_problem_that_cannot_be_examined_is_not_cleared_and_stops_the_ping():
    fleet = Fleet(1)
    fleet.run(2, DISK)
    fleet.run(5, scopes=("host",))
    assert (fleet.sent, fleet.histories["h0"].is_good) == (["raised"], False)
    fleet.run(2)
    assert fleet.histories["h0"] == History()


@pytest.mark.parametrize(("levels", "count"), [("ffwwff", 3), ("ffwfwfwf", 1), ("wfwfwf", 1), ("wfww", 2)])
def test_a_level_is_sent_each_time_that_it_lasts_and_a_changing_level_hides_no_problem(levels, count):
    fleet = Fleet(1)
    for level in levels:
        fleet.minute(replace(DISK, revision=level))
    assert fleet.sent == ["raised"] * count


def test_the_last_message_has_the_lasting_problems_of_its_subject_in_all_scopes():
    rng, history, last, scopes = random.Random(0), History(), set(), ("agent", "cluster")
    for _ in range(2000):
        levels = {scope: rng.choice(("", "warning", "failure")) for scope in scopes}
        found = [replace(DISK, scope=scope, level=level, revision=level) for scope, level in levels.items() if level]
        for _ in range(runs := rng.randint(1, 2)):
            history = after_run(history, found, scopes, "h0", ())
            last = set(history.raised) if history.raised or history.cleared else last
            history = history.after_delivery()
        assert runs == 1 or last == set(found)


def test_a_subject_is_not_cleared_while_it_has_a_failure_in_another_scope():
    fleet, down = Fleet(1), replace(DISK, scope="cluster")
    fleet.run(2, down, replace(DISK, level="warning"))
    fleet.run(5, down)
    fleet.run(2, scopes=("cluster",))
    assert fleet.sent == ["raised", "raised", "cleared"]


@pytest.mark.parametrize(("later", "sent"), [((DISK,), ["raised"]), ((), ["cleared"])])
def test_a_failed_delivery_is_repeated_even_if_the_problem_has_ended(later, sent):
    fleet = Fleet(1)
    fleet.run(3, DISK, broken={"h0"})
    fleet.run(3, *later, broken={"h0"})
    fleet.run(3, *later)
    assert fleet.sent == sent


@pytest.mark.parametrize("seed", range(20))
def test_one_of_many_hosts_reports_a_shared_problem_without_delay(seed):
    fleet = Fleet(30, seed)
    for outage in range(2):
        fleet.run(2, LEADER)
        assert len(fleet.sent) == 2 * outage + 1
        fleet.run(3, LEADER)
        fleet.run(2)
    assert fleet.sent == ["raised", "cleared"] * 2


@pytest.mark.parametrize("seed", range(20))
def test_another_host_takes_over_from_one_that_cannot_deliver(seed):
    fleet = Fleet(10, seed)
    fleet.run(6, LEADER, broken={"h0", "h1"})
    assert fleet.sent == ["raised"]


@pytest.mark.parametrize("seed", range(20))
def test_a_receiver_that_was_down_gets_only_a_few_copies(seed):
    fleet = Fleet(10, seed)
    fleet.run(30, LEADER, broken=set(fleet.histories))
    fleet.run(5, LEADER)
    assert fleet.sent == ["raised"] * SENDERS_MAX


DENIED = replace(DISK, code="calls-denied", level="warning", revision="warning", text="denied")
FAILING, HANGING = (replace(DENIED, code=code, text=code) for code in ("calls-fail", "calls-hang"))


def messages(*minutes, history=None):
    history, sent = history or History(), []
    for found in minutes:
        history = after_run(history, found, ("agent",), "h0", ())
        if history.raised or history.cleared:
            sent.append([*(new.text for new in history.raised), *(f"-{ended.text}" for ended in history.cleared)])
        history = history.after_delivery()
    return sent


@pytest.mark.parametrize(
    "other", [FAILING, replace(DENIED, qualifier="web", text="web"), replace(DENIED, text="a second of its kind")]
)
def test_an_open_warning_hides_no_other_problem_of_its_subject(other):
    sent = messages(*[[DENIED]] * 3, *[[DENIED, other]] * 3, *[[DENIED]] * 3)
    assert sent == [["denied"], [other.text, "denied"], ["denied", f"-{other.text}"]]


def test_a_problem_that_alternates_between_two_codes_is_sent_once_and_again_when_the_other_code_lasts():
    assert messages(*[[HANGING], [FAILING]] * 3, *[[HANGING]] * 2) == [["calls-fail"], ["calls-hang"]]


def test_an_upgrade_neither_repeats_nor_clears_an_open_problem():
    of_0_8 = b"""{"tracked":[{"problem":{"scope":"agent","group":"agent","name":"disk","title":"disk","level":"warning",
    "text":"6 denied","fix":"","revision":"warning","topic":""},"streak":2,"is_own":true,"delivered":["warning"],
    "is_steady":true}],"topics":[],"error":""}"""
    history = msgspec.json.decode(of_0_8, type=History)
    assert messages(*[[DENIED]] * 4, history=history) == []
    assert messages([], *[[DENIED]] * 4, history=history) == []
    assert messages([DENIED], [], [], history=history) == [["-denied"]]
