"""Selection and deduplication of the notifications of a scheduled `mesh check`.

A problem is sent when two runs in a row have found it, and again when two runs in a row have not. A new revision, such
as another level, is sent when it has lasted two runs. So the last message about a subject matches its lasting state.

Some problems, such as a lost server, are found by every host. Each of those has a *topic*. A host claims the topic in
gossip when it first finds the problem, unless another host has. Only the holder sends, one run later, by which time
concurrent claims are known and the lowest node name has won. A holder that cannot deliver keeps trying, and marks its
claim as failing, so that another host tries too.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

RUNS: Final = 2
SENDERS_MAX: Final = 3  # for one topic; they all deliver when the receiver is back
PROBLEMS_MAX: Final = 1000


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """A finding. It is sent again if its `revision` changes. Only a run that examines its `scope` can clear it."""

    scope: str
    group: str
    name: str
    title: str
    level: str
    text: str
    fix: str
    revision: str = ""
    topic: str = ""

    @property
    def key(self) -> tuple[str, str, str]:
        return self.scope, self.group, self.name

    @property
    def subject(self) -> tuple[str, str]:
        return self.group, self.name


class Tracked(msgspec.Struct, frozen=True, kw_only=True):
    """A problem and its history."""

    problem: Problem
    streak: int = 1  # the consecutive runs with it, or if negative, without it
    is_own: bool = False  # this host has tried to send it, and so must send its end
    delivered: tuple[str, ...] = ()  # the revision that the receiver has, if any; 0.7.0 stored an older one before it
    is_steady: bool = True  # the previous run has found the same revision


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """Another live host's claim of a topic, for the same receiver."""

    node: str
    topic: str
    is_failing: bool = False


class History(msgspec.Struct, frozen=True, kw_only=True):
    """The state between two runs. `error` is why the latest delivery has failed."""

    tracked: tuple[Tracked, ...] = ()
    topics: frozenset[str] = frozenset()
    error: str = ""

    @property
    def raised(self) -> list[Problem]:
        """The problems to send. A message about a subject has all of its open problems."""
        own = [entry for entry in self.tracked if entry.is_own and entry.streak >= RUNS]
        subjects = {entry.problem.subject for entry in own if _is_due(entry)}
        subjects.update(entry.problem.subject for entry in self.tracked if entry.streak <= -RUNS)
        return [entry.problem for entry in own if entry.problem.subject in subjects]

    @property
    def cleared(self) -> list[Problem]:
        """The problems whose end is to be sent, even if their start could not be, unless their subject still fails."""
        lasting = (entry.problem for entry in self.tracked if entry.streak >= RUNS)
        failing = {problem.subject for problem in lasting if problem.level == "failure"}
        ended = (entry.problem for entry in self.tracked if entry.streak <= -RUNS)
        return [problem for problem in ended if problem.subject not in failing]

    @property
    def is_good(self) -> bool:
        """True if deliveries work, and no failure that this host reports is open."""
        return not (self.error or any(entry.is_own and entry.problem.level == "failure" for entry in self.tracked))

    def after_delivery(self) -> "History":
        raised = set(self.raised)
        subjects = {problem.subject for problem in (*raised, *self.cleared)}
        # A problem that a message about its subject has left out is sent again if it lasts.
        tracked = tuple(
            replace(entry, delivered=(entry.problem.revision,) if entry.problem in raised else ())
            if entry.problem.subject in subjects
            else entry
            for entry in self.tracked
            if entry.streak > -RUNS
        )
        return History(tracked=tracked, topics=self.topics & {entry.problem.topic for entry in tracked})


def _is_due(entry: Tracked) -> bool:
    return not entry.delivered or (entry.is_steady and entry.problem.revision != entry.delivered[-1])


def after_run(
    history: History, found: Sequence[Problem], scopes: Collection[str], node: str, claims: Collection[Claim]
) -> History:
    """Return the history after a run that has examined `scopes`. `found` has the most important problem first."""
    tracked = _follow(history.tracked, found, scopes)
    topics = {entry.problem.topic for entry in tracked if entry.is_own} - {""}
    for topic in {entry.problem.topic for entry in tracked} - {""}:
        rivals = [claim for claim in claims if claim.topic == topic]
        working = [claim.node for claim in rivals if not claim.is_failing]
        is_won = all(node < rival for rival in working) if topic in history.topics else not working
        if is_won and len(rivals) - len(working) < SENDERS_MAX:
            topics.add(topic)
    held = {""} | (topics & history.topics)
    owned = (
        replace(entry, is_own=True) if entry.streak >= RUNS and entry.problem.topic in held else entry
        for entry in tracked
    )
    return replace(history, tracked=tuple(owned), topics=frozenset(topics))


def _follow(tracked: Iterable[Tracked], found: Sequence[Problem], scopes: Collection[str]) -> list[Tracked]:
    former = {entry.problem.key: entry for entry in tracked}
    current: dict[tuple[str, str, str], Tracked] = {}
    for problem in found:
        entry = former.get(problem.key) or Tracked(problem=problem, streak=0)
        streak, is_steady = min(RUNS, max(0, entry.streak) + 1), entry.problem.revision == problem.revision
        current.setdefault(problem.key, replace(entry, problem=problem, streak=streak, is_steady=is_steady))
    for key, entry in former.items():
        if entry.is_own and key not in current:
            streak = max(-RUNS, min(0, entry.streak) - 1) if entry.problem.scope in scopes else entry.streak
            current[key] = replace(entry, streak=streak)
    return list(current.values())[:PROBLEMS_MAX]
