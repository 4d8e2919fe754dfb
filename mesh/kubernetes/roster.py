"""The pods that one agent serves.

The controller's assignment has their enrollments, and the container runtime reports their addresses. A pod's network
can be set up before the assignment lists the pod, so an assignment never removes a pod that has only just started.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.kubernetes.registration import Instance, instances_of
from mesh.kubernetes.workload import Enrollment, NodePort, Workload

EARLY_S: Final = 30.0  # how far an assignment may lag behind a pod's start


class SavedRoster(msgspec.Struct, frozen=True, kw_only=True):
    """The state that lets an agent restart while the controller is down."""

    enrollments: tuple[Enrollment, ...]
    addresses: dict[str, str]
    node_ports: tuple[NodePort, ...] = ()
    without_source_ip: frozenset[str] = frozenset()


class Roster:
    """The enrollments and addresses of an agent's pods, by UID. `now` is monotonic time in seconds.

    A sidecar passes its pod's address as `own_address`. A node agent passes "", and calls `start` for each pod.
    """

    def __init__(self, own_address: str) -> None:
        self.is_assigned = False
        self.node_ports: tuple[NodePort, ...] = ()
        self.without_source_ip: frozenset[str] = frozenset()  # the pods whose rules cannot preserve it
        self._own_address = own_address
        self._assigned: dict[str, Enrollment] = {}
        self._early: dict[str, tuple[Enrollment, float]] = {}  # not in the assignment, with their deadlines
        self._addresses: dict[str, str] = {}

    def assign(
        self,
        enrollments: Iterable[Enrollment],
        now: float,
        node_ports: tuple[NodePort, ...] = (),
        undecided: Collection[str] = (),
    ) -> None:
        """Replace the assignment. The `undecided` pods keep the enrollments that they have."""
        self.is_assigned, self.node_ports = True, node_ports
        retained = {uid: enrollment for uid, enrollment in self._enrollments().items() if uid in undecided}
        self._assigned = {one.workload.uid: one for one in enrollments if one.workload is not None} | retained
        self._early = {uid: one for uid, one in self._early.items() if uid not in self._assigned and now < one[1]}
        known = self._enrollments()
        self._addresses = {uid: address for uid, address in self._addresses.items() if uid in known}
        self.without_source_ip = self.without_source_ip.intersection(known)

    def assigned(self, uid: str) -> Enrollment | None:
        """Return a pod's enrollment if the assignment has it."""
        return self._assigned.get(uid)

    def start(self, enrollment: Enrollment, address: str, now: float) -> None:
        """Record the address of a pod whose network exists."""
        assert enrollment.workload is not None, "only pods in the mesh are started"
        uid = enrollment.workload.uid
        self._addresses[uid] = address
        if uid not in self._assigned:
            self._early[uid] = enrollment, now + EARLY_S

    def workloads(self) -> list[Workload]:
        """Return all pods, including those without an address."""
        return [one.workload for one in self._enrollments().values() if one.workload is not None]

    def unlocated(self) -> list[Workload]:
        """Return the pods that are ready, and therefore have a network, but whose address is not known yet."""
        others = (one for one in self.workloads() if not self._address(one.uid))
        return [one for one in others if any(service.is_ready for service in one.services)]

    def instances(self) -> dict[str, Instance]:
        """Return the instances of the pods that have an address, by service ID."""
        located = (self.instances_of(workload.uid) for workload in self.workloads())
        return {instance.service_id: instance for instances in located for instance in instances}

    def instances_of(self, uid: str) -> list[Instance]:
        """Return the instances of a pod, or none while it has no address."""
        enrollment, address = self._assigned.get(uid) or self._early[uid][0], self._address(uid)
        is_remote = not self._own_address
        return list(instances_of(self._supported(enrollment), address, is_remote=is_remote)) if address else []

    def saved(self) -> SavedRoster:
        """Return the state for `restore`."""
        return SavedRoster(
            enrollments=tuple(self._enrollments().values()),
            addresses=dict(self._addresses),
            node_ports=self.node_ports,
            without_source_ip=self.without_source_ip,
        )

    def restore(self, saved: SavedRoster, now: float) -> None:
        """Continue with the state of an earlier process."""
        self._addresses, self.without_source_ip = dict(saved.addresses), saved.without_source_ip
        self.assign(saved.enrollments, now, saved.node_ports)

    def _supported(self, enrollment: Enrollment) -> Enrollment:
        if enrollment.workload is None or enrollment.workload.uid not in self.without_source_ip:
            return enrollment
        return replace(enrollment, workload=replace(enrollment.workload, preserves_source_ip=False))

    def _enrollments(self) -> dict[str, Enrollment]:
        return {uid: one for uid, (one, _) in self._early.items()} | self._assigned

    def _address(self, uid: str) -> str:
        return self._own_address or self._addresses.get(uid, "")
