"""The permissions for publishing a host name without mesh:write.

A host owns host names and gateways as it owns services (`mesh.acl.owners`). It may write the resources of
`mesh.rules.gateways.sites` for its own host names, at its own gateways. Any other field needs an operator, and so does
replacing a resource that an operator has edited. Every instance of a gateway gets the keys of its host names, and calls
their backends, so hosts share a gateway only by a grant.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.free_names import display_name, references_in
from mesh.acl.owners import grant_command, has_site_permission, name_of
from mesh.errors import ConfigError, PermissionDenied
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.sites import REDIRECT_PREFIX, SITE, SITE_PREFIX
from mesh.model.intentions.intention import WILDCARD
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.security.workload_identity import acl_name, declared_identity
from mesh.names import fold
from mesh.rules.gateways import sites
from mesh.rules.gateways.hostnames import ANY_HOST, patterns_for
from mesh.rules.gateways.route_claims import Claim, RouteClaims
from mesh.rules.resources.document import Document, document_of
from mesh.rules.resources.names import DEFAULT_NAMESPACE
from mesh.rules.traffic.effective import Entries
from mesh.state.store import Store


def host_name_reason(stored: Entries, host: str) -> str:
    """Return which route, listener or certificate already has a host name, or "" if the name is free."""
    claim = Claim(host=host, namespace=DEFAULT_NAMESPACE)
    for _, other, entry in RouteClaims(stored).contested((claim,)):
        return f"{display_name(entry)} has traffic for {other.host}"
    names = {*patterns_for(host), SITE_PREFIX + host, REDIRECT_PREFIX + host} - {ANY_HOST}
    used = (entry for entry in stored.values() if not names.isdisjoint(references_in(entry)[0]))
    return next((f"{display_name(entry)} names it" for entry in used), "")


def is_own_site(authorizer: AclAuthorizer, document: Document, stored: Entries, *, is_new: bool) -> bool:
    """Return whether a resource is one of `mesh.rules.gateways.sites`, for the caller's own host name and gateway.

    `is_new` is true for the version to be written. Raises ConfigError, and PermissionDenied if a grant is missing.
    """
    may_be_issued = document.kind == "Secret" and not is_new  # the ACME driver annotates its Secrets
    if document.namespace != DEFAULT_NAMESPACE or (document.annotations and not may_be_issued) or document.dry_run:
        return False
    name, spec = document.name, document.table
    if document.kind == "Gateway":
        return has_site_permission(authorizer, "gateway", name) and _has_spec(document, sites.gateway_spec())
    if document.kind == "ClusterIssuer":  # all hosts share it, so they can only create it
        is_first = (
            bool(authorizer.actual.host)
            and name == sites.LETS_ENCRYPT_NAME
            and _stored(stored, document.kind, name) is None
        )
        return is_first and _has_spec(document, sites.lets_encrypt_spec(spec.table("acme").text("email")))
    prefix, dot, host = name.partition(".")
    if not has_site_permission(authorizer, "host", host):
        return False
    gateway = ""
    if (document.kind, prefix + dot) == ("HTTPRoute", REDIRECT_PREFIX):
        gateway = next((one.text("name") for one in spec.tables("parentRefs")), "")
        expected = sites.redirect_spec(host, gateway)
    elif prefix + dot != SITE_PREFIX:
        return False
    elif document.kind == "ListenerSet":
        gateway = spec.table("parentRef").text("name")
        expected = sites.listeners_spec(host, gateway)
    elif document.kind == "HTTPRoute":
        expected = sites.route_spec(host, backends_of(document))
    elif document.kind == "Certificate":
        issuer = spec.table("issuerRef").text("name")
        expected = sites.certificate_spec(host, issuer)
        if is_new:
            _require_issuer(authorizer, stored, issuer, host)
    else:
        return document.kind == "Secret" and "holds" not in document.spec
    has_gateway = "parentRef" in expected or prefix + dot == REDIRECT_PREFIX
    return _has_spec(document, expected) and (not has_gateway or has_site_permission(authorizer, "gateway", gateway))


def _has_spec(document: Document, expected: sites.Spec) -> bool:
    return msgspec.json.encode(document.spec, order="sorted") == msgspec.json.encode(expected, order="sorted")


def _stored(stored: Entries, kind: str, name: str) -> Document | None:
    entry = stored.get((RESOURCE, fold(f"{kind}/{DEFAULT_NAMESPACE}/{name}")))
    return None if entry is None else document_of(entry)


def _require_issuer(authorizer: AclAuthorizer, stored: Entries, name: str, host: str) -> None:
    """Require a grant unless the issuer validates by HTTP. With DNS-01, it certifies any name of a zone."""
    issuer = _stored(stored, "ClusterIssuer", name)
    if issuer is None:
        needs_grant = name != sites.LETS_ENCRYPT_NAME
    else:
        acme = issuer.table.table("acme")
        needs_grant = "externalAccountBinding" in acme or any("dns01" in one for one in acme.tables("solvers"))
    if needs_grant and not has_site_permission(authorizer, "granted", host):
        raise PermissionDenied(
            f"Permission denied: the ClusterIssuer {name} can certify names that do not lead to this host. To allow "
            f"it for {host}, run on a server: {grant_command((SITE + host,), authorizer.actual.host)}"
        )


def backends_of(route: Document) -> dict[str, tuple[str, int]]:
    """Return the service and the port for each path prefix of a host name's route. Raises ConfigError."""
    found = {}
    for rule in route.table.tables("rules"):
        path = next((one.table("path").text("value") for one in rule.tables("matches")), "/")
        for backend in rule.tables("backendRefs"):
            found[path] = backend.text("name"), backend.integer("port")
    return found


