"""Conversion of consul-k8s' custom resources to config entries.

A resource's `spec` has the entry's fields in camel case, which the decoder of entries accepts. Only names need
converting: a service and its namespace become the catalog's qualified name.
"""

import copy
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from mesh.errors import ConfigError, InvalidField
from mesh.model.config.config_entry import SERVICE_INTENTIONS
from mesh.model.intentions.intention import WILDCARD, namespace_destination
from mesh.model.security.users import is_user_name
from mesh.names import qualified_name
from mesh.rules.resources.names import DEFAULT_NAMESPACE, ROOT_NAMESPACE

Json = dict[str, Any]

GROUP: Final = "consul.hashicorp.com"
VERSION: Final = "v1alpha1"
# The kind of config entry for each kind of resource. An entry depends only on those above it.
ENTRY_KINDS: Final = {
    "Mesh": "mesh",
    "ProxyDefaults": "proxy-defaults",
    "JWTProvider": "jwt-provider",
    "ServiceDefaults": "service-defaults",
    "ServiceResolver": "service-resolver",
    "ServiceSplitter": "service-splitter",
    "ServiceRouter": "service-router",
    "ServiceIntentions": SERVICE_INTENTIONS,
    "IngressGateway": "ingress-gateway",
    "TerminatingGateway": "terminating-gateway",
    "ExportedServices": "exported-services",
}
# By kind, the paths of the objects that name a service. `*` stands for all items of a list or a map.
_REFERENCES: Final = {
    "ServiceDefaults": ("upstreamConfig.overrides.*.name",),
    "ServiceResolver": ("redirect.service", "failover.*.service", "failover.*.targets.*.service"),
    "ServiceSplitter": ("splits.*.service",),
    "ServiceRouter": ("routes.*.destination.service",),
    "ServiceIntentions": ("sources.*.name",),
    "IngressGateway": ("listeners.*.services.*.name",),
    "TerminatingGateway": ("services.*.name",),
    "ExportedServices": ("services.*.name",),
}
_ADVICE: Final = {
    "ControlPlaneRequestLimit": "set `limits.request_limits` in the agent configuration",
    "GatewayClassConfig": "remove it, and the `parametersRef` of its GatewayClass",
    "GatewayPolicy": "use a RequestAuthentication and an AuthorizationPolicy whose `targetRefs` name the Gateway",
    "MeshService": "name the service in the route's `backendRefs`",
    "PeeringAcceptor": "run `mesh peering generate-token`",
    "PeeringDialer": "run `mesh peering establish`",
    "RateLimit": "set `limits.request_limits` in the agent configuration",
    "Registration": "use a ServiceEntry, or `PUT /v1/catalog/register`",
    "RouteAuthFilter": "use a RequestAuthentication and an AuthorizationPolicy whose `targetRefs` name the Gateway",
    "RouteRetryFilter": "set `retry` in the route's rule",
    "RouteTimeoutFilter": "set `timeouts` in the route's rule",
    "SamenessGroup": "list the peers in the `failover` of a ServiceResolver",
}
_CATALOG_NAMESPACES: Final = (DEFAULT_NAMESPACE, ROOT_NAMESPACE, "mesh-system")  # these qualify no names
_TOP: Final = ("apiVersion", "kind", "metadata", "spec", "status")
_LABEL: Final = re.compile(r"[a-z0-9](?:[-a-z0-9]*[a-z0-9])?")


def applied_entry(manifest: Mapping[str, Any], namespace: str = "") -> tuple[Json, tuple[str, ...]]:
    """Return the config entry and the notes for a manifest of `mesh apply`. Raise ConfigError if it is invalid.

    `namespace` is that of `-n`. ACLs decide what the caller may configure, so the namespace only qualifies names.
    """
    kind, metadata, spec = str(manifest.get("kind")), manifest.get("metadata"), manifest.get("spec") or {}
    if kind not in ENTRY_KINDS:
        advice = _ADVICE.get(kind, f"the supported kinds of {GROUP} are {', '.join(ENTRY_KINDS)}")
        raise ConfigError(f"{kind} is not supported: {advice}")
    if manifest["apiVersion"] != f"{GROUP}/{VERSION}":
        raise InvalidField("apiVersion", f"{manifest['apiVersion']} is not {GROUP}/{VERSION}")
    if unknown := sorted(manifest.keys() - set(_TOP)):
        raise ConfigError(f"{unknown[0]!r}: unknown field; valid fields are {', '.join(_TOP)}")
    if not isinstance(metadata, Mapping) or not isinstance(metadata.get("name"), str) or not isinstance(spec, Mapping):
        raise ConfigError("the resource needs `metadata.name`, and its `spec` must be an object")
    own = str(metadata.get("namespace") or namespace or DEFAULT_NAMESPACE)
    if not _LABEL.fullmatch(own):
        raise InvalidField("metadata.namespace", f"{own!r} is not a valid namespace")
    if namespace not in ("", own):
        raise InvalidField("metadata.namespace", f"{own} does not match -n {namespace}; change one of them")
    is_mesh_wide = own in _CATALOG_NAMESPACES or not kind.startswith("Service")
    entry = config_entry_of(kind, metadata["name"], own, spec, is_mesh_wide=is_mesh_wide, is_confined=False)
    note = f"a service `NAME` in this resource means `NAME_{own}`; remove its namespace to use the names as they are"
    return entry, () if is_mesh_wide else (note,)


