"""One workload: the latest requests about it, and the writes that have succeeded."""

from dataclasses import dataclass, field

from mesh.model.host_workloads import WorkloadSpec
from mesh.workloads.crash_loop import CrashLoop
from mesh.workloads.lifecycle.applications import RunEnds
from mesh.workloads.lifecycle.inputs import Enrollment
from mesh.workloads.lifecycle.outputs import AddMark, CheckResult, Registration
from mesh.workloads.lifecycle.registrations import Link


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """A registration that is in flight."""

    enrollment: Enrollment
    spec: WorkloadSpec  # with its application's labels
    link: Link
    is_first: bool
    handshakes: str  # of the sidecar that it replaces


@dataclass(eq=False, kw_only=True)
class Workload:
    """The state of a workload ID. It has no enrollment after its removal, and after the agent's restart."""

    id: str
    # ---- requests
    received: Enrollment | None = None  # the latest update
    pending: Enrollment | None = None  # the same, until it is accepted or rejected
    accepted: Enrollment | None = None
    is_removed: bool = False
    drained_at: int = 0  # a sequence number
    lists_drain: bool = False  # discovery shows that drain too
    has_released_claim: bool = False
    ends: RunEnds = field(default_factory=RunEnds)
    crashes: CrashLoop = field(default_factory=CrashLoop)
    # ---- writes
    attempt: Attempt | None = None
    registration: Registration | None = None
    link: Link = field(default_factory=Link)
    left_port: int = 0  # with `-port auto`, that of its former registration until it is linked again
    rejected: Attempt | None = None  # one that no request has caused; it is repeated only after a change
    predecessor: str = ""  # the exited workload whose port it has taken over
    resumed_maintenance: str = ""  # the reason, until its check is registered
    needs_record: bool = False
    reported: tuple[CheckResult, ...] = ()
    marks: dict[str, AddMark] = field(default_factory=dict)  # by check ID

    @property
    def latest(self) -> Enrollment | None:
        return self.pending or self.accepted

    @property
    def is_drained(self) -> bool:
        """True if its registered run has been drained. Only a run that is reported after the drain ends that."""
        return self.drained_at > (self.accepted.run_began_at if self.accepted else 0)
