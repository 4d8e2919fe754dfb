"""The names that pods get in Mesh. None of them lets a pod choose to be something else."""

import hashlib
import re
from typing import Final

from mesh.kubernetes.objects import Pod
from mesh.model.reserved import is_server_service

_SIDECAR_SUFFIX: Final = "-sidecar-proxy"
LABEL_CHARACTERS_MAX: Final = 63  # of a DNS label


def digest(*parts: str) -> str:
    """Return the SHA-256 of the parts, in hexadecimal."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def is_reserved_name(service: str) -> bool:
    """Return whether the name belongs to the servers, or to the sidecars of another service and so to its tokens."""
    return is_server_service(service) or service.endswith(_SIDECAR_SUFFIX)


def node_name(pod: Pod, cluster_name: str) -> str:
    """Return the node name of the agent in a pod. It depends on the pod's UID, which the pod's author cannot choose."""
    suffix = f"-{digest(pod.metadata.uid)[:12]}{node_name_suffix(cluster_name)}"
    return pod.metadata.name[: LABEL_CHARACTERS_MAX - len(suffix)].replace(".", "-") + suffix


def is_pod_agent(name: str) -> bool:
    """Return whether `node_name` has made this node name, in any Kubernetes cluster."""
    return re.fullmatch(r".*-[0-9a-f]{12}-k[0-9a-f]{8}", name) is not None


def node_name_suffix(cluster_name: str) -> str:
    """Return the end of the node names of all agents that this cluster's controller admits."""
    return f"-k{digest(cluster_name)[:8]}"
