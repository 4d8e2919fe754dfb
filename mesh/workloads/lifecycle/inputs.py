"""The inputs of `HostWorkloads`: the updates from root's process, and a read-only view of the agent."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.catalog import Proxy, Service
from mesh.model.check import Check
from mesh.model.host_workloads import WorkloadSpec
from mesh.proxy_settings import ProxySettings
from mesh.workloads.lifecycle.instances import CallerView
from mesh.workloads.lifecycle.registrations import Link


@dataclass(eq=False, kw_only=True)
class Enrollment:
    """One update from root's process. `sequence` is its place in the order in which requests have arrived."""

    spec: WorkloadSpec
    sequence: int
    token: str = field(repr=False)
    authorizer: AclAuthorizer
    run_began_at: int = 0  # the sequence number of the first update with this run
    is_confirmed: bool = False  # its sidecar serves and its callers are prepared, so its checks may pass
    error: Exception | None = None  # the reason for its rejection


class Registered(msgspec.Struct, frozen=True, kw_only=True):
    """A workload's entries among the agent's services."""

    entry: Service
    sidecar: Service
    proxy: Proxy  # of the sidecar
    run: str


class HostView(Protocol):
    """The current state of the agent. No method changes anything, or waits."""

    @property
    def is_cut_off(self) -> bool: ...

    def registered(self, workload_id: str) -> Registered | None: ...

    def check(self, check_id: str) -> Check | None: ...

    def checks_of(self, service_id: str) -> Sequence[Check]: ...

    def failing_checks(self, workload_id: str) -> list[Check]:
        """Return the critical checks of a workload, with those that its application has registered."""

    def settings(self, workload_id: str) -> ProxySettings: ...

    def is_serving(self, workload_id: str) -> bool:
        """Return whether a workload's sidecar has all its listeners and names."""

    def has_alternative(self, workload_id: str) -> bool:
        """Return whether a workload's callers can use another instance."""

    def may_lose_role(self, workload_id: str) -> bool:
        """Return whether another instance may be the primary by the time of a workload's next run."""

    def sidecars_of(self, service_id: str) -> Sequence[Service]:
        """Return the sidecars that name a registration as their destination. A unit's names its linked one."""

    def has_listener(self, port: int) -> bool:
        """Return whether any process listens at a port of the host's address."""

    def caller_view(self, service: str) -> CallerView: ...

    def is_free_sidecar_port(self, port: int) -> bool: ...

    def unused_sidecar_port(self) -> int:
        """Return the port that a new sidecar would get. Raises InvalidRequest if all are in use."""

    def recorded_sidecar(self, service: str) -> Service | None:
        """Return the sidecar of a service's latest workload."""

    def link(self, workload_id: str, spec: WorkloadSpec, *, claims_port: bool) -> Link:
        """Return a workload's link to the first of `Applications.of_service` that describes it."""
