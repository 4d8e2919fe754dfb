"""The permissions for writing resources without mesh:write.

A team may write a resource if every service that it configures or routes to is the team's own. A backend counts,
because a route sets its protocol, and calls it with the identity of a gateway or of other callers. The decision never
uses the catalog, whose namespaces change after the write. It needs the permissions for both the new and the stored
version.

The provider of an ExternalAuth filter may also be one in the mesh-wide `extensionProviders`, which the team's CUSTOM
policies can name too, and an `auth-url` one that its class shares.
Any other service would get requests of the team's choice with the gateway's identity.
Each Secret of a route needs the permission for that Secret or for its namespace.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.entries import ROUTING_KINDS, require_intentions_kept, services_named_in
from mesh.errors import ConfigError, PermissionDenied
from mesh.filters.ext_authz import ExtAuthzProvider
from mesh.filters.login.gateway_api import extension_refs
from mesh.model.command import Command, ConfigEntrySet, EntriesApply
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.folders import folder_of, marked
from mesh.model.security.acl import Resource
from mesh.model.security.workload_identity import ACL_PREFIX, acl_name
from mesh.names import ServiceRef, fold, is_service_wildcard, qualified_name, split_qualified_name
from mesh.rules.gateways.ingress.teams import (
    backend_names,
    has_provider_tls,
    is_provider_open,
    operator_reason,
    provider_service,
    used_secrets,
)
from mesh.rules.gateways.route_claims import ROUTE_PREFIXES, Claim, RouteClaims, without_matches
from mesh.rules.gateways.site_access import is_own_site
from mesh.rules.resources.document import MESH_CONFIG, Document, document_of, entry_of
from mesh.rules.resources.gateway_api.backends import backend_references, is_hostname, is_service
from mesh.rules.resources.gateway_api.parents import ROUTE_KINDS, gateway_parents, service_parents
from mesh.rules.resources.ingress.annotations import PREFIX
from mesh.rules.resources.ingress.schemas import INGRESS as INGRESS_KIND
from mesh.rules.resources.ingress.schemas import SHARED_AUTH_ANNOTATION
from mesh.rules.resources.istio.binding import RULE_FIELDS, applies_to_sidecars, bound_gateways
from mesh.rules.resources.istio.identity_labels import overridden_identity
from mesh.rules.resources.istio.target_refs import target_services
from mesh.rules.resources.mesh_wide import workload_policies
from mesh.rules.resources.names import DEFAULT_NAMESPACE, ROOT_NAMESPACE, is_external_host, service_of
from mesh.rules.resources.shared_hosts import SHARED_HOSTS
from mesh.rules.resources.translate import translate
from mesh.rules.resources.validity import SECURITY_KINDS
from mesh.rules.traffic.effective import Entries
from mesh.rules.traffic.fields import Table
from mesh.rules.traffic.gateways import HTTP_ROUTE, INGRESS, TCP_ROUTE, routed_services
from mesh.state.migrations.resources import plain_entry
from mesh.state.tables.config import ConfigTable

_SELECTING_KINDS: Final = (*SECURITY_KINDS, "Telemetry")
TEAM_KINDS: Final = (
    *ROUTE_KINDS,
    "VirtualService",
    "DestinationRule",
    "Canary",
    "ReferenceGrant",
    INGRESS_KIND,
    *_SELECTING_KINDS,
)
_GATEWAY: Final = "\0"  # stands for all gateways among the names of services
CLAIMS_MAX: Final = 256  # pairs of a host name and a gateway in one write; each is compared with the stored routes


class _NeedsOperator(Exception):
    """A write that only mesh:write allows. The message is the reason."""


def require_operator(authorizer: AclAuthorizer, reason: str) -> None:
    """Raise PermissionDenied, with the reason why it is needed, unless the caller has mesh:write."""
    if not authorizer.allows("mesh", "write"):
        is_team = authorizer.actual.allows_any("service", "write")  # mesh:write would give it the routes of all teams
        raise PermissionDenied(f"{authorizer.denial('mesh', 'write', suggests=not is_team)}\nReason: {reason}")


def depends_on_other_entries(authorizer: AclAuthorizer, command: Command) -> bool:
    """Return whether a write to any other config entry or resource can change the decision about this one."""
    is_routing = isinstance(command, ConfigEntrySet) and command.entry.kind in ROUTING_KINDS
    return (is_routing or isinstance(command, EntriesApply)) and not authorizer.actual.allows("mesh", "write")


def without_resources(stored: Entries, authorizer: AclAuthorizer, command: EntriesApply) -> EntriesApply:
    """Authorize the resources of a write, and return the rest of it. Raises PermissionDenied."""
    if authorizer.actual.allows("mesh", "write"):
        return command
    written = tuple(entry for entry in command.written if entry.kind != RESOURCE)
    for entry in written:  # a batch has no check-and-set for each entry, so the stored one cannot justify a bypass
        require_intentions_kept(ConfigTable(), authorizer, entry.kind, entry.name, entry)
    resources = [entry for entry in command.written if entry.kind == RESOURCE]
    require_resources(stored, authorizer, resources, (name for kind, name in command.deleted if kind == RESOURCE))
    require_redirects(stored, authorizer, command.written)
    return replace(command, written=written, deleted=tuple(key for key in command.deleted if key[0] != RESOURCE))


def require_resources(
    stored: Entries, authorizer: AclAuthorizer, written: Sequence[ConfigEntry], deleted: Iterable[str] = ()
) -> None:
    """Raise PermissionDenied unless a caller without mesh:write may write these resources and delete those names."""
    claims, wanted, name = RouteClaims(stored), dict[Claim, str](), ""
    try:
        for name in deleted:
            if (RESOURCE, fold(name)) not in stored:
                raise _NeedsOperator("it does not exist")
            _require_document(authorizer, document_of(stored[RESOURCE, fold(name)]), claims, stored)
        for entry in written:
            name, former = entry.name, stored.get(entry.key)
            had = _require_stored(authorizer, former, claims, stored) if former is not None else set()
            claimed = _require_document(authorizer, _as_applied(entry), claims, stored, is_new=True) - had
            new = [one for one in claimed if not one.is_provider]  # a check takes no traffic from its host
            wanted |= dict.fromkeys(without_matches(new), name)
            if len(wanted) > CLAIMS_MAX:
                raise _NeedsOperator(f"the routes add more than {CLAIMS_MAX} host names; apply them in parts")
            if reserved := next((one for one in without_matches(new) if claims.is_reserved(one)), None):
                raise _NeedsOperator(
                    f"the gateway's listeners for {reserved.host} do not allow the namespace {reserved.namespace}"
                )
        if taken := _taken_claim(stored, authorizer, claims, wanted):
            name, sharing = wanted[taken[0]], f"{taken[0].namespace}/{taken[1].host}"
            raise _NeedsOperator(
                f"a route of another team has traffic for {taken[0].subject}; choose another host name or port, or "
                f"have an operator add {sharing} to the annotation {SHARED_HOSTS} of the Gateway or IngressClass"
            )
    except (_NeedsOperator, ConfigError) as error:
        require_operator(authorizer, f"{name.replace('/', ' ', 1)}: {error}")


def _taken_claim(
    stored: Entries, authorizer: AclAuthorizer, claims: RouteClaims, wanted: Collection[Claim]
) -> tuple[Claim, Claim] | None:
    """Return a claim on a name of another team, with that team's claim.

    The host of another team's `auth-url` is not free, but the team that already serves it keeps it.
    """
    served: set[str] = set()
    checked: list[tuple[Claim, Claim]] = []
    for mine, other, entry in claims.contested(wanted):
        if entry.kind != RESOURCE:
            is_own = all(may_manage_service(authorizer, name) for name in routed_services(entry) or ("",))
        else:
            route = document_of(entry)
            is_own = may_manage(authorizer, route) and not _provider_problem(stored, authorizer, route, claims)
        if is_own:
            served.update(() if other.is_provider else (other.host,))
        elif other.is_provider:
            checked.append((mine, other))
        else:
            return mine, other
    return next((pair for pair in checked if pair[1].host not in served), None)


def _provider_problem(stored: Entries, authorizer: AclAuthorizer, route: Document, claims: RouteClaims) -> str:
    """Return why a team cannot use an authorization provider of a route, or "" if each is its own or is shared."""
    if route.kind == INGRESS_KIND:
        return _auth_url_problem(authorizer, route, claims)
    rules = route.table.tables("rules") if route.kind in ROUTE_KINDS else ()
    filters = [one.table("externalAuth") for rule in rules for one in rule.tables("filters") if "externalAuth" in one]
    if not filters:
        return ""
    settings = (one for one in stored.values() if one.kind == RESOURCE and one.name.startswith(f"{MESH_CONFIG}/"))
    shared = workload_policies(map(document_of, sorted(settings, key=lambda one: one.create_index))).ext_authz
    for given in filters:
        backend = given.table("backendRef")
        service = ServiceRef(
            backend.text("name").rpartition(".")[2], fold(backend.text("namespace") or route.namespace)
        )
        if any(_is_provider(given, service.namespace, one) for one in shared):
            continue
        with suppress(PermissionDenied):  # its text would advise a permission that includes the provider's identity
            if is_service(backend):
                _require_service(authorizer.actual, "service", service)
                continue
        return (
            f"the authorization provider {backend.text('name')} is not shared; have an operator define it in the "
            "mesh-wide extensionProviders, with this filter's protocol, port and path"
        )
    return ""


def _auth_url_problem(authorizer: AclAuthorizer, ingress: Document, claims: RouteClaims) -> str:
    if f"{PREFIX}auth-url" not in ingress.annotations or is_provider_open(ingress, claims.classes):
        return ""
    with suppress(PermissionDenied):  # as for an ExternalAuth filter
        if (service := provider_service(ingress)) and not has_provider_tls(ingress):
            _require_service(authorizer.actual, "service", service)
            return ""
    return f"its auth-url is not shared; have an operator add it to {SHARED_AUTH_ANNOTATION} of the IngressClass"


def _is_provider(given: Table, namespace: str, provider: ExtAuthzProvider) -> bool:
    """Return whether an ExternalAuth filter, whose backend is in `namespace`, calls a provider as it is defined."""
    backend = given.table("backendRef")
    if is_external_host(provider.service):
        is_named = is_hostname(backend) and fold(backend.text("name")) == fold(provider.service)
    else:
        name, own = map(fold, service_of(provider.service, "service"))
        is_named = is_service(backend) and (fold(backend.text("name")), namespace) == (name, own or DEFAULT_NAMESPACE)
    called = given.text("protocol") == "GRPC", backend.integer("port"), given.table("http").text("path")
    return is_named and called == (provider.is_grpc, provider.port, provider.path_prefix)


def require_redirects(stored: Entries, authorizer: AclAuthorizer, written: Sequence[ConfigEntry]) -> None:
    """Raise PermissionDenied if config entries would lead a gateway's route on to a service of another team.

    service:read is enough to redirect a service's callers, because their own intentions still apply. A shared gateway
    may call the services of every team, so its intentions are no protection.
    """
    relevant = [entry for entry in written if entry.kind in (RESOURCE, *ROUTING_KINDS)]
    if not relevant or authorizer.actual.allows("mesh", "write"):
        return
    before, after = _Routing(stored), _Routing({**stored, **{entry.key: entry for entry in relevant}})
    exposed = after.reached((_GATEWAY,))
    for entry in relevant:
        sources, targets, former = _hops(entry).sources, _hops(entry).targets, stored.get(entry.key)
        if exposed.isdisjoint(sources):
            continue
        foreign = after.reached(targets) - set(targets if entry.kind == RESOURCE else ())
        foreign = {name for name in foreign if not authorizer.actual.allows("service", "write", name)}
        former_targets = _hops(former).targets if former and _GATEWAY in _hops(former).sources else ()
        for source in (source for source in sources if foreign and source in exposed):
            for name in sorted(foreign - before.reached(former_targets if source == _GATEWAY else (source,))):
                if not authorizer.allows("service", "write", name):
                    reason = "a gateway's route would lead to that service through a router, splitter or resolver"
                    raise PermissionDenied(f"{authorizer.denial('service', 'write', name)}\nReason: {reason}")


class _Hops(msgspec.Struct, frozen=True, kw_only=True):
    """The services whose calls an entry routes, or `_GATEWAY`, and the services to which it routes them."""

    sources: tuple[str, ...]
    targets: tuple[str, ...]


class _Routing:
    """The services to which the routes of gateways and of each service lead."""

    def __init__(self, entries: Entries) -> None:
        self._next: dict[str, list[_Hops]] = {}
        for hops in map(_hops, entries.values()):
            for source in hops.sources:
                self._next.setdefault(source, []).append(hops)

    def reached(self, services: Iterable[str]) -> set[str]:
        """Return these services and all to which their routes lead."""
        found = set(services)
        pending, followed = list(found), set[int]()
        while pending:
            for hops in self._next.get(pending.pop(), ()):
                if id(hops) not in followed:  # a route with many hosts is followed once
                    followed.add(id(hops))
                    pending += set(hops.targets) - found
                    found.update(hops.targets)
        return found


def _hops(entry: ConfigEntry) -> _Hops:
    cache: dict[str, _Hops] = entry.__dict__
    if "hops" not in cache:
        sources: Iterable[str] = ()
        targets: Iterable[str] = ()
        if entry.kind in ROUTING_KINDS:
            sources, targets = (entry.name,), services_named_in(entry.body)
        elif entry.kind in (INGRESS, HTTP_ROUTE, TCP_ROUTE):  # a wildcard exposes the other team's service anyway
            sources, targets = (_GATEWAY,), routed_services(entry)
        elif entry.kind == RESOURCE and entry.name.startswith(ROUTE_PREFIXES):
            with suppress(ConfigError):
                route = document_of(entry)
                called = filter(None, _services(route, with_providers=True))
                sources, targets = list(_sources(route)), list(_catalog_names(called))
        cache["hops"] = _Hops(sources=tuple(dict.fromkeys(map(fold, sources))), targets=tuple(map(fold, targets)))
    return cache["hops"]


def _sources(route: Document) -> Iterator[str]:
    """Yield the services whose calls a route takes. Consul's gateways follow such routes too."""
    spec = route.table
    if route.kind == INGRESS_KIND:
        yield _GATEWAY
        return
    if route.kind in ROUTE_KINDS:
        yield from (_GATEWAY,) if gateway_parents(spec) else ()
        services = [ServiceRef(one.text("name"), one.text("namespace")) for one in service_parents(spec)]
    else:
        yield from (_GATEWAY,) if bound_gateways(spec, route.namespace) else ()
        hosts = spec.texts("hosts") if applies_to_sidecars(spec) else ()
        services = [ServiceRef(*service_of(host, "host")) for host in hosts if not is_external_host(host)]
    yield from _catalog_names(replace(one, namespace=one.namespace or route.namespace) for one in services)


