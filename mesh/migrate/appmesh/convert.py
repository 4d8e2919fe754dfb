"""Conversion of one App Mesh mesh to Istio resources and config entries."""

from collections.abc import Sequence

from mesh.migrate.appmesh.access import NETWORKING, Callers, aws_entry, closed_node, peer_authentication, sidecar
from mesh.migrate.appmesh.destinations import add_destination, service_defaults
from mesh.migrate.appmesh.gateways import Gateway, parent_of, read_gateway
from mesh.migrate.appmesh.inventory import Inventory, Options, Reference, Resource
from mesh.migrate.appmesh.names import Service, is_kubernetes_host, manifest_name
from mesh.migrate.appmesh.nodes import IP_PREFERENCE, Node, read_node
from mesh.migrate.appmesh.routes import Route, RouteReader, Routing
from mesh.migrate.conversion import Conversion, Field, Json, Report, Unconvertible, resource


def convert(documents: Sequence[Field], options: Options) -> Conversion:
    """Convert the App Mesh resources among the documents.

    The result has no manifests if a resource is unreadable or a virtual node has an error, because the rest would leave
    that node without its restrictions.
    """
    report = Report()
    inventory = Inventory(documents, options, report)
    nodes = _nodes(inventory, options, report) if inventory.is_complete else None
    if nodes is not None and _Converter(inventory, nodes, options, report).run():
        return report.result()
    return Conversion((), report.result().losses)


def _nodes(inventory: Inventory, options: Options, report: Report) -> dict[Resource, Node] | None:
    nodes: dict[Resource, Node] = {}
    first_of: dict[Service, Node] = {}
    for one in inventory.of_kind("virtualNode"):
        with report.catching():
            node = read_node(one, inventory, options, report)
            first = first_of.setdefault(node.service, node)
            is_chosen = not options.services.keys().isdisjoint((node.name, node.host, first.name, first.host))
            is_one_service = all(is_kubernetes_host(each.host, each.namespace) for each in (first, node))
            if first.host != node.host and not (is_chosen or is_one_service):
                raise Unconvertible(one.origin, _name_conflict_message(node.host, first.host, node.service))
            if {each.reference.name for each in first.backends} != {each.reference.name for each in node.backends}:
                report.warn(
                    one.spec["backends"],
                    f"{first.name} is the same service with other backends, and intentions cannot tell the two apart; "
                    "only a transparent proxy limits each to its own",
                )
            if not report.unread(one.spec):
                nodes[one] = node
    return nodes if len(nodes) == len(inventory.of_kind("virtualNode")) else None


def _name_conflict_message(name: str, other: str, service: Service) -> str:
    return f"{name} and {other} would both be the service {service.catalog_name}; pass -service {name}=NAME"


