"""Isolation of the services on one host: controls when a registration may use another service's port or ID.

A registration is authorized once, against the existing registrations (`Tenants.authorize`). The permissions of its ACL
token are then stored with it as a `Grant`. Some port conflicts appear only later, because of a newer registration, a
config entry, a redirect, or a stored registration without a `Grant`. `Tenants.objection` uses the stored permissions
to resolve such conflicts when a sidecar is configured. `check_objection` does so when a check runs, and
`dial_objections` for every other address to which a proxy connects without mTLS.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from mesh.acl.authorizer import Access, AclAuthorizer
from mesh.acl.owners import name_of
from mesh.acl.ports import (
    ANY,
    HeldPort,
    IsLocal,
    PortIndex,
    PortUse,
    check_uses,
    declared_ports,
    service_uses,
)
from mesh.errors import PermissionDenied
from mesh.model.catalog import MESH_GATEWAY_KIND, TERMINATING_KIND, Service
from mesh.model.check import CheckDefinition
from mesh.model.owners import registered_owner
from mesh.model.reserved import is_server_service
from mesh.model.security.authors import Author, Grant, authorized_name
from mesh.model.security.workload_identity import declared_identity
from mesh.names import fold

AGENT: Final = ""  # the key and the owner of the agent's own ports; no service has an empty ID or name
_NO_OWNER: Final = "\0"  # finds the conflicts with every service, including one's own
_IF_INTENDED: Final = "If it is meant to be shared, have an operator make this registration"
_OTHER_PORT: Final = f"Choose another port. {_IF_INTENDED}"
_OTHER_VALUE: Final = f"Choose another value. {_IF_INTENDED}"
_GENERATED_CHECK_ID: Final = re.compile(r"service:(.+?)(:[0-9]+)?")

UNLIMITED: Final = Grant(writes_all=True, owners=frozenset((AGENT,)), reads_all=True)
"""The grant for registrations from configuration files, and for all registrations when ACLs are off."""


class Tenant(msgspec.Struct, frozen=True):
    """A registration on this host: a service with its checks, or one separately registered check (`is_check`).

    `token` is the secret of the ACL token that made the registration. `authorizer` holds that token's permissions at
    the time of registration, and is None after the agent restarts. `reserved` is set only by `Tenants.reserve`.
    """

    service: Service
    checks: tuple[CheckDefinition, ...] = ()
    grant: Grant = Grant()
    token: str = ""
    authorizer: AclAuthorizer | None = None
    is_check: bool = False
    reserved: tuple[PortUse, ...] = ()

    def __repr__(self) -> str:
        return f"Tenant({self.key!r})"

    @property
    def key(self) -> str:
        """The unique key of this registration: the case-folded service ID, or a key made from a separate check's ID."""
        return separate_key(self.checks[0].check_id) if self.is_check else fold(self.service.service_id)

    @property
    def owner(self) -> str:
        """The case-folded name of the service that this registration belongs to. For a sidecar, its destination."""
        return name_of(self.service)

    @property
    def author(self) -> Author:
        return Author(token=self.token, grant=self.grant)

    @property
    def has_namespace(self) -> bool:
        """True if the registration declares a namespace, which another token for the same service may not have."""
        return bool(declared_identity(self.owner, self.service.meta).namespace)

    @property
    def destination(self) -> str:
        """The case-folded ID of a sidecar's destination service. Empty for other registrations."""
        proxy = self.service.proxy
        return "" if proxy is None or self.is_check else fold(proxy.destination_service_id)


class Authorized(NamedTuple):
    """The permissions to store after a registration has been authorized.

    `grant` holds the permissions of the new registration. `widened` maps the keys of existing registrations to their
    updated permissions, if they may now use the ports of more services.
    """

    grant: Grant
    widened: Mapping[str, Grant]


