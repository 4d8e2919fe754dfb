"""The conditions under which a service name is free, so that a host may claim it without a grant.

A claim gives the host the name's certificate, its calls and its intentions. A name is therefore free only if nothing in
the datacenter refers to it: a rule that admits a service which does not run yet would otherwise admit the first host
that asks. The exception is what the claiming host controls anyway, such as the callers of its own services.
"""

import re
from collections.abc import Collection, Iterator
from typing import Final

from mesh.acl.owners import FORMER, covers, name_of, owned, owner_row, owner_rows
from mesh.errors import format_list
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.security.acl import AclPolicy, AclRole, AclToken
from mesh.model.security.workload_identity import NAMESPACE_KEY
from mesh.names import fold, qualified_name, split_qualified_name
from mesh.state.store import Store

_OWNERS_SHOWN: Final = 5
# Every other field counts as a reference, so that a new kind of rule reserves its names without a change here.
_NO_REFERENCES: Final = frozenset(("source", "notes", "kind", "group", "type", "protocol", "gatewayclassname", "key"))
_IDENTITY_FIELDS: Final = ("principals", "notprincipals", "serviceaccounts", "notserviceaccounts", "values")
_DNS_NAME: Final = re.compile(r"(?<![\w-])([\w-]+)\.(?:[\w-]+\.svc|service|virtual|connect)\b")
_TEXT_LENGTH_MAX: Final = 1024  # a longer string is a certificate or a page


def owner_reason(store: Store, name: str, ignored: Collection[str] = ()) -> str:
    """Return why a name is taken by an owner, a former owner or a grant, except those of the `ignored` nodes, or ""."""
    rows = sorted((row for row in owner_rows(store.acl) if row.node not in ignored), key=lambda row: row.node)
    if owners := [row.node for row in rows if row.node != FORMER and name in owned(row)]:
        return f"it belongs to {format_list(owners, _OWNERS_SHOWN)}"
    if name in owner_row(store.acl, FORMER).claimed:
        return "it has belonged to a host before"
    grants = [(row.node, row.granted) for row in rows]
    tokens = (entry for entry in store.admissions.others.values() if entry.uses_left)
    grants += ((f"the join token {token.token_id}", token.services) for token in tokens)
    for holder, patterns in grants:
        for pattern in patterns:
            if covers(pattern, name) and pattern not in ("*", "https://*"):  # these would leave no name free
                return f"{pattern} is granted to {holder}"
    return ""


def service_reason(store: Store, name: str, node: str) -> str:
    """Return what in this datacenter refers to a case-folded service name, or "" if nothing does.

    `node` is the claiming host. It is "" for a host of another datacenter, which reads the primary's rules itself.
    """
    if "." in name:
        return "routes and server names read it as a subset of another service"
    own = owned(owner_row(store.acl, node)) if node else set()
    reasons = (
        _in_catalog(store, name, node),
        _in_labels(store, name, node),
        _in_rules(store, name, own, with_replicas=bool(node)),
        _in_acls(store, name),
    )
    return next((reason for found in reasons for reason in found), "")


def _in_catalog(store: Store, name: str, node: str) -> Iterator[str]:
    short, namespace = split_qualified_name(name)
    for (at, _), instance in store.catalog.services.items():
        if name == name_of(instance) or fold(instance.service) in (name, name + SIDECAR_SUFFIX):
            yield f"it is registered on {at}"
        if declared := fold(instance.meta.get(NAMESPACE_KEY, "")):
            if short != name and declared == namespace:
                yield f"it is a name in the namespace {namespace}"
            if name_of(instance) == qualified_name(name, declared):  # rules call that service by its short name
                yield f"it is the name of a service in the namespace {declared}"
        for upstream in instance.proxy.upstreams if instance.proxy is not None and at != node else ():
            if fold(upstream.destination_name) == name and not upstream.destination_peer:
                yield f"{name_of(instance)} on {at} calls it"


def _in_labels(store: Store, name: str, node: str) -> Iterator[str]:
    for row in owner_rows(store.acl):
        for caller, targets in row.upstreams.items():
            if name in targets and row.node != node:
                yield f"{caller} on {row.node} calls it"


def _in_rules(store: Store, name: str, own: set[str], *, with_replicas: bool) -> Iterator[str]:
    for (destination, source), rule in store.intentions.rows.items():
        if name in (source, destination) and destination not in own and (with_replicas or not rule.is_replicated):
            yield f"the intention {rule.source} => {rule.destination} names it"
    short = split_qualified_name(name)[0]
    for entry in store.config.rows.values():
        if with_replicas or not entry.is_replicated:
            names, patterns = references_in(entry)
            spellings = {name, short} if entry.kind == RESOURCE else {name}
            if not names.isdisjoint(spellings) or any(covers(pattern, name) for pattern in patterns):
                yield f"{display_name(entry)} names it"
    for query in store.prepared_queries.rows.values():
        if fold(query.service.service) == name:
            yield "a prepared query names it"


def _in_acls(store: Store, name: str) -> Iterator[str]:
    for row in store.acl.rows.values():
        if isinstance(row, AclPolicy):
            for rule in row.rules:
                pattern = fold(rule.name) + "*" * rule.is_prefix
                is_specific = rule.resource in ("service", "intention") and rule.name and rule.level != "read"
                if is_specific and covers(pattern, name):
                    yield f"the ACL policy {row.name} has a rule for it"
        elif isinstance(row, AclToken | AclRole):
            grants = row.grants
            named = (
                *(one.service for one in grants.service_identities),
                *(one.name for one in grants.templated_policies if one.template != "builtin/node"),
            )
            if name in map(fold, named):
                yield "an ACL token or role has its identity"


def display_name(entry: ConfigEntry) -> str:
    return entry.name.replace("/", " ", 1) if entry.kind == RESOURCE else f"{entry.kind} {entry.name}"


def references_in(entry: ConfigEntry) -> tuple[frozenset[str], frozenset[str]]:
    """Return the case-folded strings in an entry that may name a service or a host, and its patterns for callers."""
    cache: dict[str, tuple[frozenset[str], frozenset[str]]] = entry.__dict__
    if "references" not in cache:
        names, patterns = {fold(entry.name)}, set()
        for field, text in _strings(entry.body, ""):
            last = text.rpartition("/")[2].partition("@")[0].partition(":")[0].removesuffix(".")
            names.update(_DNS_NAME.findall(text))
            if "*" in last and field in _IDENTITY_FIELDS:
                patterns.add(last)
            elif not text.startswith("/"):
                names.add(last)
                if field in ("target", "backendrefs", "backendref"):  # `subset.service`
                    names.add(last.rpartition(".")[2])
        cache["references"] = frozenset(names), frozenset(patterns - {"*"})  # `*` admits the host's other services too
    return cache["references"]


def _strings(value: object, field: str) -> Iterator[tuple[str, str]]:
    """Yield each string with the name of its field. A reference's `name` counts as the reference's field."""
    if isinstance(value, str) and len(value) <= _TEXT_LENGTH_MAX:
        yield field, fold(value)
    elif isinstance(value, dict):
        for key, item in value.items():
            if isinstance(item, dict | list | tuple) or fold(str(key)) not in _NO_REFERENCES:
                yield from _strings(item, field if key == "name" else fold(str(key)))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _strings(item, field)
