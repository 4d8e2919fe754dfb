"""The controller's configuration file, which the Helm chart writes."""

from ipaddress import ip_network
from typing import Literal

import msgspec

from mesh.kubernetes.kinds import Json
from mesh.kubernetes.settings import SIDECAR_REQUESTS, Mode, SidecarResources
from mesh.model.catalog import VIRTUAL_NETWORK

Api = Literal["gateway-api", "istio", "consul", "ingress"]


class Section(msgspec.Struct, frozen=True, kw_only=True, rename="camel", forbid_unknown_fields=True):
    """The base class of the file's sections. Keys are in camel case, as in the chart's values."""


class ProbesConfig(Section, frozen=True, kw_only=True):
    """The sidecar container's further variables, and changes to the timing of its probes, or `enabled: false`."""

    startup_probe: dict[str, int | bool] = {}
    readiness_probe: dict[str, int | bool] = {}
    liveness_probe: dict[str, int | bool] = {}
    env: tuple[Json, ...] = ()


class InjectionConfig(ProbesConfig, frozen=True, kw_only=True):
    """The defaults for pods. `follow_labels_of` has the meshes whose injection labels also select pods for Mesh."""

    follow_labels_of: tuple[Literal["istio", "consul"], ...] = ()
    transparent_proxy: bool = True
    resources: SidecarResources = SidecarResources(requests=SIDECAR_REQUESTS)


class SyncConfig(Section, frozen=True, kw_only=True):
    """The directions of the catalog sync, and the namespaces that it leaves out besides Mesh's own."""

    to_mesh: bool = True
    to_kubernetes: bool = True
    exclude_namespaces: tuple[str, ...] = ("kube-system", "kube-public", "kube-node-lease")


ServiceType = Literal["LoadBalancer", "NodePort", "ClusterIP"]


class GatewaysConfig(ProbesConfig, frozen=True, kw_only=True):
    """The defaults for the objects of each Gateway. The chart's `values.yaml` describes them.

    With `shares_istio_ingress`, Istio Gateways of any namespace may select `istio: ingressgateway` in `istio-system`.
    """

    service_type: ServiceType = "LoadBalancer"
    resources: SidecarResources = SidecarResources()
    shares_istio_ingress: bool = False
    shares_istio_egress: bool = False  # likewise for `istio: egressgateway`
    replicas: int = 0
    stop_delay_seconds: int = 0
    pod_disruption_budget: dict[Literal["minAvailable", "maxUnavailable"], int | str] = {}
    pod_labels: dict[str, str] = {}
    pod_annotations: dict[str, str] = {}
    node_selector: dict[str, str] = {}
    tolerations: tuple[Json, ...] = ()
    affinity: Json = {}
    topology_spread_constraints: tuple[Json, ...] = ()
    priority_class_name: str = ""


class NodeConfig(Section, frozen=True, kw_only=True):
    """The settings of node mode. The CNI plugin ignores the pods of `exempt_namespaces`."""

    exempt_namespaces: tuple[str, ...] = ()
    remove_startup_taint: bool = False
    startup_taint: str = "mesh/not-ready"
    guard: bool = False  # new pods get an init container that waits for their rules


class InstallationConfig(Section, frozen=True, kw_only=True):
    """The state that is created in the cluster.

    The CA in `tls_secret` is copied to the webhooks, to Mesh's namespace and to `ca_namespaces`. Without that Secret,
    the chart renders the CA itself.
    """

    generates_keys: bool = False
    generates_certificate: bool = False
    tls_secret: str = ""
    ca_namespaces: tuple[str, ...] = ()


class ControllerConfig(Section, frozen=True, kw_only=True):
    """The whole file.

    `namespace` is Mesh's own. `cluster_name` separates the Kubernetes clusters of one datacenter. `modes` are those
    that are installed. `port` serves the agents and the webhook, with `tls.crt`, `tls.key` and `ca.crt` in `tls_dir`,
    and pods reach it at `url`. `join` has the addresses through which agents find the cluster. `apis` are those
    whose custom resources are followed. `metrics_port` serves Prometheus, also in sidecars and gateways, unless it is
    0. If there are `secret_namespaces`, any other namespace needs a `Grant`. With `all_ports`, pods accept mTLS
    at ports that no Service lists. With `preserve_source_ip`, applications see their callers' addresses.
    """

    namespace: str = "mesh-system"
    cluster_name: str = "kubernetes"
    datacenter: str = "dc1"
    image: str = ""
    image_pull_policy: str = "IfNotPresent"
    modes: tuple[Mode, ...] = ("node",)
    apis: tuple[Api, ...] = ("gateway-api", "istio", "consul")
    node_service_account: str = "mesh-node"
    join: tuple[str, ...] = ()
    address: str = "0.0.0.0"
    port: int = 9443
    node: NodeConfig = NodeConfig()
    sync: SyncConfig = SyncConfig()
    tls_dir: str = "/run/secrets/mesh-controller"
    url: str = "https://mesh-controller.mesh-system.svc"
    injection: InjectionConfig = InjectionConfig()
    gateways: GatewaysConfig = GatewaysConfig()
    metrics_port: int = 0
    anonymous_metrics: bool = False
    image_pull_secrets: tuple[str, ...] = ()
    secret_namespaces: tuple[str, ...] = ()
    installation: InstallationConfig | None = None
    admits_invalid: bool = False  # the validating webhook rejects nothing
    all_ports: bool = False
    open_api_server_ports: bool = False  # those of webhooks and aggregated APIs, for callers outside the mesh
    api_server_sources: tuple[str, ...] = ()  # the networks of those callers; empty: any
    node_ports: bool = False  # callers outside the cluster reach pods at ports of their nodes
    linked_agents: bool = False  # the agents of pods send heartbeats to the servers instead of gossiping
    preserve_source_ip: bool = msgspec.field(default=False, name="preserveSourceIP")
    virtual_network: str = VIRTUAL_NETWORK

    def __post_init__(self) -> None:
        for text in self.api_server_sources:
            ip_network(text, strict=False)  # msgspec reports the ValueError


class NodeTestConfig(Section, frozen=True, kw_only=True):
    """The template of a pod whose init containers test its node for a mode."""

    mode: Literal["node", "sidecar"]
    pod: Json


class UpgradeConfig(Section, frozen=True, kw_only=True):
    """The inputs of the check before an upgrade. `controller` is as the new chart renders it.

    `http_port` is that of the servers' agents, or without `has_servers` that of the controllers'.
    """

    chart_release: str  # its major and minor version
    controller: ControllerConfig
    has_servers: bool
    http_port: int = 8500


class HookConfig(Section, frozen=True, kw_only=True):
    """The values that only the chart's hook needs."""

    servers: int
    upgrade: UpgradeConfig
    node_test: NodeTestConfig | None = None
