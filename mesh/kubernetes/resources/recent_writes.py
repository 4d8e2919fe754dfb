"""The objects that Kubernetes has just stored, and Mesh perhaps not yet, such as the earlier ones of the same file."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from mesh.errors import MeshError
from mesh.kubernetes.kinds import Json, Key
from mesh.kubernetes.objects import Pod, Service
from mesh.kubernetes.resources.apply_analysis import Proposal
from mesh.kubernetes.resources.cluster import Origin
from mesh.kubernetes.resources.gateway_api import GatewayObjects
from mesh.kubernetes.resources.kinds import Resource
from mesh.kubernetes.resources.selection import select
from mesh.kubernetes.resources.validation import INTENTIONS
from mesh.kubernetes.resources.wanted import EntryKey, folded_key

RECENT_S: Final = 30.0  # the leader has stored a resource by then
REMEMBERED_MAX: Final = 256
RELATED_MAX: Final = 32  # in one analysis
SYNC_S: Final = 1.5  # until the catalog has the running pods of a new Service


class RecentWrites:
    """The time of the latest change of each object's spec, the latest last."""

    def __init__(self) -> None:
        self._written_at: dict[Origin, float] = {}
        self.count = 0

    def receive_write(self, origin: Origin, now: float) -> None:
        """Note that an object was created or edited."""
        self._written_at.pop(origin, None)
        self._written_at[origin] = now
        self.count += 1
        if len(self._written_at) > REMEMBERED_MAX:
            del self._written_at[next(iter(self._written_at))]

    def before(self, own: Origin, now: float) -> list[Origin]:
        """Return the other recent objects. Those of the same namespace come first, and then the latest."""
        recent = (origin for origin, at in reversed(self._written_at.items()) if now - at < RECENT_S and origin != own)
        return sorted(recent, key=lambda origin: origin.key.namespace != own.key.namespace)[:RELATED_MAX]

    def synced_at(self, namespace: str, services: Mapping[Key, Service], pods: Sequence[Pod]) -> float:
        """Return the time at which the catalog has the ready pods of a namespace's latest Service, or 0."""
        labels = [pod.metadata.labels.items() for pod in pods if pod.key.namespace == namespace and pod.is_ready]
        for (kind, key), at in reversed(self._written_at.items()):
            service = services.get(key) if (kind, key.namespace) == ("Service", namespace) else None
            if service and service.spec.selector and any(service.spec.selector.items() <= own for own in labels):
                return at + SYNC_S
        return 0.0


def with_recent(
    proposal: Proposal,
    recent: Sequence[Origin],
    resources: Mapping[str, Mapping[Key, Resource]],
    read: Callable[[Json, EntryKey], object],
) -> Proposal:
    """Return a proposal that includes the valid ones among the recent resources."""
    cluster, own = proposal.cluster, proposal.wanted
    near = {kind: dict(objects) for kind, objects in cluster.resources.items()}
    merged = {key.namespace for kind, key in recent if kind == INTENTIONS}  # one entry can have several objects
    others = (Origin(INTENTIONS, key) for key in resources.get(INTENTIONS, ()) if key.namespace in merged)
    for kind, key in (*recent, *others):
        if key in resources.get(kind, ()):
            near.setdefault(kind, {}).setdefault(key, resources[kind][key])
    cluster = cluster._replace(resources=near)
    related = {folded_key(wanted.entry): wanted for wanted in (*proposal.related, own) if wanted.entry}
    for wanted in select(cluster, GatewayObjects(cluster)):
        if wanted.origin in recent and wanted.entry and wanted.candidates and not wanted.rejection:
            with suppress(MeshError):
                read(wanted.candidates[0].manifest, wanted.entry)
                related.setdefault(folded_key(wanted.entry), wanted)
    return replace(proposal, related=tuple(wanted for wanted in related.values() if wanted is not own))
