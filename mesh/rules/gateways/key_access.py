"""The conditions under which a proxy obtains the private key of a certificate, stored or in a file.

A proxy's registration chooses its labels and its namespace, so being selected by a gateway proves nothing. The key
of a Secret therefore needs a permission of its own. A Consul gateway names its service, and that name is enough.
The permission for a Gateway API `Gateway` covers the keys of its listeners, which ReferenceGrants may supply from other
namespaces.

The Secrets of logins are guarded like keys. The permission for a `Gateway` covers those of its routes. Any policy can
name any login provider, so it covers a provider's Secret only in its own namespace or with a ReferenceGrant.

A key in a file of a DestinationRule needs a permission if the rule reaches the proxy only through labels that it chose.
A listener's files need none here, because `entitlement` decides which listeners an instance serves.

Root registers a unit's sidecar. A key that the labels of the unit's application select is requested with the
application's token instead (`mesh.model.security.authors`).
"""

import posixpath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.catalog import SIDECAR_KIND, Service
from mesh.model.security.authors import authorized_name
from mesh.model.security.private_keys import INLINE_CERTIFICATE
from mesh.model.security.workload_identity import ACL_PREFIX, FILE_ACL_PREFIX, acl_name, declared_identity
from mesh.names import short_name
from mesh.rules.effective.authored import operator_labels
from mesh.rules.effective.config import EffectiveConfig
from mesh.rules.gateways.model import Gateway, GatewaySet
from mesh.rules.resources.gateway_api.parents import GATEWAY
from mesh.rules.resources.names import DEFAULT_NAMESPACE, labels_of, meta_namespace, selects
from mesh.rules.traffic.credentials import CredentialRef
from mesh.rules.traffic.ports import tls_of
from mesh.rules.traffic.service_resources import service_label
from mesh.rules.traffic.sources import Source
lazy from mesh.filters.login.render import used_logins
lazy from mesh.rules.gateways.compiler import gateway_labels, served_by
lazy from mesh.rules.gateways.gateway_api.references import references_of

# `any`: wherever the proxy presents the certificate. `gateway`: only at the listeners of the Gateway of its name.
KeyUse = Literal["any", "gateway"]


def require_key_permission(authorizer: AclAuthorizer, proxy: Service, ref: CredentialRef) -> KeyUse:
    """Return the use for which the token that registered the proxy may have the key, or raise PermissionDenied."""
    # The catalog may get the mark of a unit's sidecar only after its application has requested a key.
    is_workload = proxy.proxy is not None and proxy.proxy.is_host_workload
    authorizer.require("service", "write", _service_of(proxy) if is_workload else authorized_name(proxy))
    if ref.kind == INLINE_CERTIFICATE:
        return "any"
    secret, namespace = f"{ACL_PREFIX}{ref.namespace}/secret/{ref.name}", meta_namespace((proxy.meta,))
    gateway = f"{ACL_PREFIX}{namespace}/gateway/{short_name(proxy.service, namespace)}"
    if not authorizer.actual.allows("service", "write", secret) and authorizer.actual.allows(
        "service", "write", gateway
    ):
        return "any" if authorizer.unrecorded.allows("service", "write", secret) else "gateway"
    authorizer.require("service", "write", secret)
    return "any"


def keys_of_application(config: EffectiveConfig, proxy: Service) -> set[CredentialRef]:
    """Return the client certificates that a unit presents to some host only because of its application's labels."""
    granted = operator_labels(proxy)
    if granted is None:
        return set()
    chosen, of_operator = (
        {(host, ref) for host, ref, _selector in _origination_credentials(config, labels, is_sidecar=True)}
        for labels in (labels_of(_service_of(proxy), proxy.meta, proxy.tags), granted)
    )
    return {ref for _host, ref in chosen - of_operator}


class FileKeyRule(NamedTuple):
    """The names on which a token needs service:write for the key in a file, or "" if it needs none.

    `to_use` applies while the agent's workers hold the key, and `to_receive` to an xDS stream, which reveals it.
    """

    to_use: str = ""
    to_receive: str = ""


