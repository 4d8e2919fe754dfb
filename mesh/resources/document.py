"""The stored form of resources: config entries of kind `resource`, named by kind, namespace and name.

Agents translate them. The state machine does not validate them, so servers of different versions agree.
"""

from collections.abc import Callable
from functools import wraps
from typing import TypeVar, cast

import msgspec

from mesh.filters.ext_authz.stored import PROVIDER_SPEC, spec_without_provider
from mesh.model.canary import CONNECTIONS_SPEC
from mesh.model.config_entry import RESOURCE, ConfigEntry
from mesh.resources.gateway_api.parents import ROUTE_KINDS, older_route_spec
from mesh.resources.istio.authorization_older import older_spec
from mesh.resources.istio.binding import sidecar_spec
from mesh.traffic.fields import Table
from mesh.traffic.sources import Source

MESH_CONFIG = "MeshConfig"  # mesh-wide settings, whose manifest has no kind
UNREADABLE = "this agent is too old to read it"  # the note of a resource whose spec is unknown

# Releases without dry runs enforce whatever is in `spec`. They find a policy there that has no effect.
_DRY_RUN_SPEC = "dry_run_spec"
# Likewise for releases whose callers have no namespace: `spec` holds a stricter policy that they can read. For releases
# without gateways, it holds the part of a route that is for sidecars.
_FULL_SPEC = "full_spec"
_BY_NAMESPACE = "by_namespace"  # marks a policy that was written for callers with namespaces
_POLICY = "AuthorizationPolicy"
_ROUTES = "VirtualService"
_CACHED = "document"  # in the `__dict__` of an entry

ResultT = TypeVar("ResultT")


class Document(msgspec.Struct, frozen=True, dict=True):
    """An accepted resource. `spec` and `annotations` have the parts that take effect, and `source` is its text.

    `notes` describe the fields that have no effect or were dropped. `dry_run` marks an AuthorizationPolicy that is
    evaluated but not enforced, and `predates_namespaces` one that a release stored which ignored the namespace in a
    principal. `reviewed` marks a resource that earlier releases read differently, if it was applied with its current
    meaning. `ignored` has the positions of the notes about parts without effect. It is None if the notes have the
    wording of 0.4.0, whose servers reject a team's resource that has an unknown field. `by_operator` marks a
    Telemetry whose writer was authorized to override the labels that name a workload.
    """

    kind: str
    name: str
    namespace: str = "default"
    spec: dict[str, object] = {}
    source: str = ""
    notes: tuple[str, ...] = ()
    dry_run: bool = False
    predates_namespaces: bool = False
    annotations: dict[str, str] = {}
    reviewed: bool = False
    ignored: tuple[int, ...] | None = None
    by_operator: bool = False

    @property
    def key(self) -> str:
        """The unique key of the resource: `kind/namespace/name`."""
        return f"{self.kind}/{self.namespace}/{self.name}"

    @property
    def origin(self) -> Source:
        """The resource as the source of configuration values."""
        return Source(self.kind, self.name, self.namespace)

    @property
    def table(self) -> Table:
        """A reader for `spec` whose errors name fields by their path in the manifest."""
        return Table(self.spec, "spec" if self.kind != MESH_CONFIG else MESH_CONFIG)


def once_per_version(parse: Callable[[Document], ResultT]) -> Callable[[Document], ResultT]:
    """Cache a function's result in the resource, whose versions are immutable. No caller may change the result."""
    key = f"{parse.__module__}.{parse.__name__}"

    @wraps(parse)
    def cached(document: Document) -> ResultT:
        if key not in document.__dict__:
            document.__dict__[key] = parse(document)
        return cast(ResultT, document.__dict__[key])

    return cached


def with_create_index(entry: ConfigEntry, index: int) -> ConfigEntry:
    """Return a copy of an entry that shares its parsed resource."""
    copy = msgspec.structs.replace(entry, create_index=index)
    if entry.kind == RESOURCE:
        copy.__dict__[_CACHED] = document_of(entry)
    return copy


def entry_of(document: Document) -> ConfigEntry:
    """Return the config entry that stores a resource."""
    body = msgspec.to_builtins(document)
    for name in ("annotations", "reviewed", "by_operator"):
        if not body[name]:
            del body[name]  # the entry stays as earlier releases wrote it
    if document.ignored is None:
        del body["ignored"]
    if not body.pop("predates_namespaces") and document.kind == _POLICY:
        body[_BY_NAMESPACE] = True
    if (failing := spec_without_provider(document.kind, body["spec"])) is not None:
        body |= {"spec": failing, PROVIDER_SPEC: body["spec"]}
    if document.kind == "Canary" and document.spec.get("connections"):
        body |= {"spec": {"host": document.spec.get("host")}, CONNECTIONS_SPEC: body["spec"]}
    if body.pop("dry_run"):
        body |= {"spec": {"action": "DENY"}, _DRY_RUN_SPEC: body["spec"]}
    elif (older := _older_spec(document, body["spec"])) is not None:
        body |= {"spec": older, _FULL_SPEC: body["spec"]}
    return ConfigEntry(RESOURCE, document.key, body)


def _older_spec(document: Document, spec: dict[str, object]) -> dict[str, object] | None:
    if document.kind == "Telemetry" and "targetRefs" in spec:
        return {}  # they would apply it to the whole namespace
    if document.kind in ROUTE_KINDS:
        return older_route_spec(spec)
    if document.kind == _ROUTES:
        return sidecar_spec(spec, document.namespace)
    if document.kind == "DestinationRule" and "workloadSelector" in spec:
        return {"host": spec.get("host"), "exportTo": ["~"]}  # earlier releases would apply it to every caller
    return older_spec(spec) if document.kind == _POLICY else None


def document_of(entry: ConfigEntry) -> Document:
    """Return the resource stored in an entry. If only a later release can read it, return just its identity."""
    cache: dict[str, Document] = entry.__dict__
    if _CACHED not in cache:
        cache[_CACHED] = _read_document(entry)
    return cache[_CACHED]


def _read_document(entry: ConfigEntry) -> Document:
    body = entry.body
    if _DRY_RUN_SPEC in body:
        body = {**body, "spec": body[_DRY_RUN_SPEC], "dry_run": True}
    if body.get("kind") == _POLICY:
        spec = body.get(_FULL_SPEC, body.get("spec", {}))
        body = {**body, "spec": spec, "predates_namespaces": _BY_NAMESPACE not in body}
    elif _FULL_SPEC in body:
        body = {**body, "spec": body[_FULL_SPEC]}
    for key in (PROVIDER_SPEC, CONNECTIONS_SPEC):
        if key in body:
            body = {**body, "spec": body[key]}
    try:
        return msgspec.convert(body, Document)
    except msgspec.ValidationError:
        kind, namespace, name = entry.name.split("/", 2) if entry.name.count("/") > 1 else ("", "", entry.name)
        return Document(kind, name, namespace, notes=(UNREADABLE,))
