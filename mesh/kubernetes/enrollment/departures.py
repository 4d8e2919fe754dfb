"""The pods that a Service has just stopped selecting, because its selector or their labels changed.

A pod that joins a Service first needs a token, a certificate and a listener, often on another node. The pod that it
replaces therefore stays an instance for a few seconds, as a last resort. Each caller moves as soon as it knows a
healthy instance. The controller decides this, because the pod's token and its nftables rules must last as long.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.kubernetes.enrollment.placement import Placement
from mesh.kubernetes.objects import Service
from mesh.kubernetes.workload import WorkloadService
from mesh.names import qualified_name

LEAVING_S: Final = 10.0  # for a replacement to serve, on a busy node
UNREPLACED_S: Final = 2.0  # if the Service selects no ready pod; a second command may be about to label one


class Departure(msgspec.Struct, frozen=True, kw_only=True):
    """A Service and a pod's labels, as they were when the Service last selected the pod."""

    service: Service
    labels: dict[str, str]
    since: float


def with_departures(placement: Placement, departures: Iterable[Departure]) -> Placement:
    """Make a pod a last resort of the Services that it leaves.

    Those instances keep the pod's former labels, so that their calls escape no policy that selects pods by label.
    """
    pod, workload = placement.pod, placement.workload
    labels = {qualified_name(one.service.metadata.name, pod.metadata.namespace): one.labels for one in departures}
    if workload is None or not labels:
        return placement

    def leaving(service: WorkloadService) -> WorkloadService:
        is_serving = service.is_ready or service.is_last_resort
        return replace(service, is_ready=False, is_last_resort=is_serving, former_labels=labels[service.name])

    services = tuple(leaving(service) if service.name in labels else service for service in workload.services)
    return replace(placement, workload=replace(workload, services=services))
