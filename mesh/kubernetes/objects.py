"""The fields of Kubernetes objects that Mesh reads. Decoding drops all others, which keeps the caches small."""

import msgspec

from mesh.kubernetes.kinds import Key


class Part(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The base class of objects and their parts, whose JSON names are in camel case."""


class OwnerReference(Part, frozen=True, kw_only=True):
    """An object that owns another one."""

    kind: str = ""
    name: str = ""
    uid: str = ""
    api_version: str = ""


class Metadata(Part, frozen=True, kw_only=True):
    """The metadata of an object. Timestamps are RFC 3339 strings."""

    name: str = ""
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    generation: int = 0
    creation_timestamp: str | None = None
    deletion_timestamp: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    owner_references: tuple[OwnerReference, ...] = ()


class Object(Part, frozen=True, kw_only=True):
    """Any object, such as a Namespace."""

    metadata: Metadata = Metadata()

    @property
    def key(self) -> Key:
        """The object's namespace and name."""
        return Key(self.metadata.namespace, self.metadata.name)


class Condition(Part, frozen=True, kw_only=True):
    """A status condition."""

    type: str = ""
    status: str = ""
    last_transition_time: str | None = None


class SecurityContext(Part, frozen=True, kw_only=True):
    """The security context of a pod or a container."""

    run_as_user: int | None = None


class ContainerPort(Part, frozen=True, kw_only=True):
    """A port that a container declares."""

    name: str = ""
    container_port: int = 0
    host_port: int = 0
    protocol: str = "TCP"


class Call(Part, frozen=True, kw_only=True):
    """The address of an HTTP, TCP or gRPC call from kubelet. `port` is a number or the name of a container's port."""

    port: int | str = 0
    host: str = ""


class Handler(Part, frozen=True, kw_only=True):
    """A probe or a lifecycle hook."""

    http_get: Call | None = None
    tcp_socket: Call | None = None
    grpc: Call | None = None


class Lifecycle(Part, frozen=True, kw_only=True):
    """The lifecycle hooks of a container."""

    post_start: Handler | None = None
    pre_stop: Handler | None = None


class Container(Part, frozen=True, kw_only=True):
    """A container or an init container."""

    name: str = ""
    ports: tuple[ContainerPort, ...] = ()
    startup_probe: Handler | None = None
    readiness_probe: Handler | None = None
    liveness_probe: Handler | None = None
    lifecycle: Lifecycle | None = None
    security_context: SecurityContext | None = None


class InitContainer(Container, frozen=True, kw_only=True):
    """An init container. The arguments of Mesh's own show the rules that they have set."""

    args: tuple[str, ...] = ()


class PodSpec(Part, frozen=True, kw_only=True):
    """The specification of a pod."""

    node_name: str = ""
    service_account_name: str = ""
    host_network: bool = False
    runtime_class_name: str = ""
    containers: tuple[Container, ...] = ()
    init_containers: tuple[InitContainer, ...] = ()
    security_context: SecurityContext | None = None


class HostIp(Part, frozen=True, kw_only=True):
    """An address of a pod, or of its node."""

    ip: str = ""


class PodStatus(Part, frozen=True, kw_only=True):
    """The status of a pod."""

    phase: str = ""
    pod_ip: str = msgspec.field(name="podIP", default="")
    conditions: tuple[Condition, ...] = ()
    host_ips: tuple[HostIp, ...] = msgspec.field(name="hostIPs", default=())
    pod_ips: tuple[HostIp, ...] = msgspec.field(name="podIPs", default=())


class Pod(Object, frozen=True, kw_only=True):
    """A pod."""

    spec: PodSpec = PodSpec()
    status: PodStatus = PodStatus()

    @property
    def is_finished(self) -> bool:
        """True if all containers have ended for good."""
        return self.status.phase in ("Succeeded", "Failed")

    @property
    def addresses(self) -> frozenset[str]:
        """The IP addresses that belong to this pod alone. Another pod may have those of a finished one."""
        if self.spec.host_network or self.is_finished:
            return frozenset()
        return frozenset(filter(None, (self.status.pod_ip, *(address.ip for address in self.status.pod_ips))))

    @property
    def is_serving(self) -> bool:
        """True if the pod has the condition Ready, which it can keep while it terminates."""
        return any(one.type == "Ready" and one.status == "True" for one in self.status.conditions)

    @property
    def is_ready(self) -> bool:
        """True if the pod is ready and not terminating."""
        return self.is_serving and self.metadata.deletion_timestamp is None


class ServicePort(Part, frozen=True, kw_only=True):
    """A port of a Service. `target_port` is the number or the name of a container's port."""

    name: str = ""
    port: int = 0
    target_port: int | str = 0
    protocol: str = "TCP"
    app_protocol: str | None = None
    node_port: int = 0


class ServiceSpec(Part, frozen=True, kw_only=True):
    """The specification of a Service. The only cluster IP of a headless Service is `None`."""

    type: str = "ClusterIP"
    selector: dict[str, str] = {}
    ports: tuple[ServicePort, ...] = ()
    cluster_ips: tuple[str, ...] = msgspec.field(name="clusterIPs", default=())
    external_ips: tuple[str, ...] = msgspec.field(name="externalIPs", default=())
    ip_families: tuple[str, ...] = ("IPv4",)
    external_name: str = ""
    publish_not_ready_addresses: bool = False
    session_affinity: str = "None"
    internal_traffic_policy: str = "Cluster"
    traffic_distribution: str = ""
    health_check_node_port: int = 0
    load_balancer_class: str = ""


class _Ingress(Part, frozen=True, kw_only=True):
    ip: str = ""
    hostname: str = ""


class _LoadBalancer(Part, frozen=True, kw_only=True):
    ingress: tuple[_Ingress, ...] = ()


class _ServiceStatus(Part, frozen=True, kw_only=True):
    load_balancer: _LoadBalancer = _LoadBalancer()


class Service(Object, frozen=True, kw_only=True):
    """A Kubernetes Service."""

    spec: ServiceSpec = ServiceSpec()
    status: _ServiceStatus = _ServiceStatus()

    @property
    def is_headless(self) -> bool:
        """True if its DNS name resolves to the addresses of its pods."""
        return "None" in self.spec.cluster_ips

    @property
    def is_external_name(self) -> bool:
        """True if it is only a DNS alias."""
        return self.spec.type == "ExternalName"


class ConfigMap(Object, frozen=True, kw_only=True):
    """A ConfigMap."""

    data: dict[str, str] = {}