def separate_key(check_id: str) -> str:
    """Return the key under which a check that was registered separately from its service is indexed.

    The key starts with a NUL character, so it cannot collide with a service ID.
    """
    return f"\0{fold(check_id)}"


def reservation_key(port: int) -> str:
    """Return the key of the reservation for the rules that redirect to a port. No service or check has this key."""
    return f"\0Redirection {port}"  # the keys of checks are case-folded


class Tenants:
    """The services and checks registered on one host, indexed by ID and by port to detect conflicts between them."""

    def __init__(self, node: str, agent_ports: Iterable[int], is_local: IsLocal) -> None:
        self._node = node
        self.is_local = is_local
        self._tenants: dict[str, Tenant] = {}
        self._uses: dict[str, dict[int, set[PortUse]]] = {}  # by key and port
        self._inherited: dict[str, frozenset[HeldPort]] = {}
        self._index = PortIndex()
        self._limited = PortIndex()  # the part of `_index` that a later registration can displace
        self._inherited_index = PortIndex()
        self._sidecars: dict[str, set[str]] = {}  # by the ID that they name as their destination
        self.unsettled: set[str] = set()  # keys whose `objection` may have changed; the consumer removes them
        self._port_changes = Counter[int]()
        self._agent_ports = frozenset(agent_ports)
        for port in self._agent_ports:
            self._index.add(HeldPort(AGENT, AGENT, PortUse("listen", port, is_declared=True)))

    # -- the index

    def get(self, key: str) -> Tenant | None:
        """Return the registration with this key (for a service, its case-folded ID), or None if there is none."""
        return self._tenants.get(key)

    def sidecars_of(self, key: str) -> Set[str]:
        """Return the keys of the sidecars that name this one as their destination."""
        return self._sidecars.get(key, frozenset())

    def is_used(self, port: int) -> bool:
        """Return whether the agent, a registration or a config entry uses the port at any address."""
        return port in self._index or port in self._inherited_index

    def uses_of_port(self, port: int) -> Iterator[HeldPort]:
        """Yield the uses of a port in the agent's network namespace, with the listeners that config entries add."""
        yield from self._index.at(port, "")
        yield from (held for held in self._inherited_index.at(port, "") if held.use.use == "listen")

    def ports_in(self, namespace: str) -> set[int]:
        """Return the ports that the agent, registrations and config entries use in a network namespace."""
        return {*self._index.ports_in(namespace), *self._inherited_index.ports_in(namespace)}

    def version_of(self, ports: Iterable[int]) -> int:
        """Return a number that grows whenever the use of one of these ports changes."""
        return sum(self._port_changes[port] for port in ports)

    def put(self, key: str, tenant: Tenant | None) -> list[int]:
        """Add or replace the registration with this key, or remove it if `tenant` is None.

        Return the ports that the old registration and its sidecars used, since those ports may now be free.
        """
        affected = (key, *self._sidecars.get(key, ()))
        ports = [port for one in affected for port in self._unindex(one)]
        former = self._tenants.pop(key, None)
        if former is not None and former.destination:
            self._sidecars[former.destination].remove(key)
            if not self._sidecars[former.destination]:
                del self._sidecars[former.destination]
        if tenant is not None:
            self._tenants[key] = tenant
            if tenant.destination:
                self._sidecars.setdefault(tenant.destination, set()).add(key)
        for one in dict.fromkeys(affected):
            if one in self._tenants:
                self._reindex(one)
        is_gone = tenant is None or former is None or former.owner != tenant.owner
        return ports + (self.inherit(key, ()) if is_gone else [])

    def reserve(self, port: int, owner: str, uses: tuple[PortUse, ...]) -> None:
        """Hold the ports of the rules that redirect to `port` for the service `owner`, even if it is not registered."""
        self.put(reservation_key(port), Tenant(Service(service_id="", service=owner), reserved=uses))

    def _is_reserved_for(self, owner: str, use: PortUse) -> bool:
        holders = (self._tenants.get(held.key) for held in self._index.at(use.port, use.namespace))
        return not use.host and any(holder and holder.reserved and holder.owner == owner for holder in holders)

    def _held(self, key: str) -> list[HeldPort]:
        owner = self._tenants[key].owner
        return [HeldPort(key, owner, use) for uses in self._uses[key].values() for use in uses]

    def _unindex(self, key: str) -> Iterable[int]:
        for held in self._held(key) if key in self._uses else ():
            self._index.remove(held)
            if not self._tenants[key].grant.writes_all:
                self._limited.remove(held)
            self._invalidate(held)
        return self._uses.pop(key, {})

    def _reindex(self, key: str) -> None:
        tenant = self._tenants[key]
        self._uses[key] = {}
        for use in self._uses_of(tenant, {}):
            self._uses[key].setdefault(use.port, set()).add(use)
        for held in self._held(key):
            self._index.add(held)
            if not tenant.grant.writes_all:
                self._limited.add(held)
            self._invalidate(held)
        if tenant.destination:
            self.unsettled.add(key)

    def _invalidate(self, held: HeldPort) -> None:
        self._port_changes[held.use.port] += 1
        owner = _NO_OWNER if held.use.use == "listen" and self._tenants[held.key].has_namespace else held.owner
        for index in (self._limited, self._inherited_index):
            self.unsettled.update(other.key for other in index.conflicts(held.use, owner))

    def _uses_of(self, tenant: Tenant, planned: Mapping[str, Tenant]) -> Iterator[PortUse]:
        yield from tenant.reserved
        yield from check_uses(tenant.checks, self.is_local)
        if not tenant.is_check:
            application = planned.get(tenant.destination) or self._tenants.get(tenant.destination)
            is_served = application is not None and self._covers(tenant, application.owner, application)
            service = application.service if application is not None and is_served else None
            yield from service_uses(tenant.service, service, self.is_local)

    def inherit(self, key: str, uses: Iterable[PortUse]) -> list[int]:
        """Record the ports that a sidecar gets from config entries rather than from its own registration.

        `key` is the sidecar's case-folded service ID. `uses` holds all of its ports; those that come from its
        registration are ignored. Return the port numbers that were added or removed since the previous call.
        """
        tenant = self._tenants.get(key)
        wanted = frozenset(
            HeldPort(key, tenant.owner, use) for use in uses if tenant and not self._registered_uses(key, use)
        )
        former = self._inherited.pop(key, frozenset())
        if wanted:
            self._inherited[key] = wanted
        for held in former - wanted:
            self._inherited_index.remove(held)
        for held in wanted - former:
            self._inherited_index.add(held)
        for held in former ^ wanted:
            self._port_changes[held.use.port] += 1
            if held.use.use == "listen":
                self.unsettled.update(other.key for other in self._inherited_index.conflicts(held.use, held.owner))
        return [held.use.port for held in former ^ wanted]

    def _registered_uses(self, key: str, use: PortUse) -> list[PortUse]:
        return [one for one in self._uses[key].get(use.port, ()) if one.includes(use)]

    # -- registration

    def require_service(self, service_id: str, authorizer: AclAuthorizer) -> None:
        """Raise PermissionDenied unless the caller may change the local service with this ID, or its checks.

        An empty `service_id` stands for the node's own checks, which need node:write. An unknown ID needs no
        permission.
        """
        tenant = self._tenants.get(fold(service_id))
        if tenant is not None:
            authorizer.require("service", "write", authorized_name(tenant.service))
        elif not service_id:
            authorizer.require("node", "write", self._node)

    def require_names(self, service: Service, authorizer: AclAuthorizer) -> None:
        """Raise PermissionDenied unless the caller has service:write on the service and, for a proxy, its destination.

        If the registration replaces one with the same ID, the same permissions are required for the old one.
        """
        former = self._tenants.get(fold(service.service_id))
        for written in (service,) if former is None else (service, former.service):
            destination = written.proxy.destination_service_name if written.proxy else ""
            for name in filter(None, (authorized_name(written), destination)):
                authorizer.require("service", "write", name)
        if is_server_service(name_of(service)):  # as in the catalog
            authorizer.require("operator", "write")

    def authorize(self, parts: Sequence[Tenant], authorizer: AclAuthorizer) -> Authorized:
        """Authorize a new registration against the others on this host, and return the permissions to store with it.

        `parts` holds the services that are registered together. Raise PermissionDenied if the caller may not write
        them, or if they use a port or ID of another service that the caller may not write. Ports and IDs that the
        registration already had need no new permission, so another caller cannot prevent a service from registering
        again.
        """
        for part in parts:
            if not part.is_check:
                self.require_names(part.service, authorizer)
        actual = authorizer.actual
        grant = Grant(
            writes_all=actual.allows_all("service", "write"),
            owners=frozenset((AGENT,) if actual.allows("agent", "write", self._node) else ()),
            reads_all=_reads_all(actual),
        )
        # Provisional grants: each part is authorized for its destination below.
        planned = {part.key: replace(part, grant=UNLIMITED) for part in parts}
        following = {key: self._tenants[key] for part in planned for key in self._sidecars.get(part, ())}
        owners = set(grant.owners)
        widened: dict[str, set[str]] = {}
        for key, part in (following | planned).items():
            former = self._tenants.get(key)
            former = former if former is not None and former.owner == part.owner else None
            reached = self._reached_services(part, former, planned, agent_only=grant.writes_all)
            for owner, what, is_new, remedy in reached:
                if is_new:
                    self._require(authorizer, owner, what, remedy=remedy)
                if key not in planned:
                    if is_new:
                        widened.setdefault(key, set()).add(owner)
                elif is_new or self._allows(actual, owner) or (former and self._covers(former, owner)):
                    owners.add(owner)
            for check in part.checks if key in planned else ():
                if former is None or check not in former.checks:
                    self._require_alias(check, part.owner, planned, authorizer)
        for key, owner in self._consenting_registrations(parts):
            widened.setdefault(key, set()).add(owner)
        late_ports = set()
        for held, is_late in () if grant.writes_all else self._shared_ports(planned):
            if self._allows(actual, held.owner):
                owners.add(held.owner)
            elif is_late:
                late_ports.add(held.use.port)
        grant = replace(_with_owners(grant, owners), late_ports=frozenset(late_ports))
        return Authorized(grant, self._widen(widened))

    def _shared_ports(self, planned: Mapping[str, Tenant]) -> Iterator[tuple[HeldPort, bool]]:
        """Yield the ports of other services that a registration declares too, and whether it came after them."""
        for key, part in planned.items():
            former = self._tenants.get(key)
            for use in (one for one in self._uses_of(part, planned) if one.use == "declare" and not one.host):
                had = former is not None and former.owner == part.owner and self._registered_uses(key, use)
                is_late = not had or (former is not None and use.port in former.grant.late_ports)
                for held in self._index.at(use.port, ""):
                    if held.use.is_declared and not held.use.host and held.owner not in (part.owner, AGENT):
                        yield held, is_late

    def authorize_check(self, check: CheckDefinition, service: Service | None, authorizer: AclAuthorizer) -> Grant:
        """Authorize a check that is registered on its own, and return the permissions to store with it.

        `service` is the service that the check belongs to, or None for a node check. Raise PermissionDenied if the
        caller may not register the check.
        """
        if service is not None:
            return self.authorize((Tenant(service, (check,), is_check=True),), authorizer).grant
        self._require_alias(check, AGENT, {}, authorizer)
        return replace(UNLIMITED, reads_all=_reads_all(authorizer.actual))

    def _widen(self, added: Mapping[str, set[str]]) -> dict[str, Grant]:
        grants = {key: self._tenants[key].grant for key in added}
        return {key: _with_owners(one, added[key]) for key, one in grants.items()}

    def _consenting_registrations(self, parts: Sequence[Tenant]) -> Iterator[tuple[str, str]]:
        """Find the existing registrations that must be allowed to keep using a port or ID of a new service.

        Yield (key of the existing registration, name of the new service) if the existing registration uses a port or
        the ID of a service in `parts`, and was made with an ACL token that may write that service.
        """
        planned = {part.key: part for part in parts}
        for part in parts:
            met = {
                held.key for use in self._uses_of(part, planned) for held in self._limited.conflicts(use, part.owner)
            }
            for key in (met | self._sidecars.get(part.key, set())) - planned.keys():
                other = self._tenants[key]
                if (
                    other.authorizer
                    and not self._covers(other, part.owner)
                    and self._allows(other.authorizer, part.owner)
                ):
                    yield key, part.owner

    def _reached_services(
        self, part: Tenant, former: Tenant | None, planned: Mapping[str, Tenant], *, agent_only: bool
    ) -> Iterator[tuple[str, str, bool, str]]:
        """Yield the other services, or the agent, whose ports or IDs the registration `part` uses.

        Each item is (service name, text for an error message, is_new, remedy). `is_new` is false if `former`, the
        previous version of the registration, already used that port or ID. If `agent_only` is true, check only the
        agent's ports.
        """
        before = self._uses[part.key].values() if former is not None else ()
        had = {use._replace(is_declared=False) for uses in before for use in uses}
        served = {(use.host, use.port) for use in had if use.use == "forward"}
        for use in self._uses_of(part, planned):
            is_new, what = use._replace(is_declared=False) not in had, f"port {use.port} ({use.field}) is used by"
            if self._is_agents(use):
                yield AGENT, what, is_new, _OTHER_PORT
            if agent_only:
                continue
            inherited = (one for one in self._inherited_index.conflicts(use, part.owner) if one.use.use == "listen")
            for held in (*self._index.conflicts(use, part.owner), *inherited):
                if held.key == AGENT or held.key in planned or (use.use == "declare" and _serves_own(held.use)):
                    continue  # to register a port that another service has registered gives no access to it
                was_served = (use.host, use.port) in served or self._is_reserved_for(part.owner, use)
                is_shared = held.use.use == "declare" and _serves_own(use) and was_served
                yield held.owner, what, is_new and not is_shared, _OTHER_PORT
        if not agent_only and part.key in planned:
            for owner, what, is_new in self._referenced_services(part, former, planned):
                if owner != part.owner:
                    yield owner, what, is_new, _OTHER_VALUE

    def _is_agents(self, use: PortUse) -> bool:
        """Return whether `use` makes a sidecar listen on, or forward to, one of the agent's own ports."""
        return use.use in ("listen", "forward") and not (use.host or use.namespace) and use.port in self._agent_ports

    def _referenced_services(
        self, part: Tenant, former: Tenant | None, planned: Mapping[str, Tenant]
    ) -> Iterator[tuple[str, str, bool]]:
        """Yield the services whose IDs the registration `part` refers to, for example as a sidecar's destination.

        Each item is (service name, text for an error message, is_new). `is_new` is false if `former`, the previous
        version of the registration, already referred to that ID.
        """
        application = planned.get(part.destination) or self._tenants.get(part.destination)
        if application is not None:
            is_new = former is None or former.destination != part.destination
            yield application.owner, f"DestinationServiceID {part.destination!r} is an instance of", is_new
        for key in self._sidecars.get(part.key, set()) - planned.keys():
            yield self._tenants[key].owner, f"the ID {part.key!r} is the destination of a sidecar of", former is None
        namespace = part.service.proxy.network_namespace if part.service.proxy else ""
        ports = self._index.ports_in(namespace) if namespace else ()
        for held in (one for port in ports for one in self._index.at(port, namespace)):
            if held.key not in planned and (proxy := self._tenants[held.key].service.proxy) and proxy.is_host_workload:
                yield held.owner, f"the network namespace {namespace!r} is a container of", True
        had = {fold(check.check_id) for check in former.checks} if former is not None else set()
        for check_id in (fold(check.check_id) for check in part.checks):
            generated = _GENERATED_CHECK_ID.fullmatch(check_id)
            other = self._tenants.get(generated[1]) if generated else None
            is_own = check_id == f"service:{fold(part.service.service_id)}"
            if other is not None and other.key not in planned and not is_own and check_id not in had:
                yield other.owner, f"the check ID {check_id!r} is reserved for", True

    def _require_alias(
        self, check: CheckDefinition, owner: str, planned: Mapping[str, Tenant], authorizer: AclAuthorizer
    ) -> None:
        """Raise PermissionDenied unless the caller may read the service or node that an alias check mirrors.

        The permission is needed because the alias check reveals the health of that service or node.
        """
        is_remote = fold(check.alias_node) not in ("", fold(self._node))
        if is_remote or (check.alias_node and not check.alias_service):
            authorizer.require("node", "read", check.alias_node)
        key = fold(check.alias_service)
        target = None if is_remote else planned.get(key) or self._tenants.get(key)
        if key and (target is None or target.owner != owner):
            # Only the ID of a service that is not here is known. By default that is its name.
            name = check.alias_service if target is None else target.service.service
            self._require(authorizer, name, f"AliasService {check.alias_service!r} is an instance of", "read")

    def _allows(self, authorizer: AclAuthorizer, owner: str) -> bool:
        return (
            authorizer.allows("agent", "write", self._node)
            if owner == AGENT
            else authorizer.allows("service", "write", owner)
        )

    def _require(
        self, authorizer: AclAuthorizer, owner: str, what: str, access: Access = "write", *, remedy: str = ""
    ) -> None:
        """Raise PermissionDenied without the permission. A `remedy` replaces the advice to grant that permission."""
        ending = f". {remedy}" if remedy else ""
        if owner == AGENT:
            if not authorizer.allows("agent", access, self._node):
                denial = authorizer.denial("agent", access, self._node, suggests=not remedy)
                raise PermissionDenied(f"{denial}\nReason: {what} the agent{ending}")
        elif not authorizer.allows("service", access, owner):
            if authorizer.allows("service", "read", owner):
                denial = authorizer.denial("service", access, owner, suggests=not remedy)
                raise PermissionDenied(f"{denial}\nReason: {what} that service{ending}")
            lacking = f"on which the token lacks permission 'service:{access}'"
            raise PermissionDenied(f"Permission denied: {what} another service, {lacking}{ending}")

    # -- sidecars and checks

    def _covers(self, tenant: Tenant, owner: str, other: Tenant | None = None) -> bool:
        """Return whether the ACL token that made the registration `tenant` may write the service named `owner`.

        Also return True if `other`, a second registration, is given and was made with the same token.
        """
        return owner == tenant.owner or _may_write(tenant, owner, other)

    def may_use(self, author: Author, held: HeldPort) -> bool:
        """Return whether an author's stored permissions cover the service that uses a port."""
        return _may_write(author, held.owner, self._tenants.get(held.key))

    def foreign_destination(self, key: str) -> str:
        """Return the name of a sidecar's destination service if the sidecar is not authorized to serve it, or else "".

        The destination is the service that DestinationServiceID refers to. A sidecar is authorized if it was registered
        with an ACL token that may write that service.
        """
        tenant = self._tenants.get(key)
        application = self._tenants.get(tenant.destination) if tenant is not None else None
        if tenant is None or application is None or self._covers(tenant, application.owner, application):
            return ""
        return application.owner

    def network_namespace(self, key: str) -> str:
        """Return the network namespace of a sidecar, or that of an application's own sidecar, or "" for the agent's.

        The agent does not enter the namespace of an external proxy.
        """
        sidecars = (one for one in sorted(self._sidecars.get(key, ())) if not self.foreign_destination(one))
        services = (self._tenants[one].service for one in (key, *sidecars) if one in self._tenants)
        proxies = (service.proxy for service in services if registered_owner(service) == "worker")
        return next((proxy.network_namespace for proxy in proxies if proxy is not None), "")

    def shared_ports(self, key: str) -> list[tuple[int, str]]:
        """Return (port, other service) for each application port of a sidecar that another service also registered.

        Another service is left out if the ACL token that registered the sidecar may write that service.
        """
        own = [held.use for held in self._held(key) if _serves_own(held.use)] if key in self._tenants else []
        others = (held for use in own for held, _ in self._unauthorized_overlaps(self._tenants[key], use))
        return sorted({(held.use.port, held.owner) for held in others if held.use.use == "declare"})

    def objection(self, key: str, owner: str, use: PortUse) -> HeldPort | None:
        """Check whether a sidecar may listen on, or forward to, the port in `use`.

        Return None if it may. Otherwise return the conflicting use of that port by another service or by the agent.
        `key` is the sidecar's case-folded service ID, and `owner` is the name of the service that it belongs to.
        """
        tenant = self._tenants.get(key)
        registered = self._registered_uses(key, use) if tenant is not None else ()  # None: deregistered, still draining
        if borrowed := self._namespace_listener(owner, use, tenant if registered else None):
            return borrowed
        if tenant is None or not registered:
            # The port comes from a config entry, which another token may have written, so the grant does not apply.
            inherited = (one for one in self._inherited_index.conflicts(use, owner) if one.use.use == "listen")
            return next(self._index.conflicts(use, owner), None) or (
                next(inherited, None) if use.use == "forward" else None
            )
        if self._is_agents(use) and not self._covers(tenant, AGENT):
            return HeldPort(AGENT, AGENT, use)
        for mine in registered:
            for held, other in self._unauthorized_overlaps(tenant, mine):
                if _must_yield_port(mine, held.use, is_overruled=self._covers(other, tenant.owner)):
                    return held
        return None

    def check_objection(self, key: str, use: PortUse) -> HeldPort | None:
        """Check whether a health check may call the port in `use`.

        Return None if it may. Otherwise return the conflicting use of that port by another service's sidecar. `key`
        identifies the registration that contains the health check.
        """
        tenant = self._tenants.get(key)
        if tenant is None:
            return None
        if borrowed := self._namespace_listener(tenant.owner, use, tenant):
            return borrowed
        is_own = use.port in declared_ports(tenant.service) and bool(self._registered_uses(key, use))
        for held, other in self._unauthorized_overlaps(tenant, use):
            is_protected = held.use.use == "listen" or held.use.is_declared
            if is_protected and (not is_own or self._covers(other, tenant.owner)):
                return held
        return None

    def dial_objections(self, owner: str | None, port: int, namespace: str = "") -> list[HeldPort]:
        """Return the uses of a port that a proxy in this network namespace must not connect to without mTLS.

        `owner` is the case-folded name of the service whose registration or `Destination` has the address. The servers
        do not know the ports of a host, so only a registration on this agent can carry a permission for one. `owner` is
        None for the address in an operator's resource, which only must not bypass a sidecar.
        """
        uses = list(self._index.at(port, namespace))
        if owner is None:
            return [held for held in uses if not held.use.host and _is_behind_sidecar(held.use)]
        own = [self._tenants[held.key] for held in uses if held.owner == owner != AGENT and held.use.use == "declare"]
        return [
            held
            for held in (*uses, *self._inherited_index.at(port, namespace))
            if held.owner != owner and self._is_private(held) and not any(self._shares(one, held) for one in own)
        ]

    def _is_private(self, held: HeldPort) -> bool:
        """Return whether a connection from this host gains anything at a port, compared to one from the network."""
        if held.key == AGENT:
            return True
        tenant = self._tenants.get(held.key)
        if tenant is not None and tenant.service.kind in (TERMINATING_KIND, MESH_GATEWAY_KIND):
            return False  # their callers need mTLS
        if (
            tenant is not None
            and tenant.service.proxy is not None
            and not tenant.service.proxy.destination_service_name
        ):
            return not held.use.host  # an ingress gateway may trust the client's address
        return _is_behind_sidecar(held.use) or (held.use.use == "declare" and not held.use.host)

    def _shares(self, tenant: Tenant, held: HeldPort) -> bool:
        """Return whether a service that declares the same port as `held` may have proxies connect to it."""
        other = self._tenants.get(held.key)
        if self._covers(tenant, held.owner, other):
            return True
        if other is None or held.use.use != "declare" or self._covers(other, tenant.owner):
            return False
        return held.use.port not in tenant.grant.late_ports

    def _namespace_listener(self, owner: str, use: PortUse, tenant: Tenant | None) -> HeldPort | None:
        """Return the listener through which `use` would send requests with another token's namespace, or None.

        Only instances of the service `owner` are considered. `tenant` is None if the port comes from a config entry.
        """
        if use.use == "listen" or (tenant is not None and tenant.grant.writes_all):
            return None
        for held in self._index.conflicts(use, _NO_OWNER):
            other = self._tenants.get(held.key) if held.owner == owner and held.use.use == "listen" else None
            if other is not None and other.has_namespace and (tenant is None or tenant.token != other.token):
                return held
        return None

    def _unauthorized_overlaps(self, tenant: Tenant, use: PortUse) -> Iterator[tuple[HeldPort, Tenant]]:
        for held in () if tenant.grant.writes_all else self._index.conflicts(use, tenant.owner):
            other = self._tenants.get(held.key)
            if other is not None and not self._covers(tenant, held.owner, other):
                yield held, other