def _catalog_names(services: Iterable[ServiceRef]) -> Iterator[str]:
    return (name for one in services for name in (one.name, qualified_name(one.name, one.namespace)))


def may_manage(authorizer: AclAuthorizer, document: Document) -> bool:
    """Return whether a resource concerns only the services of a caller without mesh:write."""
    try:
        _require_services(authorizer.actual, document)
    except _NeedsOperator, ConfigError, PermissionDenied:
        return False
    return True


def may_manage_service(authorizer: AclAuthorizer, name: str) -> bool:
    """Return whether a caller may write a local service, given as `api`, `api_shop` or `shop/api`."""
    namespace, _, service = name.rpartition("/")
    if not service or any(mark in service for mark in ".@~=*"):
        return False
    own_namespace = namespace or split_qualified_name(service)[1]
    return authorizer.actual.allows("service", "write", service) or (
        bool(own_namespace) and _has_namespace(authorizer, "service", own_namespace)
    )


def _as_applied(entry: ConfigEntry) -> Document:
    """Return the resource in an entry, which must have the form that `mesh apply` writes, here or in PREVIOUS."""
    document = document_of(entry)
    expected = marked(entry_of(document), folder_of(entry))
    encoded = (msgspec.json.encode(plain_entry(one).body, order="sorted") for one in (entry, expected))
    if entry.name != expected.name or entry.meta != expected.meta or len(set(encoded)) > 1:
        raise _NeedsOperator("it is not stored as `mesh apply` writes it")
    if (labels := overridden_identity(document)) or document.by_operator:
        raise _NeedsOperator(f"only an operator may change a label that names a workload; remove {labels}")
    if document.kind in _SELECTING_KINDS:
        translate(document)  # an invalid policy may fail closed for its whole namespace
    return document


