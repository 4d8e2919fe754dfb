"""The stored form of resources: config entries of kind `resource`, named by kind, namespace and name.

Agents translate them. The state machine does not validate them, so servers of different versions agree.
"""

from collections.abc import Callable
from functools import wraps
from typing import cast

import msgspec

from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.rules.traffic.fields import Table
from mesh.rules.traffic.sources import Source
from mesh.state.migrations.resources import plain_entry

MESH_CONFIG = "MeshConfig"  # mesh-wide settings, whose manifest has no kind
UNREADABLE = "this agent is too old to read it"  # the note of a resource whose spec is unknown

_BY_NAMESPACE = "by_namespace"  # stored in each policy unless it `ignores_namespaces`
_POLICY = "AuthorizationPolicy"
_CACHED = "document"  # in the `__dict__` of an entry


class Document(msgspec.Struct, frozen=True, dict=True):
    """An accepted resource. `spec` and `annotations` have the parts that take effect, and `source` is its text.

    `notes` describe the fields that have no effect or were dropped. `dry_run` marks an AuthorizationPolicy that is
    evaluated but not enforced, and `ignores_namespaces` one whose denials match a principal's name in any namespace.
    `ignored` has the positions of the notes about parts without effect, or is None if their wording identifies them.
    `by_operator` marks a Telemetry whose writer was authorized to override the labels that name a workload.
    """

    kind: str
    name: str
    namespace: str = "default"
    spec: dict[str, object] = {}
    source: str = ""
    notes: tuple[str, ...] = ()
    dry_run: bool = False
    ignores_namespaces: bool = False
    annotations: dict[str, str] = {}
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


def once_per_version[ResultT](parse: Callable[[Document], ResultT]) -> Callable[[Document], ResultT]:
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
    for name in ("annotations", "dry_run", "by_operator"):
        if not body[name]:
            del body[name]
    if document.ignored is None:
        del body["ignored"]
    if not body.pop("ignores_namespaces") and document.kind == _POLICY:
        body[_BY_NAMESPACE] = True
    return ConfigEntry(RESOURCE, document.key, body)


def document_of(entry: ConfigEntry) -> Document:
    """Return the resource stored in an entry. If only a later release can read it, return just its identity."""
    cache: dict[str, Document] = entry.__dict__
    if _CACHED not in cache:
        cache[_CACHED] = _read_document(entry)
    return cache[_CACHED]


def _read_document(entry: ConfigEntry) -> Document:
    body = plain_entry(entry).body  # the agents and the state of PREVIOUS have other forms
    if body.get("kind") == _POLICY:
        body = {**body, "ignores_namespaces": _BY_NAMESPACE not in body}
    try:
        return msgspec.convert(body, Document)
    except msgspec.ValidationError:
        kind, namespace, name = entry.name.split("/", 2) if entry.name.count("/") > 1 else ("", "", entry.name)
        return Document(kind, name, namespace, notes=(UNREADABLE,))