class _Converter:
    def __init__(self, inventory: Inventory, nodes: dict[Resource, Node], options: Options, report: Report) -> None:
        self._inventory, self._options, self._report = inventory, options, report
        self._nodes = list(nodes.values())
        self._reader = RouteReader(inventory, nodes, options, report)
        self._routings: dict[Resource, Routing] = {}
        self._destinations: dict[Service, list[Node]] = {}
        self._unreachable: dict[Service, Field] = {}  # of nodes without listeners and virtual services without routes
        for node in self._nodes:
            if node.listeners:
                self._destinations.setdefault(node.service, []).append(node)
            else:
                self._unreachable.setdefault(node.service, node.resource.origin)
        self._callers = Callers(self._destinations, report)

    def run(self) -> bool:
        """Add all manifests. Return False if the restrictions of a node could not be converted."""
        self._add_services()
        self._add_gateways()
        try:
            self._add_workloads()
        except Unconvertible as error:
            self._report.error(error.field, str(error))
            return False
        for nodes in self._destinations.values():
            add_destination(nodes, self._callers.origination, self._report)
            self._callers.add_intentions(nodes[0].service, nodes[0].resource.origin)
        called = (one for one in self._routings.values() if self._callers.has_callers(one.service))
        for service, origin in (self._unreachable | {one.service: one.resource.origin for one in called}).items():
            if service not in self._destinations and not service.is_external:
                self._callers.add_intentions(service, origin)
        plaintext = (one for node in self._nodes if node.selector is not None for one in node.listeners)
        if first := next((one for one in plaintext if not one.is_strict), None):
            self._report.warn(
                first.field,
                "Mesh requires mTLS on this and every other listener; put a gateway in front of the services that "
                "callers outside the mesh use, such as a load balancer",
            )
        if first := next((one for node in self._nodes if node.selector is not None for one in node.listeners), None):
            self._report.note(
                first.field,
                "intentions apply to all ports of a service; register only the ports of this and the other listeners, "
                "or limit callers to them with an AuthorizationPolicy",
            )
        self._report_unused_flags()
        return True

    def _report_unused_flags(self) -> None:
        """Warn about each flag that names nothing in the input, because it may be misspelled."""
        inventory, options = self._inventory, self._options
        gateways, services = inventory.of_kind("virtualGateway"), inventory.of_kind("virtualService")
        hosts = {one.host for one in self._nodes}
        names = {*hosts, *(one.name for one in self._nodes), *(one.object_name or one.name for one in gateways)}
        names |= {one.name.lower() for one in services} | self._reader.assumed_names
        unused = [
            *(f"-service {one}" for one in options.services if one not in names),
            *(f"-external {one}" for one in options.external if one not in hosts),
            *(f"-parameter {one}" for one in options.parameters if one not in inventory.parameter_names),
        ]
        for first in (*inventory.of_kind("virtualNode"), *services, *gateways)[:1]:
            for flag in unused:
                self._report.warn(first.origin, f"{flag} matches nothing in the input; check its spelling")

    def _add_services(self) -> None:
        first_of: dict[Service, Routing] = {}
        for one in self._inventory.of_kind("virtualService"):
            with self._report.catching():
                routing = self._reader.routing(one)
                if self._report.unread(one.spec):
                    continue
                if not routing.routes:
                    self._unreachable.setdefault(routing.service, one.origin)
                    continue
                first = first_of.setdefault(routing.service, routing)
                if first.routes != routing.routes:
                    raise Unconvertible(
                        one.origin, _name_conflict_message(one.name, first.resource.name, routing.service)
                    )
                self._routings[one] = routing
                if first is routing:
                    self._add_routing(routing)
        self._reader.report_unused()

    def _add_routing(self, routing: Routing) -> None:
        service, origin = routing.service, routing.resource.origin
        spec: Json = {"hosts": [service.name]}
        for route in routing.routes:
            match = {**route.match, "port": route.port} if route.port else route.match
            spec.setdefault("tcp" if route.protocol == "tcp" else "http", []).append(
                route.rule(service.namespace, match)
            )
        if service not in self._destinations:
            protocols = [one.protocol for one in routing.routes]
            self._report.add(service_defaults(service, protocols, origin, self._report), origin, routing.resource.title)
            # In Kubernetes, a Service provides the address, and the catalog sync owns this entry.
            if not (routing.resource.version and is_kubernetes_host(routing.resource.name, service.namespace)):
                entry = {
                    "Kind": "service-traffic",
                    "Name": service.catalog_name,
                    "Meta": {"namespace": service.namespace},
                }
                self._report.add(entry, origin, "This entry gives a virtual IP to a service without instances")
        body = resource(NETWORKING, "VirtualService", manifest_name(service.name), service.namespace, spec)
        self._report.add(body, origin, routing.resource.title)

    def _resolve(self, reference: Reference) -> tuple[str, Sequence[Route]]:
        if reference.resource is None:
            return reference.name, [self._reader.default_route("http", self._reader.assumed(reference))]
        routing = self._routings.get(reference.resource)
        return reference.resource.name, routing.routes if routing else ()

    def _add_gateways(self) -> None:
        routes: dict[Resource, list[Resource]] = {one: [] for one in self._inventory.of_kind("virtualGateway")}
        for route in self._inventory.of_kind("gatewayRoute"):
            with self._report.catching():
                routes[parent_of(route, self._inventory, self._report)].append(route)
        taken = {one.service: one.host for one in self._nodes}
        for one, attached in routes.items():
            with self._report.catching():
                gateway = read_gateway(one, attached, self._inventory, self._resolve, self._options, self._report)
                if gateway.service in taken:  # they would share an identity, and so each other's intentions
                    name = one.object_name or one.name
                    raise Unconvertible(
                        one.origin, _name_conflict_message(name, taken[gateway.service], gateway.service)
                    )
                taken[gateway.service] = one.name
                if not sum(self._report.unread(part.spec) for part in (one, *attached)):
                    self._add_gateway(gateway)

    def _add_gateway(self, gateway: Gateway) -> None:
        given, service = gateway.resource, gateway.service
        name = manifest_name(given.object_name or given.name)
        spec = {"selector": {"app": service.name, "namespace": service.namespace}, "servers": gateway.servers}
        self._report.add(resource(NETWORKING, "Gateway", name, given.namespace, spec), given.origin, given.title)
        if gateway.rules:
            routes = {"hosts": ["*"], "gateways": [name], "http": gateway.rules}
            body = resource(NETWORKING, "VirtualService", f"{name}-gateway-routes", given.namespace, routes)
            comment = f"The routes of {given.title}, each combined with the routes of its virtual service"
            self._report.add(body, given.origin, comment)
        if gateway.has_access_log:
            self._report.add(_telemetry(name, service.namespace, {"app": service.name}), given.origin, given.title)
        self._callers.allow(service, (name, service.name), gateway.targets, gateway.tls, given.origin)

    def _drops_egress(self) -> bool:
        meshes = self._inventory.of_kind("mesh")
        if not meshes and self._nodes:
            self._report.note(self._nodes[0].resource.origin, "the input has no mesh, so its egress filter is DROP_ALL")
        filters = []
        for spec in (one.spec for one in meshes):
            filters.append(spec["egressFilter"]["type"].choice("ALLOW_ALL", "DROP_ALL", default="DROP_ALL"))
            if spec["serviceDiscovery"]["ipPreference"]:
                self._report.note(spec["serviceDiscovery"]["ipPreference"], IP_PREFERENCE)
            for discovery in filter(None, (spec["serviceDiscoveryType"], spec["cloudMapNamespaceName"])):
                self._report.note(discovery, "ignored: instances are found in Mesh's catalog")
            if spec["namespaceSelector"]:
                self._report.note(spec["namespaceSelector"], "add these namespaces to Mesh with the label `mesh/mode`")
            spec["meshOwner"].take()  # the AWS account that shares the mesh
            self._report.unread(spec)
        return set(filters) != {"ALLOW_ALL"}

    def _add_workloads(self) -> None:
        drops_egress = self._drops_egress()
        earlier: dict[str, list[tuple[Node, list[object]]]] = {}  # by namespace
        with_aws: set[str] = set()
        for node in self._nodes:
            origin, title = node.resource.origin, node.resource.title
            if node.selector is None:
                if node.backends or node.has_access_log:
                    self._report.note(origin, f"{title} has no proxy, so its backends and its log are ignored")
                continue
            scope, strict = sidecar(node, self._backends(node), drops_egress=drops_egress), peer_authentication(node)
            closed = closed_node(node, self._nodes, self._report)
            settings = [scope["spec"]["egress"], bool(strict)]
            others = earlier.setdefault(node.namespace, [])
            for other in (one for one, theirs in others if theirs != settings and _overlap(node, one)):
                raise Unconvertible(
                    origin,
                    f"{title} has the same workloads as {other.name}, but other backends or another TLS mode; tell "
                    f"them apart with -service {node.name}=NAME or with their podSelector",
                )
            if all(one.selector != node.selector for one, _theirs in others):
                others.append((node, settings))
                self._report.add(scope, origin, f"The backends of {title}, and the mesh's egress filter")
                if strict:
                    self._report.add(strict, origin, title)
                if closed:
                    self._report.add(closed, origin, f"{title} has no listener")
                if node.has_access_log:
                    self._report.add(_telemetry(manifest_name(node.name), node.namespace, node.selector), origin, title)
            if drops_egress and node.namespace not in with_aws:
                with_aws.add(node.namespace)
                comment = "DROP_ALL allowed AWS's APIs. This entry allows them to the whole namespace."
                self._report.add(aws_entry(node.namespace), origin, comment)
        for group in self._inventory.of_kind("backendGroup"):
            for member in group.spec["virtualservices"].items():
                self._inventory.object_reference("virtualService", member, group)
            self._report.unread(group.spec)

    def _backends(self, node: Node) -> list[Service]:
        """Allow a node to call its backends, and return their services."""
        services = []
        for reference, tls in node.backends:
            if reference.resource is None:
                services.append(self._reader.assumed(reference).service)
            elif routing := self._routings.get(reference.resource):
                services.append(routing.service)
                targets = (one for route in routing.routes for one in route.targets)
                names = (node.host, node.name.lower(), node.service.name)
                self._callers.allow(node.service, names, targets, tls, reference.field)
                self._callers.allow_name(node.service, names, routing.service, reference.field)
        return services


def _overlap(first: Node, second: Node) -> bool:
    """Return whether one node's selector includes all workloads of the other. Only one Sidecar applies to each."""
    ours, theirs = (first.selector or {}).items(), (second.selector or {}).items()
    return ours <= theirs or theirs <= ours


def _telemetry(name: str, namespace: str, labels: dict[str, str]) -> Json:
    spec = {"selector": {"matchLabels": labels} if labels else None, "accessLogging": [{"disabled": False}]}
    return resource("telemetry.istio.io/v1", "Telemetry", name, namespace, spec)
