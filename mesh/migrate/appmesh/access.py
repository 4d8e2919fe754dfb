"""Access between nodes: backends as intentions and egress scopes, and listener TLS as PeerAuthentications."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from mesh.migrate.appmesh.names import Service, manifest_name
from mesh.migrate.appmesh.nodes import Node
from mesh.migrate.appmesh.routes import Target
from mesh.migrate.conversion import Field, Json, Report, Unconvertible, resource

NETWORKING: Final = "networking.istio.io/v1"
_AWS_HOSTS: Final = "*.amazonaws.com"


class Callers:
    """The services that may call each node's service, and the TLS that they originate to external hosts."""

    def __init__(self, destinations: Mapping[Service, Sequence[Node]], report: Report) -> None:
        self._destinations, self._report = destinations, report
        self._sources: dict[Service, set[str]] = {}
        self.origination: dict[Node, dict[int, Json | None]] = {}

    def allow(self, caller: Service, names: Sequence[str], targets: Iterable[Target], tls: Field, at: Field) -> None:
        """Allow a caller to reach these targets. `names` are those that its certificate probably had."""
        for target in targets:
            if target.node is not None and not target.node.listeners:
                self._report.warn(at, f"a route leads to {target.node.name}, which has no listener, so its calls fail")
            elif target.node is not None and self._admits(target.service, caller, names, at):
                with self._report.catching():
                    self._originate(target.node, tls)
                    self._sources.setdefault(target.service, set()).add(caller.catalog_name)

    def has_callers(self, service: Service) -> bool:
        """Return whether any caller is allowed."""
        return service in self._sources

    def allow_name(self, caller: Service, names: Sequence[str], service: Service, at: Field) -> None:
        """Allow a caller to dial a virtual service, whose own nodes may not be among its routes' targets.

        A transparent proxy serves only the addresses of the services that intentions allow it to call.
        """
        if not service.is_external and self._admits(service, caller, names, at):
            self._sources.setdefault(service, set()).add(caller.catalog_name)

    def add_intentions(self, service: Service, origin: Field) -> None:
        """Add the intentions of a service, which deny all other callers."""
        name, sources = service.catalog_name, sorted(self._sources.get(service, ()))
        if not sources and service in self._destinations:
            self._report.warn(origin, f"nothing in the input has {name} as a backend, so intentions deny all callers")
        rules = [*({"Name": one, "Action": "allow"} for one in sources), {"Name": "*", "Action": "deny"}]
        body = {"Kind": "service-intentions", "Name": name, "Sources": rules}
        self._report.add(body, origin, "The nodes and gateways whose backends lead to this service")

    def _admits(self, service: Service, caller: Service, names: Sequence[str], at: Field) -> bool:
        """Return whether all nodes of a service admit the caller. An intention cannot be limited to one of them."""
        return all(self._node_admits(one, caller, names, at) for one in self._destinations.get(service, ()))

    def _node_admits(self, node: Node, caller: Service, names: Sequence[str], at: Field) -> bool:
        """Return whether each list of subject alternative names has the caller, as a DNS name or a URI's last part."""
        lists = (one.client_names for one in node.listeners if one.client_names)
        if all(any(name.rpartition("/")[2].lower() in names for name in allowed) for allowed in lists):
            return True
        self._report.warn(
            at,
            f"no subject alternative name that {node.name} accepts matches {caller.catalog_name}, so the call is "
            "denied; add an intention if it should be allowed",
        )
        return False

    def _originate(self, node: Node, tls: Field) -> None:
        """Record the TLS for a node without a proxy, which would otherwise be called in plaintext."""
        if node.selector is not None:
            return
        ports = [one.integer() for one in tls["ports"].items()]
        for port in (one.port for one in node.listeners):
            is_enforced = tls and (not tls["enforce"] or tls["enforce"].flag()) and port in (ports or [port])
            wanted = _client_tls(tls, node) if is_enforced else None
            if self.origination.setdefault(node, {}).setdefault(port, wanted) != wanted:
                raise Unconvertible(tls, f"the callers of {node.host} have different TLS policies; make them equal")


def _client_tls(tls: Field, node: Node) -> Json:
    trust = tls["validation"]["trust"]["file"]["certificateChain"]
    if tls["certificate"] or not trust or not node.service.is_external:
        raise Unconvertible(
            tls,
            f"{node.host} has no proxy, and only TLS to an external host with a CA file and without a client "
            "certificate is converted; remove the policy, and write a DestinationRule for TLS origination",
        )
    names = [one.text() for one in tls["validation"]["subjectAlternativeNames"]["match"]["exact"].items()]
    return {"mode": "SIMPLE", "sni": node.host, "caCertificates": trust.text(), "subjectAltNames": names or None}


def sidecar(node: Node, backends: Iterable[Service], *, drops_egress: bool) -> Json:
    """Return the Sidecar that limits a node's transparent proxy to its backends."""
    hosts = sorted({f"*/{one.name}" if one.is_external else f"{one.namespace}/{one.host('')}" for one in backends})
    spec = {
        "workloadSelector": {"labels": node.selector} if node.selector else None,
        "egress": [{"hosts": [*hosts, f"./{_AWS_HOSTS}"] if drops_egress else hosts or ["~/*"]}],
        "outboundTrafficPolicy": {"mode": "REGISTRY_ONLY" if drops_egress else "ALLOW_ANY"},
    }
    return resource(NETWORKING, "Sidecar", manifest_name(node.name), node.namespace, spec)


def aws_entry(namespace: str) -> Json:
    """Return the ServiceEntry for AWS's APIs, which App Mesh allows under DROP_ALL too."""
    ports = [{"number": 443, "name": "tls", "protocol": "TLS"}]
    spec = {"hosts": [_AWS_HOSTS], "exportTo": ["."], "resolution": "DYNAMIC_DNS", "ports": ports}
    return resource(NETWORKING, "ServiceEntry", "aws-apis", namespace, spec)


def closed_node(node: Node, others: Iterable[Node], report: Report) -> Json | None:
    """Return the policy that denies all calls to a node without listeners. Raises Unconvertible.

    Intentions are not enough: such a node needs no service discovery, so the name of its service is a guess.
    """
    if node.listeners or node.selector is None:
        return None
    for other in (one for one in others if one.listeners and one.namespace == node.namespace):
        if other.selector is not None and node.selector.items() <= other.selector.items():
            raise Unconvertible(
                node.resource.origin,
                f"{node.name} has no listener, but its labels also select the workloads of {other.name}; tell them "
                f"apart with -service {node.name}=NAME or with their podSelector",
            )
    report.warn(
        node.resource.origin,
        f"{node.name} has no listener, so all calls to it are denied; add one if a load balancer calls it directly",
    )
    selector = {"matchLabels": node.selector} if node.selector else None
    spec: Json = {"selector": selector, "action": "DENY", "rules": [{}]}
    return resource("security.istio.io/v1", "AuthorizationPolicy", manifest_name(node.name), node.namespace, spec)


def peer_authentication(node: Node) -> Json | None:
    """Return the resource that keeps a node with strict TLS strict, even if the mesh is made permissive."""
    if not any(one.is_strict for one in node.listeners):
        return None
    spec = {"selector": {"matchLabels": node.selector} if node.selector else None, "mtls": {"mode": "STRICT"}}
    return resource("security.istio.io/v1", "PeerAuthentication", manifest_name(node.name), node.namespace, spec)
