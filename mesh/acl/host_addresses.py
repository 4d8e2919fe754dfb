"""The limits on the addresses that a host may claim with its own token, its services' tokens or its agent.

Transparent callers send the connections to a claimed address to the claiming service. `service:write` allows any claim,
so a host could otherwise take the calls for another host, or for an address outside the mesh.

With an operator's `DialedDirectly`, the address of a host's node is a claim too. Only the leader then sets it, from
gossip. A host can still advertise an address outside the catalog, but its callers dial that same address.
The same holds for a node with discovered addresses (`mesh.model.addresses.discovered`), and for a move to any node's
address.
"""

from collections.abc import Iterable

from mesh.acl.agents import is_agent_of, may_be_server
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.host_tokens import is_pod
from mesh.acl.owners import owned, owner_row
from mesh.errors import PermissionDenied
from mesh.model.addresses.discovered import DISCOVERED_KEY
from mesh.model.addresses.guarded_ports import GUARDED_PORTS_KEY
from mesh.model.addresses.networks import canonical_address
from mesh.model.addresses.node_ports import NODE_PORT_KEY
from mesh.model.addresses.workload_ports import workload_ports
from mesh.model.catalog import DECLARED_TAGS, Node, Service
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.linked_services import destination_of
from mesh.model.security.acl import AclToken
from mesh.names import fold
from mesh.rules.traffic.entries.defaults import ProxyDefaults, ServiceDefaults
from mesh.state.store import Store


def require_host_instance(
    store: Store, authorizer: AclAuthorizer, node: str, new: Service, old: Service | None
) -> None:
    """Raise PermissionDenied if a host registers an instance on another node, or adds a claim to an address."""
    if host := _host_of(store, authorizer):
        _require_operator(
            authorizer, host, added_claim(store, node, new, old) if host == fold(node) else f"the node {node}"
        )


def require_host_node(store: Store, authorizer: AclAuthorizer, node: Node) -> None:
    """Raise PermissionDenied if a host or its agent sets the address of a node that callers dial directly."""
    is_host = (is_agent_of(authorizer, node.node) and not may_be_server(authorizer)) or _host_of(store, authorizer)
    if is_host and _moves_dialed_host(store, node) and not authorizer.allows("mesh", "write"):
        raise PermissionDenied(
            f"Permission denied: callers dial {node.node} directly, so only the leader sets its address, from gossip. "
            f"If {node.address[:64]} is its advertise_addr and this error stays, see the leader's log"
        )


def contests_address(store: Store, node: Node) -> bool:
    """Return whether a host that callers dial directly would get the address of another node or of an instance."""
    return _moves_dialed_host(store, node) and canonical_address(node.address) in store.catalog.holders_by_address()


def _moves_dialed_host(store: Store, node: Node) -> bool:
    old = store.catalog.nodes.get(fold(node.node))
    if not store.agent_tls.host_tokens or is_pod(node.node) or (old is not None and old.address == node.address):
        return False
    if has_discovered_port(store, node.node) or _takes_node_address(store, node):
        return True
    return _is_direct_by_default(store, owned(owner_row(store.acl, node.node))) or _has_dialed_sidecar(store, node.node)


def has_discovered_port(store: Store, node: str) -> bool:
    keys = store.catalog.service_keys_on(fold(node))
    metas = (store.catalog.services[fold(node), key].meta for key in keys)
    return any(DISCOVERED_KEY in meta or meta.get(GUARDED_PORTS_KEY) for meta in metas)


def _takes_node_address(store: Store, node: Node) -> bool:
    """Return whether another node has the address. That node can claim a discovered port at any time."""
    address = canonical_address(node.address)
    return any(other.address == address for other in store.catalog.nodes.values())


def _has_dialed_sidecar(store: Store, node: str) -> bool:
    """Return whether callers dial a service at the node's address, whichever token registered its sidecar."""
    instances = (store.catalog.services[fold(node), key] for key in store.catalog.service_keys_on(fold(node)))
    proxies = [one.proxy for one in instances if one.proxy is not None and not one.address]
    if any(one.transparent_proxy.dialed_directly or workload_ports(one).names for one in proxies):
        return True
    return _is_direct_by_default(store, (one.destination_service_name for one in proxies))


