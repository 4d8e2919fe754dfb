"""Virtual services with their routers and routes, as the ordered rules of an Istio VirtualService."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from mesh.migrate.appmesh.inventory import Inventory, Options, Reference, Resource
from mesh.migrate.appmesh.matches import one_of, port_in, precedence, request_match
from mesh.migrate.appmesh.names import Service, is_kubernetes_host, manifest_name, service_named
from mesh.migrate.appmesh.nodes import Node
from mesh.migrate.appmesh.policies import (
    DEFAULT_RETRIES,
    PROTOCOLS,
    REQUEST_TIMEOUT_MS,
    duration_text,
    request_timeout_ms,
    retries,
)
from mesh.migrate.conversion import Field, Json, Report, Unconvertible

EVERY_PATH: Final = {"prefix": "/"}


class Target(NamedTuple):
    """A weighted destination. `node` is None if the input does not have it."""

    service: Service
    node: Node | None
    port: int = 0
    weight: int = 1


class Route(NamedTuple):
    """A route. `port` is the router's port that it is limited to, and `settings` has its timeout and retries."""

    name: str
    protocol: str
    port: int
    match: Json
    targets: tuple[Target, ...]
    settings: Json
    priority: int | None = None

    def rule(self, namespace: str, match: Json) -> Json:
        """Return the rule with this match, for a VirtualService in `namespace`."""
        destinations = [
            {
                "destination": {
                    "host": one.service.host(namespace),
                    "subset": subset_name(one.node) if one.node and one.node.subset else None,
                    "port": {"number": one.port} if one.port else None,
                },
                "weight": one.weight if len(self.targets) > 1 else None,
            }
            for one in self.targets
        ]
        name = None if self.protocol == "tcp" else self.name
        return {"name": name, "match": [match] if match else None, "route": destinations, **self.settings}


@dataclass(frozen=True)
class Routing:
    """A virtual service with its routes in the order of their precedence."""

    resource: Resource
    service: Service
    routes: tuple[Route, ...]


def subset_name(node: Node) -> str:
    """Return the name of a node's subset."""
    return manifest_name(node.name).replace(".", "-")