def _require_stored(authorizer: AclAuthorizer, entry: ConfigEntry, claims: RouteClaims, stored: Entries) -> set[Claim]:
    try:
        return _require_document(authorizer, document_of(entry), claims, stored)
    except _NeedsOperator as error:
        raise _NeedsOperator(f"in the stored resource of this name, {error}") from None


def _require_document(
    authorizer: AclAuthorizer, document: Document, claims: RouteClaims, stored: Entries, *, is_new: bool = False
) -> set[Claim]:
    """Authorize one version of a resource, and return the traffic that it takes at gateways."""
    if is_own_site(authorizer, document, stored, is_new=is_new):
        return set()  # the host has claimed the name
    _require_services(authorizer, document)
    if problem := _provider_problem(stored, authorizer, document, claims):
        raise _NeedsOperator(problem)
    # Every service is in `default` without any permission, so a gateway there has to allow routes explicitly.
    is_trusted = fold(document.namespace) != DEFAULT_NAMESPACE or _has_namespace(
        authorizer, "service", DEFAULT_NAMESPACE
    )
    if problem := claims.closed_parent(document, trusts_own_namespace=is_trusted):
        raise _NeedsOperator(problem)
    return set(claims.of(document))


def _require_services(authorizer: AclAuthorizer, document: Document) -> None:
    namespace = fold(document.namespace)
    if document.kind not in TEAM_KINDS:
        raise _NeedsOperator("this kind is not limited to one service or namespace")
    if namespace == ROOT_NAMESPACE:
        raise _NeedsOperator(f"resources in {ROOT_NAMESPACE} apply to the whole mesh")
    if problem := _operator_field(document):
        raise _NeedsOperator(problem)
    named = dict.fromkeys(_services(document))
    if None in named:
        raise _NeedsOperator("it refers to an external host")
    for home, name in _secrets(document):
        if not _has_namespace(authorizer, "service", home):
            authorizer.require("service", "write", f"{ACL_PREFIX}{home}/secret/{name}")
    services = list(filter(None, named))
    resources: tuple[Resource, ...] = ("service", "intention") if document.kind in SECURITY_KINDS else ("service",)
    for resource in resources:
        for service in services:
            _require_service(authorizer, resource, service)
        if all(one.namespace != namespace for one in services) and not _has_namespace(authorizer, resource, namespace):
            authorizer.require(resource, "write", _namespace_acl_name(namespace))
            if authorizer is authorizer.actual:
                raise _NeedsOperator("it concerns a whole namespace, and the token has exceptions for some services")


