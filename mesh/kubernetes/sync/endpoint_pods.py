"""The pods behind the endpoints of a Service, and which of those endpoints have no proxy."""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Object, Pod
from mesh.kubernetes.pod_settings.reader import pod_settings
from mesh.kubernetes.settings import GATEWAY_LABEL
from mesh.kubernetes.sync.endpoints import Endpoint, EndpointSlice

JOINING_S: Final = 15.0  # for the node agent to register a running pod that has just been labelled, on a busy node


class Members(msgspec.Struct, frozen=True, kw_only=True):
    """A Service's endpoints. `outside` has the addresses without a proxy, with their pods in the Service's namespace.

    `meshed` are its pods in the mesh, and `foreign` the pods in the mesh that belong to other namespaces.
    """

    outside: dict[str, Pod | None]
    meshed: list[Pod]
    foreign: list[Pod]


def is_in_mesh(pod: Pod, namespace: Object, config: ControllerConfig) -> bool:
    """Return whether an agent registers the pod."""
    return GATEWAY_LABEL in pod.metadata.labels or pod_settings(pod, namespace, config).mode is not None


def named_pod(endpoint: Endpoint, namespace: str) -> Key | None:
    """Return the pod that an endpoint of a slice in `namespace` refers to, if any."""
    reference = endpoint.target_ref
    return Key(reference.namespace or namespace, reference.name) if reference and reference.kind == "Pod" else None


class EndpointPods:
    """The pods of a cluster by name and by address. `namespaces` is a live view."""

    def __init__(self, namespaces: Mapping[Key, Object], config: ControllerConfig) -> None:
        self._namespaces = namespaces
        self._config = config
        self._pods: dict[Key, Pod] = {}
        self._by_address: dict[str, set[Key]] = {}  # a new pod can get an address before its former pod is deleted

    def set_pod(self, key: Key, pod: Pod | None) -> None:
        """Store a pod, or remove it."""
        for address in self._pods.pop(key).addresses if key in self._pods else ():
            self._by_address[address].remove(key)
            if not self._by_address[address]:
                del self._by_address[address]
        if pod is not None:
            self._pods[key] = pod
            for address in pod.addresses:
                self._by_address.setdefault(address, set()).add(key)

    def members(self, namespace: str, slices: Iterable[EndpointSlice]) -> Members:
        """Classify the endpoints of a Service. One whose pod is not known yet is in no class."""
        found = Members(outside={}, meshed=[], foreign=[])
        endpoints = ((part, endpoint) for part in slices for endpoint in part.endpoints or () if endpoint.addresses)
        for part, endpoint in endpoints:
            address, named = endpoint.addresses[0], named_pod(endpoint, namespace)
            if named and not part.is_derived and not self._may_have(named, address):
                named = None
            pod = self._pod_at(address, named)
            is_own = pod is not None and pod.metadata.namespace == namespace
            if pod is not None and self._is_in_mesh(pod):
                (found.meshed if is_own else found.foreign).append(pod)
            elif pod is not None or named is None:
                found.outside[address] = pod if is_own else None
        return found

    def _may_have(self, named: Key, address: str) -> bool:
        """Return whether a `targetRef` is plausible. A slice's writer may mean a former pod, or another cluster's.

        A pod without a proxy can have an address of a second network.
        """
        pod = self._pods.get(named)
        return pod is not None and (address in (pod.status.pod_ip, *pod.addresses) or not self._is_in_mesh(pod))

    def _pod_at(self, address: str, named: Key | None) -> Pod | None:
        """Return an endpoint's pod. The address decides, so that a `targetRef` cannot hide a pod in the mesh.

        A gateway's listeners accept callers without mTLS, so its address counts as that of no pod.
        """
        keys = self._by_address.get(address, set())
        if named not in keys:
            pods = (self._pods[key] for key in sorted(keys) if GATEWAY_LABEL not in self._pods[key].metadata.labels)
            if owner := max(pods, key=self._is_in_mesh, default=None):
                return owner
        return None if named is None else self._pods.get(named)

    def _is_in_mesh(self, pod: Pod) -> bool:
        return is_in_mesh(pod, self._namespaces.get(Key("", pod.metadata.namespace)) or Object(), self._config)


class Joining:
    """The running pods that have just joined the mesh, because a label changed.

    Such a pod accepts plaintext until its node agent has registered it. It stays listed without a proxy meanwhile, so
    that its Service has endpoints throughout. Callers ignore that row as soon as they know the pod's sidecar.
    """

    def __init__(self) -> None:
        self._outside: dict[Key, set[str]] = {}  # by Service, the UIDs of its pods outside the mesh
        self._deadlines: dict[Key, dict[str, float]] = {}  # by Service, then by UID

    def update(self, service: Key, members: Members, now: float) -> list[Pod]:
        """Store a Service's endpoints, and return those of its pods that are joining."""
        known = self._deadlines.pop(service, {}) | dict.fromkeys(self._outside.pop(service, ()), now + JOINING_S)
        joining = [pod for pod in members.meshed if known.get(pod.metadata.uid, now) > now]
        if joining:
            self._deadlines[service] = {pod.metadata.uid: known[pod.metadata.uid] for pod in joining}
        if outside := {pod.metadata.uid for pod in members.outside.values() if pod is not None}:
            self._outside[service] = outside
        return joining

    @property
    def services(self) -> list[Key]:
        """The Services that have such pods, and need another update."""
        return list(self._deadlines)
