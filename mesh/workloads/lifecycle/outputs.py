"""The outputs of `HostWorkloads`.

The driver executes one `Write` at a time, and may wait for it. It executes each `Effect` without yielding.
"""

import msgspec

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.catalog import Service
from mesh.model.check import CheckCause, CheckStatus
from mesh.model.host_workloads import WorkloadSpec
from mesh.proxy.sidecar_config import HoldConfig
from mesh.workloads.lifecycle.registrations import Link


class Registration(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a workload's entries. `sidecar_port` is 0 for any free port."""

    spec: WorkloadSpec
    link: Link
    sidecar_port: int
    token: str

    def __repr__(self) -> str:
        return f"Registration({self.spec.name!r}, {self.spec.run!r})"


class Register(msgspec.Struct, frozen=True, kw_only=True):
    """Add or update a workload's entries, and pass the sidecar's port to `HostInstances.receive_registration`."""

    workload_id: str
    registration: Registration
    authorizer: AclAuthorizer
    is_new_run: bool


class Deregister(msgspec.Struct, frozen=True, kw_only=True):
    """Remove a workload's entries if it has any, and do as `ReleasePort`."""

    workload_id: str


class ReleasePort(msgspec.Struct, frozen=True, kw_only=True):
    """Call `HostInstances.receive_deregistration`, and store the service's record."""

    workload_id: str


class StoreRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Make a workload the latest one in its service's record."""

    workload_id: str


class CheckResult(msgspec.Struct, frozen=True, kw_only=True):
    check_id: str
    status: CheckStatus
    output: str = ""
    cause: CheckCause = ""
    is_repeatable: bool = True


class ReportHealth(msgspec.Struct, frozen=True, kw_only=True):
    """Set and store the results of a workload's TTL checks."""

    workload_id: str
    results: tuple[CheckResult, ...]


class AddMark(msgspec.Struct, frozen=True, kw_only=True):
    """Add or update a critical check, which is not stored."""

    workload_id: str
    check_id: str
    service_id: str
    name: str
    output: str
    cause: CheckCause


class RemoveMark(msgspec.Struct, frozen=True, kw_only=True):
    workload_id: str
    check_id: str


class ResumeMaintenance(msgspec.Struct, frozen=True, kw_only=True):
    workload_id: str
    reason: str


class Supersede(msgspec.Struct, frozen=True, kw_only=True):
    """Unlist the registration of an ended run, unless the application has repeated it meanwhile."""

    workload_id: str
    service: Service
    successor_id: str


class Discard(msgspec.Struct, frozen=True, kw_only=True):
    """Deregister a superseded registration, unless the application has repeated it meanwhile."""

    workload_id: str
    service: Service


Write = (
    Register
    | Deregister
    | ReleasePort
    | StoreRecord
    | ReportHealth
    | AddMark
    | RemoveMark
    | ResumeMaintenance
    | Supersede
    | Discard
)


class SetHold(msgspec.Struct, frozen=True, kw_only=True):
    """Have the sidecar at a port hold new calls, or with None release them."""

    sidecar_port: int
    config: HoldConfig | None


class SetHandshakes(msgspec.Struct, frozen=True, kw_only=True):
    workload_id: str
    value: str  # of `HANDSHAKES_KEY`


class FailCheck(msgspec.Struct, frozen=True, kw_only=True):
    """Make a check critical without storing that."""

    check_id: str
    output: str
    cause: CheckCause


class MirrorChecks(msgspec.Struct, frozen=True, kw_only=True):
    """Update the alias check of a workload's sidecar now, before the sidecar can be published."""

    workload_id: str


class HurryCheck(msgspec.Struct, frozen=True, kw_only=True):
    check_id: str


class Log(msgspec.Struct, frozen=True, kw_only=True):
    text: str
    is_warning: bool = False


Effect = SetHold | SetHandshakes | FailCheck | MirrorChecks | HurryCheck | Log