def _secrets(route: Document) -> Iterator[tuple[str, str]]:
    """Yield the namespace and the name of each Secret that a route uses."""
    if route.kind == INGRESS_KIND:
        yield from ((one.namespace, one.name) for one in used_secrets(route))
    for reference in extension_refs(route.table) if route.kind in ROUTE_KINDS else ():
        if reference.text("kind") == "Secret":
            yield fold(route.namespace), reference.text("name")


def _namespace_acl_name(namespace: str) -> str:
    return f"{ACL_PREFIX}{namespace}/resources"


def _has_namespace(authorizer: AclAuthorizer, resource: Resource, namespace: str) -> bool:
    """Return whether the token stands for a namespace. A rule for all services with an exception does not."""
    actual = authorizer.actual
    if actual.allows(resource, "write", ACL_PREFIX):
        return actual.allows_all(resource, "write")
    return actual.allows(resource, "write", _namespace_acl_name(namespace))


def _require_service(authorizer: AclAuthorizer, resource: Resource, service: ServiceRef) -> None:
    """Require the permission for a service, which the catalog may have as `api` or as `api_shop`."""
    if not service.name or any(mark in service.name for mark in "./@~"):
        raise _NeedsOperator(f"{service.name!r} is not a service of this cluster")
    if _has_namespace(authorizer, resource, service.namespace):
        return
    names = [service.name, qualified_name(service.name, service.namespace)]
    if service.namespace != DEFAULT_NAMESPACE and not authorizer.actual.allows(resource, "write", ACL_PREFIX):
        authorizer.require("service", "write", acl_name(service))  # the identity of both spellings
        names = [next((name for name in names if authorizer.actual.allows(resource, "write", name)), service.name)]
    for name in dict.fromkeys(names):
        authorizer.require(resource, "write", name)