def require_host_entry(store: Store, authorizer: AclAuthorizer, entry: ConfigEntry | None) -> None:
    """Raise PermissionDenied if a host adds a claim to an address in a service-defaults entry."""
    if entry is None or entry.kind != "service-defaults" or not (host := _host_of(store, authorizer)):
        return
    old = store.config.get(entry.kind, entry.name)
    if destination_of(entry) not in (None, destination_of(old)):
        _require_operator(authorizer, host, "a Destination")
    if _dials_directly(entry) and not _dials_directly(old):
        _require_operator(authorizer, host, "DialedDirectly")


def changes_claims(store: Store, node: str, new: Service, old: Service) -> bool:
    """Return whether a registration adds a claim, or changes the address at which callers dial its service."""
    if added_claim(store, node, new, old):
        return True
    if new.proxy is None:
        return False
    name = new.proxy.destination_service_name
    is_same = old.proxy is not None and (old.address, old.proxy.destination_service_name) == (new.address, name)
    return not is_same and _dials_directly(store.config.get("service-defaults", name))


def added_claim(store: Store, node: str, new: Service, old: Service | None) -> str:
    """Describe a claim that a registration adds, or return "" if it adds none."""
    return min(_claims(store, node, new) - (set() if old is None else _claims(store, node, old)), default="")


def _claims(store: Store, node: str, instance: Service) -> set[str]:
    tagged = (instance.tagged_addresses.get(tag) for tag in DECLARED_TAGS)
    claims = {f"the virtual address {one.address[:64]}" for one in tagged if one is not None}
    if (proxy := instance.proxy) is None:
        return claims
    address, ports = canonical_address(instance.address), workload_ports(proxy)
    at = f"at {address or 'the address of its node'}"
    if instance.address and is_from_kubernetes(instance):  # the users' gateway relays to a pod's address
        claims.add(f"the address {instance.address[:64]} as that of a pod")
    if proxy.transparent_proxy.dialed_directly:
        claims.add(f"DialedDirectly {at}")
    claims.update(f"the workload port {name.lstrip('_')} {at}" for name in ports.names)
    row = store.catalog.nodes.get(fold(node))
    is_other = address and (row is None or address != canonical_address(row.address))
    if is_other and _is_direct_by_default(store, (proxy.destination_service_name,)):
        claims.add(f"the address {address}, which callers dial directly")
    if NODE_PORT_KEY in instance.meta:  # it leads the calls for one address to another
        claims.add(f"the metadata {NODE_PORT_KEY} {at}")
    return claims


def _is_direct_by_default(store: Store, services: Iterable[str]) -> bool:
    general = ProxyDefaults.of(store.config.get("proxy-defaults", "global"))
    own = (store.config.get("service-defaults", name) for name in services)
    return general.transparent_proxy.dialed_directly or any(map(_dials_directly, own))


def _dials_directly(entry: ConfigEntry | None) -> bool:
    return entry is not None and ServiceDefaults.of(entry).transparent_proxy.dialed_directly


def _host_of(store: Store, authorizer: AclAuthorizer) -> str:
    """Return the folded name of the host whose own token the caller has, or that has created the token, or ""."""
    token = store.acl.rows.get(("token", authorizer.actual.accessor))
    scope = token.gateway if isinstance(token, AclToken) else None
    return fold(scope.node) if scope is not None and scope.is_of_host else authorizer.actual.host


def _require_operator(authorizer: AclAuthorizer, host: str, subject: str) -> None:
    if subject and not authorizer.allows("mesh", "write"):
        raise PermissionDenied(
            f"Permission denied: a token of the host {host} cannot use {subject}, because that could divert other "
            "services' calls. Use a token from `mesh acl token create -service-identity NAME`"
        )