def _with_owners(grant: Grant, owners: Set[str]) -> Grant:
    inherits_agent = grant.inherits_agent or AGENT in owners - grant.owners
    return replace(grant, owners=grant.owners | owners, inherits_agent=inherits_agent)


def _may_write(author: Author | Tenant, owner: str, other: Tenant | None) -> bool:
    if owner in author.grant.owners or (author.grant.writes_all and owner != AGENT):
        return True
    return other is not None and bool(author.token) and author.token == other.token


def _serves_own(use: PortUse) -> bool:
    """Return whether a sidecar forwards to a port that its own service has registered."""
    return use.use == "forward" and use.is_declared


def _is_behind_sidecar(use: PortUse) -> bool:
    """Return whether a port is an application behind a sidecar, or a listener that is not open to every address."""
    return use.use == "forward" or (use.use == "listen" and use.bind != ANY)


def _reads_all(authorizer: AclAuthorizer) -> bool:
    return authorizer.allows_all("service", "read") and authorizer.allows_all("node", "read")


def _must_yield_port(mine: PortUse, theirs: PortUse, *, is_overruled: bool) -> bool:
    """Return whether a sidecar must stop using a port because another service also uses it.

    `mine` is the sidecar's use of the port, and `theirs` is the other service's. This function is called only if the
    sidecar's ACL token lacks write permission on the other service. `is_overruled` is true if the other service's token
    has write permission on the sidecar's service. If it is false, both registrations were stored without a `Grant`, and
    the sidecar keeps forwarding to a port that its own service registered.
    """
    if mine.use == "listen":
        # Of two listeners with different addresses, either could be there to catch the other's traffic.
        return is_overruled or (theirs.use == "listen" and theirs.bind != mine.bind)
    if theirs.use == "listen":
        return True  # it would send requests with the other service's identity
    if mine.is_declared:
        return is_overruled and _serves_own(theirs)
    return is_overruled or theirs.is_declared