def _operator_field(document: Document) -> str:
    """Return why one of a resource's fields needs mesh:write, or "". These fields name addresses, files or keys."""
    spec = document.table
    match document.kind:
        case "DestinationRule" if is_service_wildcard(spec.text("host")):
            return "its host is a wildcard"
        case "DestinationRule":
            policies = [one.table("trafficPolicy") for one in (spec, *spec.tables("subsets"))]
            policies += [port for one in policies for port in one.tables("portLevelSettings")]
            if any(one.table("tls").plain() not in ({}, {"mode": "ISTIO_MUTUAL"}) for one in policies):
                return "its tls settings replace mTLS, and may name keys"
        case "RequestAuthentication" if any("jwksUri" in one or "jwks" not in one for one in spec.tables("jwtRules")):
            return "agents would request its jwksUri or its issuer; put the keys in jwks instead"
        case "ReferenceGrant" if any(one.text("kind") != "Service" for one in spec.tables("to")):
            return "it grants more than Services"
        case "Ingress":
            return operator_reason(document)
        case "VirtualService" if not spec.texts("hosts") or any("delegate" in one for one in spec.tables("http")):
            return "delegation joins the routes of several resources"
    return ""


def _services(document: Document, *, with_providers: bool = False) -> Iterator[ServiceRef | None]:
    """Yield the services that a resource configures or routes to, and None for each external host.

    A resource for its whole namespace has none.
    """
    spec, own = document.table, document.namespace

    def named(name: str, namespace: str = "") -> ServiceRef:
        return ServiceRef(name, fold(namespace or own))

    if document.kind in _SELECTING_KINDS:
        app = dict(spec.table("selector").text_map("matchLabels")).get("app")
        yield from map(named, target_services(spec) or (() if app is None else (app,)))
    elif document.kind in ROUTE_KINDS:
        backends = [
            backend for keys, backend in backend_references(spec) if with_providers or "externalAuth" not in keys
        ]
        if not all(map(is_service, (*service_parents(spec), *backends))):
            yield None
        yield from (named(one.text("name"), one.text("namespace")) for one in service_parents(spec))
        yield from (named(one.text("name").rpartition(".")[2], one.text("namespace")) for one in backends)
    elif document.kind == INGRESS_KIND:
        yield from map(named, backend_names(document))
        yield from filter(None, (provider_service(document),) if with_providers else ())
    elif document.kind == "ReferenceGrant":
        names = [one.text("name") for one in spec.tables("to")]
        yield from map(named, names if all(names) else ())
    else:
        for host in _hosts(spec) if document.kind == "VirtualService" else (spec.text("host"),):
            yield None if is_external_host(host) else named(*service_of(host, "host"))


def _hosts(virtual_service: Table) -> Iterator[str]:
    """Yield the hosts that a VirtualService configures for sidecars, and its destinations."""
    yield from virtual_service.texts("hosts") if applies_to_sidecars(virtual_service) else ()
    for rule in (rule for field in RULE_FIELDS for rule in virtual_service.tables(field)):
        yield from (one.table("destination").text("host") for one in (*rule.tables("route"), *rule.tables("mirrors")))
        if "mirror" in rule:
            yield rule.table("mirror").text("host")