def config_entry_of(
    kind: str, name: str, namespace: str, spec: Mapping[str, Any], *, is_mesh_wide: bool, is_confined: bool = True
) -> Json:
    """Return the input form of a resource's config entry. Raise ConfigError if it exceeds its namespace.

    With `is_mesh_wide`, the resource may configure anything, and a name without a namespace is the catalog's name.
    Without `is_confined`, it may configure the services of other namespaces.
    """
    body: Json = copy.deepcopy(dict(spec))
    if reserved := sorted(key for key in body if key.replace("_", "").lower() in ("kind", "name", "meta")):
        raise InvalidField(f"spec.{reserved[0]}", "unknown field")
    home = DEFAULT_NAMESPACE if is_mesh_wide else namespace
    entry_name = name
    if kind.startswith("Service"):
        own_namespace = home
        if kind == "ServiceIntentions":
            name, own_namespace = _destination(
                body.pop("destination", None), home, may_be_global=is_mesh_wide or not is_confined
            )
        is_namespace = kind == "ServiceIntentions" and is_confined and name == WILDCARD != own_namespace
        if (
            is_confined
            and not is_mesh_wide
            and (own_namespace != namespace or not (is_namespace or _LABEL.fullmatch(name)))
        ):
            raise ConfigError(
                f"a {kind} in {namespace} can configure only one Service of that namespace, not {name!r} in "
                f"{own_namespace}; create it in that Service's namespace, or in Mesh's"
            )
        if is_namespace:
            entry_name = _namespace_entry(own_namespace, body)
        else:
            entry_name = _qualified_name(name, own_namespace, "spec.destination")
    elif not is_mesh_wide:
        raise ConfigError(f"a {kind} affects the whole mesh; create it in Mesh's namespace or in istio-system")
    for path in _REFERENCES.get(kind, ()):
        *steps, field = path.split(".")
        for where, reference in _objects_at(body, steps, "spec"):
            if kind == "TerminatingGateway" and reference.pop("secretRef", None):
                raise InvalidField(
                    f"{where}.secretRef",
                    "Mesh does not watch this Secret; remove the field, and keep the files of "
                    "`caFile`, `certFile` and `keyFile`",
                )
            _qualify(reference, field, name if field == "service" else "", home, where)
    return {"Kind": ENTRY_KINDS[kind], "Name": entry_name, **body}


def _namespace_entry(namespace: str, spec: Json) -> str:
    """Return the entry for all Services of a namespace. It can only allow."""
    advice = "an intention for a whole namespace can only allow; restrict its callers with an AuthorizationPolicy"
    if not _LABEL.fullmatch(namespace):
        raise InvalidField("spec.destination.namespace", "it is not the name of a namespace")
    if jwt := next((key for key in spec if key.lower() == "jwt"), ""):
        raise InvalidField(f"spec.{jwt}", advice)
    for where, source in _objects_at(spec, ["sources", "*"], "spec"):
        if source.get("action") != "allow" or source.get("permissions"):
            raise InvalidField(where, advice)
    return namespace_destination(namespace)


def _destination(given: object, namespace: str, *, may_be_global: bool) -> tuple[str, str]:
    if not isinstance(given, dict) or not isinstance(given.get("name"), str) or given.keys() - {"name", "namespace"}:
        raise InvalidField("spec.destination", "it must have a `name`, and may have a `namespace`")
    is_all = given["name"] == WILDCARD and namespace == DEFAULT_NAMESPACE and may_be_global
    return given["name"], str(given.get("namespace") or (WILDCARD if is_all else namespace))


def _qualify(reference: Json, field: str, own_name: str, own_namespace: str, where: str) -> None:
    """Replace a reference's name and namespace with the qualified name. Without a name it means `own_name`."""
    # The decoder of entries ignores case, so another spelling would name a service that is not qualified.
    if misspelled := [key for key in reference if key != field and key.replace("_", "").lower() == field]:
        raise InvalidField(f"{where}.{misspelled[0]}", f"unknown field; write `{field}`")
    if reference.get("partition") in ("", DEFAULT_NAMESPACE):
        del reference["partition"]
    namespace = str(reference.pop("namespace", None) or "")
    if name := str(reference.get(field) or (own_name if namespace else "")):
        reference[field] = _qualified_name(name, namespace or (WILDCARD if name == WILDCARD else own_namespace), where)


def _qualified_name(name: str, namespace: str, where: str) -> str:
    if (name == WILDCARD) != (namespace == WILDCARD):
        raise InvalidField(
            where, "`*` stands for all services of all namespaces; name each service, or use an AuthorizationPolicy"
        )
    return name if name == WILDCARD or is_user_name(name) else qualified_name(name, namespace)


def _objects_at(value: object, steps: list[str], where: str) -> Iterator[tuple[str, Json]]:
    """Yield each object at a path, with its own path. Raise ConfigError for what the decoder would reinterpret."""
    if value is None:
        return
    if steps[:1] == ["*"] and isinstance(value, list):
        for number, item in enumerate(value):
            yield from _objects_at(item, steps[1:], f"{where}[{number}]")
    elif not isinstance(value, dict):
        raise InvalidField(where, "the value has the wrong type")
    elif not steps:
        yield where, value
    else:
        for key, member in value.items():
            if steps[0] in ("*", key):
                yield from _objects_at(member, steps[1:], f"{where}.{key}")
            elif key.replace("_", "").lower() == steps[0].lower():
                raise InvalidField(f"{where}.{key}", f"unknown field; write `{steps[0]}`")