class RouteReader:
    """A reader of virtual services. It reads each router once."""

    def __init__(self, inventory: Inventory, nodes: Mapping[Resource, Node], options: Options, report: Report) -> None:
        self._inventory, self._nodes, self._options, self._report = inventory, nodes, options, report
        self._external = {one.host: one.service for one in nodes.values() if one.service.is_external}
        self.assumed_names: set[str] = set()
        self._routers: dict[Resource, tuple[Route, ...] | None] = {}
        self._routes: dict[str, list[Resource]] = {}
        for route in inventory.of_kind("route"):
            self._routes.setdefault(route.parent, []).append(route)

    def routing(self, resource: Resource) -> Routing:
        """Read a virtual service. Raises Unconvertible."""
        spec, host = resource.spec, resource.name.lower()
        service = self._external.get(host) or service_named(host, resource.namespace, resource.origin, self._options)
        if not service.is_external and not is_kubernetes_host(host, resource.namespace):
            self._report.warn(
                resource.origin,
                f"{host} becomes the service {service.catalog_name}; callers need an upstream or a DNS name for it",
            )
        routes: Sequence[Route] = ()
        if resource.version == "v1beta1":
            spec["virtualRouter"]["name"].take()
            routes = self._ordered_routes(spec["virtualRouter"], spec, resource)
        elif any(spec["provider"].members().values()):
            kind, provider = one_of(spec["provider"], "virtualNode", "virtualRouter")
            reference = self._inventory.reference(kind, provider, resource)
            routes = self._router_routes(reference) if kind == "virtualRouter" else self._node_routes(reference)
        if not routes:
            self._report.warn(resource.origin, f"{resource.title} has no routes, so no caller is allowed through it")
        return Routing(resource, service, tuple(routes))

    def assumed(self, reference: Reference) -> Target:
        """Return the service that a virtual node or a virtual service outside the input is assumed to be."""
        self.assumed_names.add(reference.name.lower())
        service = service_named(reference.name.lower(), reference.namespace, reference.field, self._options)
        self._report.warn(
            reference.field,
            f"{reference.name} is not in the input, so it is assumed to be the service {service.catalog_name}, and "
            "no intention allows this call; convert all files of the mesh together",
        )
        return Target(service, None)

    def default_route(self, protocol: str, target: Target) -> Route:
        """Return the route that App Mesh creates for a virtual node that provides a service."""
        if protocol == "tcp":
            return Route("", protocol, target.port, {}, (target,), {})
        settings = {"timeout": duration_text(REQUEST_TIMEOUT_MS), "retries": self._default_retries()}
        return Route("default", protocol, target.port, {"uri": EVERY_PATH}, (target,), settings)

    def report_unused(self) -> None:
        """Report the routers and routes that no virtual service leads to."""
        routers = self._inventory.of_kind("virtualRouter")
        for router in (one for one in routers if one not in self._routers):
            self._report.warn(router.origin, f"{router.title} is left out: no virtual service in the input uses it")
        for name in self._routes.keys() - {one.name for one in routers}:
            for route in self._routes[name]:
                self._report.error(route.origin, f"the virtual router {name} is not in the input; add its file")

    def _default_retries(self) -> Json | None:
        return DEFAULT_RETRIES if self._options.default_retries else None

    def _target(self, reference: Reference) -> Target:
        if reference.resource is None:
            return self.assumed(reference)
        node = self._nodes[reference.resource]
        return Target(node.service, node)

    def _node_routes(self, reference: Reference) -> list[Route]:
        if reference.resource is None:
            raise Unconvertible(reference.field, f"the virtual node {reference.name} is not in the input; add its file")
        node = self._nodes[reference.resource]
        has_several = len(node.listeners) > 1
        targets = ((one.protocol, Target(node.service, node, one.port if has_several else 0)) for one in node.listeners)
        return [self.default_route(*one) for one in targets]

    def _router_routes(self, reference: Reference) -> tuple[Route, ...]:
        router = reference.resource
        if router is None:
            raise Unconvertible(
                reference.field, f"the virtual router {reference.name} is not in the input; add its file"
            )
        if router not in self._routers:
            self._routers[router] = None
            with self._report.catching():
                routes = self._ordered_routes(router.spec, router.spec, router)
                specs = (router.spec, *(one.spec for one in self._routes.get(router.name, ())))
                if not sum(map(self._report.unread, specs)):
                    self._routers[router] = routes
        if (found := self._routers[router]) is None:
            # Without one of its routes, a router would send those requests to another route's targets.
            raise Unconvertible(reference.field, f"{router.title} has errors, so this service is not converted")
        return found

    def _ordered_routes(self, router: Field, holder: Field, owner: Resource) -> tuple[Route, ...]:
        ports = set()
        for listener in router["listeners"].items():
            ports.add(port_in(listener["portMapping"]["port"].required()))
            listener["portMapping"]["protocol"].choice(*PROTOCOLS)
        if len(ports) == 1:
            self._report.note(router["listeners"], "the routes apply to every port on which callers reach the service")
        elif ports:
            self._report.note(router["listeners"], "the service needs these ports, and its callers must name one")
        given = [(one["name"].required().text(), one) for one in holder["routes"].items()]
        if owner.kind == "virtualRouter":
            given += ((one.name, one.spec) for one in self._routes.get(owner.name, ()))
        routes = [self._route(name, spec, owner) for name, spec in given]
        if len(ports) == 1:
            routes = [one._replace(port=0) for one in routes if one.port in (0, *ports)]
        return tuple(sorted(routes, key=lambda one: precedence(one.priority, {"uri": EVERY_PATH, **one.match})))

    def _route(self, name: str, spec: Field, owner: Resource) -> Route:
        suffix = "" if owner.version == "v1beta1" else "Route"
        key, body = one_of(spec, *(f"{protocol}{suffix}" for protocol in PROTOCOLS))
        protocol, port = key.removesuffix("Route"), port_in(body["match"]["port"])
        priority = spec["priority"].integer(most=1000) if spec["priority"] else None
        targets = self._weighted_targets(body["action"]["weightedTargets"], owner)
        if protocol == "tcp":
            if idle := body["timeout"]["idle"]:
                self._report.warn(idle, "a TCP route has no idle timeout of its own; the node's applies, if it has one")
            return Route(name, protocol, port, {}, targets, {}, priority)
        timeout_ms = request_timeout_ms(body["timeout"], self._report)
        settings = {
            "timeout": duration_text(timeout_ms) if timeout_ms else None,
            "retries": retries(body["retryPolicy"]) if body["retryPolicy"] else self._default_retries(),
        }
        match = request_match(body["match"], is_grpc=protocol == "grpc")
        return Route(name, protocol, port, match, targets, settings, priority)

    def _weighted_targets(self, given: Field, owner: Resource) -> tuple[Target, ...]:
        targets = []
        for one in given.items():
            target = self._target(self._inventory.reference("virtualNode", one, owner))
            port, listeners = port_in(one["port"]), target.node.listeners if target.node else ()
            if listeners and port not in (*(listener.port for listener in listeners), *([0] * (len(listeners) == 1))):
                raise Unconvertible(one["port"], "the port must be that of one of the virtual node's listeners")
            if weight := one["weight"].required().integer():
                targets.append(target._replace(port=port, weight=weight))
        if not targets:
            raise Unconvertible(given, "no target has a weight")
        whole = [(one.service, one.port) for one in targets if not (one.node and one.node.subset)]
        if len(set(whole)) < len(whole):
            self._report.warn(given, "some targets are the same service; tell them apart with -service NODE=NAME")
        return tuple(targets)