def require_backends(store: Store, authorizer: AclAuthorizer, written: Sequence[ConfigEntry]) -> None:
    """Raise PermissionDenied unless each backend of the caller's host names is its own, or admits the gateway."""
    if authorizer.actual.allows("mesh", "write"):
        return
    prefix = f"HTTPRoute/{DEFAULT_NAMESPACE}/{SITE_PREFIX}"
    for entry in written:
        host = entry.name.removeprefix(prefix)
        if entry.kind != RESOURCE or host == entry.name or not has_site_permission(authorizer, "host", host):
            continue
        listeners = _stored(store.config.rows | {one.key: one for one in written}, "ListenerSet", SITE_PREFIX + host)
        gateway = listeners.table.table("parentRef").text("name") if listeners else ""
        if not has_site_permission(authorizer, "gateway", gateway):
            raise PermissionDenied(f"Permission denied: {host} is not published through a gateway of this host")
        for service, _ in backends_of(document_of(entry)).values():
            rule = store.intentions.get(gateway, service) or store.intentions.get(WILDCARD, service)
            if not authorizer.actual.allows("service", "write", service) and (rule is None or rule.action == "deny"):
                raise PermissionDenied(
                    f"Permission denied: {service} does not admit the gateway {gateway}. Run on a host of {service}, "
                    f"or on a server: mesh intention create {gateway} {service}"
                )


def running_names(store: Store, node: str) -> Iterator[str]:
    """Yield the services, service accounts and gateways of a node, and the host names that `mesh expose` gave those."""
    for key in store.catalog.service_keys_on(node):
        instance = store.catalog.services[node, key]
        if is_from_kubernetes(instance):
            continue
        yield name_of(instance)
        if (workload := declared_identity(name_of(instance), instance.meta)).namespace:
            yield acl_name(workload)
        for entry in store.config.of_kind(RESOURCE) if instance.kind == "api-gateway" else ():
            host = entry.name.removeprefix(f"ListenerSet/{DEFAULT_NAMESPACE}/{SITE_PREFIX}")
            with suppress(ConfigError):
                if host != entry.name and _has_spec(document_of(entry), sites.listeners_spec(host, instance.service)):
                    yield SITE + host
