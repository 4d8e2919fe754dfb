"""The messages between the controller and the agents in Kubernetes. They are JSON, and only ever extended.

An agent presents its projected service account token, for the audience AUDIENCE, as a bearer token over TLS.

| Request | Response |
|---|---|
| `POST /v1/join` | `Admission`: the settings with which the caller's agent joins the cluster |
| `GET /v1/workloads?version=V` | `Assignment`, as soon as its version is not V, or else after WAIT_S |
| `GET /v1/workloads/NAMESPACE/NAME?uid=UID` | `Enrollment` of a pod on the caller's node, even a new one |
| `POST /v1/problems` | `null`. An agent's `cni.messages.Problem` becomes an event. |

Errors are plain text. 401 and 403 deny the caller, 404 is for a pod that is not on the caller's node, and 409 for a
pod that belongs in the mesh but cannot be protected. After 429 or 503, the caller tries again.
"""

import hashlib
from typing import Final

import msgspec

from mesh.kubernetes.settings import DeclaredUpstream, Exclusions
from mesh.proxy_settings import GatewayTopology

AUDIENCE: Final = "mesh"
WAIT_S: Final = 50.0
WORKLOAD_BYTES_MAX: Final = 64 << 10  # as JSON; all workloads of a node share one message
OUTBOUND_PORT: Final = 15001
INBOUND_PORT: Final = 15006  # in sidecar mode, it receives the connections to the application's ports
SIDECAR_PORTS: Final = (8301, 15020, 15021)  # gossip, the application's rewritten probes, and the sidecar's own
PROXY_PORTS: Final = range(20000, 21000)  # each `proxy_port` is one of these


class WorkloadPort(msgspec.Struct, frozen=True, omit_defaults=True):
    """A TCP port of a Service. Callers dial `port`, and the application listens on `target_port`."""

    name: str
    port: int
    target_port: int
    protocol: str = ""  # from `appProtocol`, in the catalog's terms
    intentions: tuple[str, ...] = ()  # if a Canary has generated the Service: the original, and then the Service


class WorkloadService(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service of which a pod is an instance. `name` is its name in the catalog.

    Its proxy accepts mTLS on `proxy_port` of the pod's address. That port stays the same while the pod exists.
    """

    name: str
    proxy_port: int
    ports: tuple[WorkloadPort, ...] = ()
    cluster_ips: tuple[str, ...] = ()
    is_ready: bool = False
    is_last_resort: bool = False  # the pod is terminating or has left the Service, and still serves
    is_former: bool = False  # the pod has only the name of this Service, which does not select it
    meta: dict[str, str] = {}  # see `mesh.kubernetes.service_routing`
    former_labels: dict[str, str] = {}  # of a pod that has just left the Service


class WorkloadGateway(msgspec.Struct, frozen=True, omit_defaults=True):
    """The gateway that a pod runs. `port_map` has pairs of a listener's port and the pod's port that serves it."""

    kind: str = "api-gateway"
    port_map: tuple[tuple[int, int], ...] = ()
    wan_address: str = ""  # of a mesh gateway
    wan_port: int = 0
    port_aliases: tuple[tuple[int, int], ...] = ()  # pairs of a target port and the Service's port
    topology: GatewayTopology | None = None  # from the pod's annotation


class Workload(msgspec.Struct, frozen=True, omit_defaults=True):
    """A pod in the mesh. Its calls have the identity of the first of `services`, of which there is at least one.

    That one has no ports unless it is a Service that selects the pod. Its proxy also serves the `kept_ports`, each with
    the intentions of the listed services, and with `all_ports` every port that is not listed anywhere or among the
    `reserved_ports`.

    `probe_ports` are the ports that kubelet calls, for probes and lifecycle hooks. A pod that is not transparent has
    no redirection, so its application should listen only on loopback.
    """

    uid: str
    namespace: str
    name: str
    service_account: str
    services: tuple[WorkloadService, ...]
    labels: dict[str, str] = {}
    upstreams: tuple[DeclaredUpstream, ...] = ()
    exclusions: Exclusions = Exclusions()
    gateway: WorkloadGateway | None = None
    probe_ports: tuple[int, ...] = ()
    is_transparent: bool = True
    kept_ports: dict[int, tuple[str, ...]] = {}
    all_ports: bool = False
    reserved_ports: tuple[int, ...] = ()
    bound_address: str | None = None  # the pod's IP if its token is limited to that; "" until kubelet reports it
    preserves_source_ip: bool = False
    open_ports: tuple[int, ...] = ()  # callers outside the mesh reach them directly
    api_server_ports: tuple[int, ...] = ()  # likewise, but only from the networks in `api_server_sources`
    api_server_sources: tuple[str, ...] = ()


class Enrollment(msgspec.Struct, frozen=True, omit_defaults=True):
    """A workload and the ACL token with which it is registered. `workload` is None for a pod outside the mesh."""

    workload: Workload | None = None
    token: str = ""

    def __repr__(self) -> str:
        return f"Enrollment({self.workload!r})"


class NodePort(msgspec.Struct, frozen=True, kw_only=True):
    """A port at an address of a node, which the node forwards to a proxy of one of its pods, in either mode."""

    address: str
    port: int
    uid: str
    proxy_port: int


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """All workloads of a node agent or a sidecar. `version` depends only on them, so all controllers agree on it."""

    version: str
    enrollments: tuple[Enrollment, ...]
    node_ports: tuple[NodePort, ...] = ()  # only for a node agent
    undecided: tuple[str, ...] = ()  # the UIDs of pods that caused an internal error, and keep their enrollment

    @classmethod
    def of(
        cls, enrollments: tuple[Enrollment, ...], node_ports: tuple[NodePort, ...] = (), undecided: tuple[str, ...] = ()
    ) -> Assignment:
        """Return the assignment of these enrollments, with its version."""
        parts = *enrollments, *node_ports, *undecided
        fields = msgspec.to_builtins(parts, str_keys=True)  # the encoder cannot sort port numbers
        version = hashlib.sha256(msgspec.json.encode(fields, order="deterministic")).hexdigest()[:32]
        return cls(version=version, enrollments=enrollments, node_ports=node_ports, undecided=undecided)


class Admission(msgspec.Struct, frozen=True):
    """An agent's node name and its credentials, as keys of an agent configuration file."""

    config: dict[str, object]

    def __repr__(self) -> str:
        return f"Admission({sorted(self.config)})"
