"""The life of a container in the mesh.

    STOPPED --> STARTING ------------------------+--> RUNNING <--> DRAINED
       |         |   |                           |
       |         |   +--> DEFERRED <--> RESUMING-+
       |         v                         |
       |        REJECTED <-----------------+
       v         |
    OUTSIDE      +--> ABANDONED

A run is one first process of the container. Its exit leads to STOPPED, and a new run can begin in any phase.
Only the engine knows the exit status, so a STOPPED container that has crashed gets its failure a moment later.

An outage of Mesh defers a start: the engine sees a running container, whose first process still waits. Rejecting that
start would use up the attempts of `on-failure`, and end `docker compose up` halfway. It would also hide a later
`docker stop`, because Docker does not record the stop of a container that has exited.
"""

from enum import Enum, auto
from typing import Final

DRAINED_S: Final = 60.0  # a container that ignores its stop signal for this long gets calls again
REPEAT_S: Final = 1.0, 15.0  # the shortest and the longest delay before a rejected start is repeated


class Phase(Enum):
    STOPPED = auto()
    STARTING = auto()  # the engine waits while it is enrolled
    DEFERRED = auto()  # its first process waits for the end of an outage
    RESUMING = auto()  # it is enrolled after that wait
    RUNNING = auto()
    DRAINED = auto()  # it has received its stop signal, and gets no calls
    REJECTED = auto()  # its start has failed, and may be repeated
    ABANDONED = auto()  # its start has failed, and it has no restart policy
    OUTSIDE = auto()  # it should be in the mesh, but runs with another runtime


class Cause(Enum):
    """The reason for a failed enrollment."""

    UNREACHABLE = auto()  # the agent, the engine or the server that a new service needs does not respond
    UNAVAILABLE = auto()  # the agent cannot serve it now, as when its sidecar does not start
    DENIED = auto()  # an operator has to change something


class Start(Enum):
    """The kind of a start."""

    JOB = auto()  # of `run --rm` or `compose run`, whose caller needs a result
    FIRST = auto()  # of a new container, whose operator should learn that the agent cannot serve it
    LATER = auto()


class Seen(Enum):
    """The engine's view of a rejected container."""

    ACTIVE = auto()  # the engine restarts it, or has not noticed its exit yet
    STOPPED_BY_USER = auto()
    WITH_POLICY = auto()  # it is down despite its restart policy
    WITHOUT_POLICY = auto()


_DEFERRING: Final = {
    Start.JOB: (),
    Start.FIRST: (Cause.UNREACHABLE,),
    Start.LATER: (Cause.UNREACHABLE, Cause.UNAVAILABLE),
}
_ENROLLING: Final = Phase.STARTING, Phase.RESUMING
_ENROLLED: Final = Phase.RUNNING, Phase.DRAINED
_FAILED: Final = Phase.REJECTED, Phase.ABANDONED


class ContainerLife:
    """The phase of one container. `failure` is the reason why it is not in the mesh, or empty.

    The driver enrolls one run at a time. Any other event may arrive late, so it names the run that it concerns.
    """

    def __init__(self) -> None:
        self.phase = Phase.STOPPED
        self.run = self.failure = ""
        self.is_owed = False  # the engine took the rejected start for a success, so nobody has seen an error
        self._due_at = self._delay_s = 0.0

    @property
    def has_failed(self) -> bool:
        return self.phase in _FAILED

    @property
    def has_crashed(self) -> bool:
        return self.phase is Phase.STOPPED and bool(self.failure)

    def is_due(self, phase: Phase, now: float) -> bool:
        """Return whether it has waited long enough in REJECTED or DRAINED."""
        return self.phase is phase and now >= self._due_at

    def begin_start(self, run: str, *, is_deferred: bool = False) -> bool:
        """Return whether the run has to be enrolled. The runtime repeats its request if root's process restarts."""
        if run == self.run and self.phase in _ENROLLED:
            return False
        self.phase, self.run = Phase.RESUMING if is_deferred else Phase.STARTING, run
        return True

    def admit(self, run: str) -> None:
        """Record an enrollment, which the previous process may have made."""
        self.phase, self.run, self.failure, self._delay_s = Phase.RUNNING, run, "", 0.0

    def fail(self, reason: str, cause: Cause, start: Start, now: float) -> None:
        """Defer or reject the current start."""
        assert self.phase in _ENROLLING
        was_deferred = self.phase is Phase.RESUMING
        self.failure, self.is_owed = reason, was_deferred
        if cause in _DEFERRING[Start.LATER if was_deferred else start]:
            self.phase = Phase.DEFERRED
        else:
            self.phase, self._due_at = Phase.REJECTED, now + self._delay_s

    def recall_rejection(self, reason: str, *, is_owed: bool = False) -> None:
        """Take over a failed start that the previous process or the engine has stored."""
        if self.phase is Phase.STOPPED:
            self.phase, self.failure, self.is_owed = Phase.REJECTED, reason, is_owed

    def decide_repeat(self, run: str, seen: Seen, now: float) -> bool:
        """Return whether to have the engine start a rejected container now."""
        if run != self.run or self.phase is not Phase.REJECTED or seen is Seen.ACTIVE:
            return False
        if seen is Seen.STOPPED_BY_USER:
            self._stop()
        elif seen is Seen.WITHOUT_POLICY and not self.is_owed:
            self.phase = Phase.ABANDONED
        else:
            self._delay_s = min(max(2 * self._delay_s, REPEAT_S[0]), REPEAT_S[1])
            self._due_at = now + self._delay_s
        return self.phase is Phase.REJECTED

    def drain(self, run: str, now: float) -> None:
        if run == self.run and self.phase is Phase.RUNNING:
            self.phase, self._due_at = Phase.DRAINED, now + DRAINED_S

    def end_drain(self, now: float) -> bool:
        """Return whether it has just outlived its drain, and gets calls again."""
        if is_over := self.is_due(Phase.DRAINED, now):
            self.phase = Phase.RUNNING
        return is_over

    def exit(self, run: str) -> None:
        """Record the end of a first process. A rejection stays, because it has caused that end."""
        if run == self.run and self.phase in (*_ENROLLED, Phase.DEFERRED):
            self._stop()

    def cancel_start(self) -> None:
        """End the current start without a failure, because the container was stopped meanwhile."""
        assert self.phase in _ENROLLING
        self._stop()

    def observe_outside(self, reason: str) -> None:
        """Record why it runs outside the mesh, or with "" that it no longer does."""
        if self.phase is Phase.OUTSIDE or (reason and self.phase is Phase.STOPPED):
            self.phase, self.failure = Phase.OUTSIDE if reason else Phase.STOPPED, reason

    def observe_crash(self, reason: str) -> None:
        """Record how it has crashed, or with "" that it has stopped deliberately."""
        if self.phase is Phase.STOPPED:
            self.failure = reason

    def remove(self) -> None:
        """Record that the engine no longer has it. An enrollment or a process ends with its own event."""
        if self.phase not in (*_ENROLLING, *_ENROLLED):
            self._stop()

    def _stop(self) -> None:
        self.phase, self.failure = Phase.STOPPED, ""
