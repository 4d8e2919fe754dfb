"""The decision of the intentions alone on a call to a service, for the APIs that know no request and no port.

A pod decides by its port, which several Services may list. The port is the service's default one, as in `mesh explain`.
"""

from collections.abc import Iterable, Mapping, Sequence

from mesh.authz import SourceRule, authorize
from mesh.authz.connections import Decision
from mesh.authz.peers import with_peers
from mesh.authz.rules import deciding_intentions
from mesh.authz.shared_port import port_rules
from mesh.model.addresses.ports import application_ports
from mesh.model.addresses.workload_ports import is_identity_only, workload_ports
from mesh.model.catalog import Proxy, Service, ServicePort
from mesh.model.intentions.intention import WILDCARD, Intention, namespace_destination, split_source, wildcard_for
from mesh.model.intentions.permission import matches_every_request
from mesh.model.kubernetes_services import is_unmeshed
from mesh.model.security.users import is_user_name
from mesh.model.security.workload_identity import NAMESPACE_KEY
from mesh.names import fold
from mesh.proxyconfig.access.port_access import port_intentions
from mesh.proxyconfig.port_owners import port_services

ByDestination = Mapping[str, Sequence[Intention]]  # by folded name


def by_destination(intentions: Iterable[Intention]) -> ByDestination:
    """Group intentions by their destinations."""
    found: dict[str, list[Intention]] = {}
    for intention in intentions:
        found.setdefault(fold(intention.destination), []).append(intention)
    return found


def other_destinations(service: str, instances: Iterable[Service]) -> set[str]:
    """Return the destinations besides a service and `*` whose intentions `ServiceAccess` needs."""
    found: set[str] = set()
    for instance in _deciding(instances):
        found.update(workload_ports(instance.proxy).destinations)
        found.update([namespace_destination(instance.meta[NAMESPACE_KEY])] if is_unmeshed(instance) else ())
    return found - {fold(service)}


class ServiceAccess:
    """The callers of one service. `instances` are its proxies, and its Kubernetes endpoints without one."""

    def __init__(
        self, service: str, instances: Iterable[Service], intentions: ByDestination, *, default_allow: bool
    ) -> None:
        self._service, self._intentions, self._default_allow = service, intentions, default_allow
        self._namespaces: set[str] = set()  # of the instances that are no pods in the mesh; "" outside Kubernetes
        self._ports: dict[tuple[tuple[str, ...], str, str], tuple[SourceRule, ...]] = {}
        for instance in _deciding(instances):
            own = workload_ports(instance.proxy)
            if instance.proxy is None or not own.destinations:
                self._namespaces.add(instance.meta[NAMESPACE_KEY] if is_unmeshed(instance) else "")
                continue
            port = _default_port(instance.proxy)
            if (key := (port_services(instance.proxy, port), own.namespace, own.account)) not in self._ports:
                inputs = port_intentions(instance.proxy, port, lambda name: intentions.get(name, ()))
                self._ports[key] = port_rules(inputs, default_allow=default_allow)

    def decide(self, source: str) -> Decision:
        """Return a denial if any instance denies a connection from the source."""
        namespaces = sorted(self._namespaces or (() if self._ports else ("",)))
        decisions = [self._by_one_service(source, self._service, namespace) for namespace in namespaces]
        decisions += (self._at_port(source, *key[:2], rules) for key, rules in self._ports.items())
        return min(decisions, key=lambda decision: decision.allowed)

    def allows_some_requests(self, source: str) -> bool:
        """Return whether an L7 intention decides for the source, and lets some of its HTTP requests pass."""
        intention = self.decide(source).intention
        if intention is None or not intention.permissions:
            return False
        if not intention.own_permissions:  # it only requires a JWT
            return intention.action == "allow"
        for permission in intention.own_permissions:
            if permission.get("Action") == "allow":
                return True
            if matches_every_request(permission):
                return False
        return self._default_allow and not is_user_name(source)

    def _by_one_service(self, source: str, service: str, namespace: str) -> Decision:
        names = fold(service), WILDCARD, namespace_destination(namespace)
        rules = (rule for name in names for rule in self._intentions.get(name, ()))
        return authorize(
            rules, source=source, destination=service, default_allow=self._default_allow, namespace=namespace
        )

    def _at_port(self, source: str, services: Sequence[str], namespace: str, rules: Sequence[SourceRule]) -> Decision:
        """Decide by a port's rules. The result has the intention of a Service that leads to the same outcome."""
        name, peer = source if is_user_name(source) else fold(source), split_source(source)[0]
        deciding = deciding_intentions(with_peers(rules, [peer] if peer else [], default_allow=self._default_allow))
        rule = deciding.get(name) or deciding.get(wildcard_for(name))
        is_allowed = rule.action == "allow" if rule else self._default_allow and not is_user_name(source)
        outcome = is_allowed, bool(rule and rule.permissions)
        for service in services:
            alone = self._by_one_service(source, service, namespace)
            if alone.intention and (alone.allowed, bool(alone.intention.permissions)) == outcome:
                return alone
        return Decision(allowed=is_allowed, reason="Decided by the intentions of the pod's port")


def _deciding(instances: Iterable[Service]) -> list[Service]:
    """Return a service's proxies, or else its endpoints without one, or else the pods of its account."""

    def rank(instance: Service) -> int:
        return 2 if is_identity_only(instance) else 1 if is_unmeshed(instance) else 0

    ranked = [(rank(instance), instance) for instance in instances]
    best = min((number for number, _instance in ranked), default=0)
    return [instance for number, instance in ranked if number == best]


def _default_port(proxy: Proxy) -> ServicePort:
    ports = application_ports(proxy, proxy.local_service_port)
    return next((port for port in ports if port.default), ports[0])
