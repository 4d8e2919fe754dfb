"""The paths: for each, a caller `web` and the ways in which its calls reach the service `api`.

`api` has the instances `api-1` and `api-2` of one version, and `api-3` and `api-4` of another. A caller that chooses an
address dials the first. The service `next` has the instance `next-1`.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path
from unittest import mock

import msgspec
from msgspec.structs import replace

from agent.common.definitions import service_definition
from agent.dataplane.downstream import transparent
from agent.host.sidecars.inputs import health_of
from agent.host.workloads.definition import with_link, workload_definition
from mesh.kubernetes.registration import instances_of
from mesh.kubernetes.workload import Enrollment
from mesh.model.addresses import discovered
from mesh.model.catalog import TransparentProxy
from mesh.model.command import ImportsApply, RemoteClusterSet
from mesh.model.host_workloads import PROJECT_KEY, WorkloadSpec
from mesh.model.query import ReadOptions
from mesh.model.remote.remotes import ImportChange, Origin, RemoteCluster
from mesh.workloads.lifecycle.registrations import Link
from tests.agent.paths import peers
from tests.agent.paths.hosts import Host, running_host
from tests.agent.paths.peers import Application, Result
from tests.support.gateways import ingresses, istio_gateways, sites
from tests.support.host.loopback import free_ports, loopback_address
from tests.support.resources.egress_manifests import service_entry
from tests.support.sidecars import kubernetes

INSTANCES = (
    ("api-1", "api", "v1"),
    ("api-2", "api", "v1"),
    ("api-3", "api", "v2"),
    ("api-4", "api", "v2"),
    ("next-1", "next", "v2"),
)
PORT = 8080
SITE = "shop.test"
METHOD = "/shop.Catalog/Get"

Manifest = Mapping[str, object]


def _key(manifest: Manifest) -> tuple[object, object]:
    return manifest.get("kind", manifest.get("Kind")), manifest.get("metadata", {}).get("name")


class Column(ABC):
    """A running path. `entrance` is the socket that the client connects to, and `dialed` its original destination."""

    title, path = "", "name"  # in the manual, and as `mesh explain` reports it
    description = ""
    namespace = "default"
    caller, api, next = "web", "api", "next"  # as intentions name them
    hosts = "api", "next"  # as resources name them
    authority = "api"

    def __init__(self, host: Host, protocol: str, folder: Path) -> None:
        self.host, self.hosts_in_use, self.folder = host, [host], folder
        self.protocol = protocol
        self.applications: dict[str, Application] = {}
        self.collector = host.listen("collector", loopback_address(), 4318)
        self.entrance, self.dialed = ("127.0.0.1", *free_ports(1)), None

    @abstractmethod
    async def start(self, stack: contextlib.AsyncExitStack) -> None:
        """Register the caller and the instances."""

    def original_destination(self, _sock: object) -> tuple[str, int] | None:
        return self.dialed

    def manifests(self) -> list[Manifest]:
        """Return what the path itself needs."""
        return []

    def explained(self) -> dict[str, object]:
        """Return the arguments of `mesh explain` for a call on this path."""
        return {"source": self.caller, "destination": self.api, "path": METHOD}

    async def apply(self, manifests: Iterable[Manifest]) -> list[str]:
        """Start again with only these rules, and return the notes of `mesh apply`."""
        by_name = {_key(manifest): manifest for manifest in (*self.manifests(), *manifests)}  # the last one counts
        notes = [await host.apply(by_name.values()) for host in self.hosts_in_use]
        for host in self.hosts_in_use:
            await host.restart_workers()
        for application in (*self.applications.values(), self.collector):
            application.is_broken, application.bodies = False, []
        return notes[0]

    async def call(self, path: str = METHOD, **headers: str) -> Result:
        fields = {name.replace("_", "-"): value for name, value in headers.items()}
        return await peers.call(self.protocol, self.entrance, self.authority, path, fields)

    async def explain(self, **query: object) -> dict:
        return await self.host.request("POST", "/v1/resources/explanation", **self.explained() | query)

    def _listen(self, name: str, address: str = "", port: int = PORT) -> Application:
        self.applications[name] = self.host.listen(name, address or loopback_address(), port)
        return self.applications[name]

    async def _register_instances(self, host: Host) -> None:
        for name, service, version in INSTANCES:
            address = self._listen(name).address
            sidecar = {"Port": 21000, "Proxy": {"LocalServiceAddress": address}}
            body = {"Name": service, "ID": name, "Address": address, "Port": PORT}
            body |= {"Meta": {"version": version}, "Connect": {"SidecarService": sidecar}}
            await host.register(service_definition(body))

    async def _register_caller(self, **proxy: object) -> None:
        body = {"Name": "web", "Connect": {"SidecarService": {"Port": 21099, "Proxy": proxy}}}
        await self.host.register(service_definition(body))

    async def _enroll(self, name: str, spec: WorkloadSpec, link: Link | None = None) -> None:
        outbound_port = self.entrance[1] if spec.service == "web" else free_ports(1)[0]
        definition = workload_definition(name, spec, outbound_port, 21000 + len(self.host.registered))
        await self.host.register(with_link(definition, link or Link()))


class UpstreamPort(Column):
    title = "Upstream port"
    description = "A local port that the caller's registration declares as an upstream."

    async def start(self, stack):
        await self._register_instances(self.host)
        await self._register_caller(Upstreams=[{"DestinationName": "api", "LocalBindPort": self.entrance[1]}])


class Name(Column):
    title = "Name"
    description = "The service's name or virtual IP, from a container, a unit, a pod or another transparent proxy."

    async def start(self, stack):
        await self._register_instances(self.host)
        await self._enroll("web", WorkloadSpec(service="web", kind="unit"))
        await self.host.settle()
        self.dialed = self.host.manager.host_names("web-sidecar-proxy")["api"], PORT


class ShortName(Column):
    title, path = "Short name", "short-name"
    description = "A Compose service's short name, which resolves to a container's own address, at a declared port."

    def _ports(self) -> dict[str, object]:
        return {"ports": (PORT,)}

    async def start(self, stack):
        def container(service: str, name: str, address: str, **fields: object) -> WorkloadSpec:
            network = {"network_namespace": name, "interfaces": (f"{address}/8",), "admits_neighbours": True}
            return WorkloadSpec(
                service=service, kind="container", address=address, can_rewrite=False, **network, **fields
            )

        for name, service, version in INSTANCES:
            application = self._listen(name)
            meta = {"version": version, PROJECT_KEY: "shop"}
            spec = container(service, name, application.address, meta=meta, **self._ports())
            await self._enroll(name, replace(spec, name=f"shop-{name}"))
        await self._enroll("web", container("web", "web", loopback_address()))
        self.dialed = self.applications["api-1"].address, PORT


class UndeclaredPort(ShortName):
    title, path = "Undeclared port", "undeclared-port"
    description = "The same, at the only listening port of a container that declares none."

    def _ports(self):
        return {"other_ports": str(PORT), "listening_ports": (PORT,)}

    def explained(self):
        return super().explained() | {"port": PORT}


class DiscoveredAddress(Column):
    title, path = "Discovered address", "discovered-address"
    description = "An instance's host address and port, as the catalog or DNS returns them."

    async def start(self, stack):
        address = self.host.node.address  # it stands for one that other hosts can reach
        stack.enter_context(mock.patch.object(discovered, "_canonical", lambda ip, is_loopback: ip * (not is_loopback)))
        for port, (name, service, version) in enumerate(INSTANCES, PORT):
            spec = WorkloadSpec(service=service, kind="unit", address=address, ports=(port,), meta={"version": version})
            await self._enroll(self._listen(name, address, port).name, spec, Link(claim=str(port)))
        await self._enroll("web", WorkloadSpec(service="web", kind="unit"))
        self.dialed = address, PORT


class PodAddress(Column):
    title, path = "Pod's address", "instance-address"
    description = "A pod's own IP address, as a headless Service returns it, or an instance with `DialedDirectly`."
    namespace = "shop"
    caller, api, next = "web_shop", "api_shop", "next_shop"
    cluster_ips = ("None",)

    async def start(self, stack):
        port = {"name": "main", "port": PORT}
        services = [
            kubernetes.service(name, port, selector={"app": name}, clusterIPs=self.cluster_ips)
            for name in ("api", "next")
        ]
        addresses = {"web": loopback_address()}
        pods = [kubernetes.replica("web", {"app": "web"}, owner="web")]
        for name, service, version in INSTANCES:
            application = self._listen(name)
            addresses[name] = application.address
            pods.append(kubernetes.replica(name, {"app": service, "version": version}, owner=service))
        cluster = kubernetes.Cluster(*services, *pods)
        for name, address in addresses.items():
            for instance in instances_of(Enrollment(cluster.placement(name).workload), address, is_remote=True):
                definition = service_definition(msgspec.json.decode(msgspec.json.encode(instance.body)))
                sidecar, outbound_port = definition.sidecar, self.entrance[1] if name == "web" else free_ports(1)[0]
                own_port = TransparentProxy(outbound_port, dialed_directly=True)  # all pods share 127.0.0.1 here
                service = replace(sidecar.service, proxy=replace(sidecar.service.proxy, transparent_proxy=own_port))
                await self.host.register(replace(definition, sidecar=replace(sidecar, service=service)))
        self.dialed = addresses["api-1"], PORT


class Gateway(Column):
    title, path = "Gateway", "gateway"
    description = "A gateway, whose own route leads to the service."
    caller, authority = "edge", SITE

    async def start(self, stack):
        await self._register_instances(self.host)
        self.entrance = loopback_address(), 10080
        body = {"Name": "edge", "Kind": "api-gateway", "Address": self.entrance[0], "Meta": istio_gateways.SELECTOR}
        await self.host.register(service_definition(body | {"Proxy": {"Config": {"port_map": {"80": 10080}}}}))

    def manifests(self):
        return [istio_gateways.gateway(), self.own_routes(istio_gateways.to("api"))]

    def own_routes(self, *rules: Manifest) -> Manifest:
        return istio_gateways.routes("site", [SITE], *rules)

    def explained(self):
        return {"url": f"http://{SITE}{METHOD}"}


class Ingress(Gateway):
    title = "Ingress"
    description = "A gateway, whose Ingress leads to the service."

    def manifests(self):
        return [ingresses.ingress_class(parameters={"kind": "Service", "name": "edge"}), self.ingress("api")]

    def ingress(self, service: str, **annotations: str) -> Manifest:
        protocol = "GRPC" if self.protocol == peers.GRPC else "HTTP"
        return ingresses.ingress(service, host=SITE, backend_protocol=protocol, **annotations)


class Site(Column):
    title, path = "Site", "gateway"
    description = "A site of `mesh expose` or of the label `mesh.expose`."
    caller, authority = "edge", SITE

    async def start(self, stack):
        await self._register_instances(self.host)
        self.entrance = loopback_address(), 10080
        body = {"Name": "edge", "Kind": "api-gateway", "Address": self.entrance[0]}
        await self.host.register(
            service_definition(body | {"Proxy": {"Config": {"port_map": {"443": 10080, "80": 10081}}}})
        )

    def manifests(self):
        return sites.site(host=SITE, port=PORT)

    def explained(self):
        return {"url": f"http://{SITE}:443{METHOD}"}


class ExternalHost(Column):
    title, path = "External host", "external-host"
    description = "A host of a ServiceEntry, which has no sidecar."
    api, next = hosts = "api.example.test", "next.example.test"
    authority = api

    async def start(self, stack):
        for name, _service, _version in INSTANCES:
            self._listen(name)
        await self._register_caller(Mode="transparent", TransparentProxy={"OutboundListenerPort": self.entrance[1]})
        self.dialed = loopback_address(), PORT

    def manifests(self):
        def endpoints(wanted: str) -> list[Manifest]:
            return [
                {"address": self.applications[name].address, "labels": {"app": app, "version": version}}
                for name, app, version in INSTANCES
                if app == wanted
            ]

        protocol = "GRPC" if self.protocol == peers.GRPC else "HTTP"
        return [
            service_entry(
                self.api, protocol, PORT, resolution="STATIC", endpoints=endpoints("api"), addresses=[self.dialed[0]]
            ),
            service_entry(self.next, protocol, PORT, resolution="STATIC", endpoints=endpoints("next")),
        ]


class OtherDatacenter(Column):
    title = "Other datacenter"
    description = "An upstream in another datacenter of the federation, which has the same rules."

    async def start(self, stack):
        near, far = self.host, await stack.enter_async_context(running_host("dc2"))
        self.hosts_in_use.append(far)
        near.backend.in_datacenter = {"dc1": near.backend, "dc2": far.backend}.__getitem__
        await self._register_instances(far)
        for own, other in ((near, far), (far, near)):
            roots = other.leaves.roots
            pems = tuple(root.root_cert_pem for root in roots.roots)
            cluster = RemoteCluster(Origin(other.datacenter), other.datacenter, roots.trust_domain, pems)
            await own.backend.apply(RemoteClusterSet(cluster))
        for service in ("api", "next"):
            rows = (await far.backend.read(health_of(service), ReadOptions())).value
            await near.backend.apply(ImportsApply(Origin("dc2"), (ImportChange(service, "", rows),)))
        upstream = {"DestinationName": "api", "Datacenter": "dc2", "LocalBindPort": self.entrance[1]}
        await self._register_caller(Upstreams=[upstream])

    def explained(self):
        return super().explained() | {"destination": "api@dc2"}


COLUMNS = (
    UpstreamPort,
    Name,
    ShortName,
    UndeclaredPort,
    DiscoveredAddress,
    PodAddress,
    Site,
    Gateway,
    Ingress,
    ExternalHost,
    OtherDatacenter,
)


@contextlib.asynccontextmanager
async def running(kind: type[Column], protocol: str, folder: Path) -> AsyncIterator[Column]:
    async with running_host() as host, contextlib.AsyncExitStack() as stack:
        column = kind(host, protocol, folder)
        stack.enter_context(mock.patch.object(transparent, "original_destination", column.original_destination))
        await column.start(stack)
        yield column