def file_key_rules(
    config: EffectiveConfig, proxy: Service, refs: Iterable[CredentialRef]
) -> dict[CredentialRef, FileKeyRule]:
    """Return the rules for those of a proxy's client certificates that are in files.

    A token proves the name of its service, and may have the permission for a namespace. A rule that selects that name
    gives the key to the service. A rule without a selector lets every caller use the key, but gives it to none.
    """
    files = [ref for ref in refs if ref.kind == "files"]
    if not files:
        return {}
    name, namespace = _service_of(proxy), meta_namespace((proxy.meta,))
    to_use, to_receive = ({ref: _file_acl_name(ref) for ref in files} for _ in range(2))
    proofs = {namespace: acl_name(declared_identity(name, proxy.meta)), DEFAULT_NAMESPACE: ""}  # the latter prevails
    for inside, needed in sorted(proofs.items(), key=lambda proof: not proof[1]):
        labels = labels_of(name, {**proxy.meta, "namespace": inside}, proxy.tags)
        for _host, ref, selector in _origination_credentials(config, labels, is_sidecar=False):
            if selector.get("app") in (name, short_name(name, inside)):
                to_use[ref] = to_receive[ref] = needed
            elif not selector:
                to_use[ref] = needed
    return {ref: FileKeyRule(to_use[ref], to_receive[ref]) for ref in files}


def require_file_key(authorizer: AclAuthorizer, ref: CredentialRef, needed: str) -> None:
    """Raise PermissionDenied unless the token has `needed`, a name from a `FileKeyRule`, or the file's permission."""
    if needed and not authorizer.actual.allows("service", "write", needed):
        authorizer.require("service", "write", _file_acl_name(ref))


def _file_acl_name(ref: CredentialRef) -> str:
    return FILE_ACL_PREFIX + posixpath.normpath(ref.key_file).lstrip("/")


def refers_to(
    config: EffectiveConfig, gateways: GatewaySet, proxy: Service, ref: CredentialRef, use: KeyUse = "any"
) -> bool:
    """Return whether the proxy presents the certificate, at a listener or to an upstream."""
    served = served_by(proxy, gateways.gateways) if proxy.kind != SIDECAR_KIND else ()
    if use == "gateway":  # only the Gateway API names both a service and its namespace
        served = tuple(one for one in served if one.selector is None and one.namespace)
    if ref.part:
        return ref in _login_secrets(config, proxy, served, use)
    if use == "gateway":
        return ref in _listener_credentials(served)
    labels = labels_of(_service_of(proxy), proxy.meta, proxy.tags)
    originating = _origination_credentials(config, labels, is_sidecar=proxy.kind == SIDECAR_KIND)
    return ref in _listener_credentials(served) or any(ref == used for _host, used, _selector in originating)


def _login_secrets(
    config: EffectiveConfig, proxy: Service, served: Sequence[Gateway], use: KeyUse
) -> Iterator[CredentialRef]:
    """Yield the Secrets of a gateway's logins."""
    if not served:
        return
    workload = config.workload(proxy.service, gateway_labels(proxy), proxy.kind)
    used = used_logins(config, workload, (host for one in served for own in one.listeners for host in own.hosts))
    yield from used.of_rules
    grants, gateway = references_of(config.documents.values()), Source(GATEWAY, "", meta_namespace((proxy.meta,)))
    for ref in (one.credential for one in used.providers):
        if use == "any" or grants.denial(gateway, Source(ref.kind, ref.name, ref.namespace)) is None:
            yield ref


def _service_of(proxy: Service) -> str:
    return proxy.proxy.destination_service_name if proxy.kind == SIDECAR_KIND and proxy.proxy else proxy.service


def _listener_credentials(gateways: Iterable[Gateway]) -> Iterator[CredentialRef]:
    for gateway in gateways:
        for listener in gateway.listeners:
            yield from listener.tls.certificates if listener.tls else ()


def _origination_credentials(
    config: EffectiveConfig, labels: Mapping[str, str], *, is_sidecar: bool
) -> Iterator[tuple[str, CredentialRef, Mapping[str, str]]]:
    """Yield the host, the client certificate and the selector of each DestinationRule for the calls of a proxy."""
    seen = config.seen_from(labels["namespace"])
    for resources in (one for same_name in config.resources.values() for one in same_name):
        if not (resources.selected or resources.destinations or resources.inherited):
            continue
        service = seen.service(host := service_label(resources.service))
        policies = [(one.policy, one.selector) for one in service.selected_policies if selects(one.selector, labels)]
        policies += ((one.value, {}) for one in service.policies.values())
        for tls, selector in ((tls, selector) for policy, selector in policies for tls in tls_of(policy)):
            if tls.client is not None:
                yield host, tls.client, selector
            elif tls.mode == "mutual" and tls.secret and not (is_sidecar and tls.is_for_gateways):
                yield host, CredentialRef("Secret", tls.secret, labels["namespace"]), selector
