"""The names that belong to a host, and the permissions that they give to the host's own ACL token.

A name is a service or gateway (`web`), a published host name (`https://shop.example`), or a service account
(`/ns/shop/sa/web`). A host owns a name that it has claimed, or that an operator has granted to it. A pattern such as
`shop*` gives no permission itself: it only lets the host claim the names that it covers.

A host can give a name up only before it has used the name. Otherwise it could keep the name's certificate, and wait for
the next owner's callers and rules.
"""

import re
import shlex
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.names import is_identity_name
from mesh.errors import InvalidRequest, PermissionDenied
from mesh.model.catalog import SIDECAR_KIND, Service
from mesh.model.config.sites import SITE
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.reserved import is_server_service
from mesh.model.security.acl import AclOwner, GatewayScope, Rule
from mesh.model.security.users import PORT_GRANT
from mesh.model.security.workload_identity import ACL_PREFIX, DEFAULT_NAMESPACE
from mesh.names import fold

if TYPE_CHECKING:  # root's process needs this module, but not the store
    from mesh.state.tables.acl import AclTable

FORMER: Final = "(former)"  # not a valid node name; its row has the names that hosts have lost
NAMES_MAX: Final = 256  # of one host, and of one request

_SITE_ACL_PREFIX: Final = "/site/"
_LABEL: Final = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_SITE_NAME: Final = re.compile(rf"{SITE}(?=.{{1,240}}$)({_LABEL}\.)*{_LABEL}")
_ACCOUNT: Final = re.compile(rf"{ACL_PREFIX}[a-z0-9._-]{{1,63}}/sa/[a-z0-9._-]{{1,253}}")
_PATTERN: Final = re.compile(rf"[a-z0-9._-]{{0,255}}\*|{SITE}\*(\.{_LABEL}){{0,20}}|{ACL_PREFIX}[a-z0-9._-]{{1,63}}/\*")


def is_service(name: str) -> bool:
    """Return whether a name or a pattern is for services."""
    return "/" not in name


def has_site(names: Iterable[str]) -> bool:
    """Return whether a claim publishes a host name, whose key the owners of all its names can then obtain."""
    return any(name.startswith(SITE) for name in names)


def is_ownable(name: str) -> bool:
    """Return whether a case-folded name can belong to a host. A sidecar's name goes with that of its service."""
    if is_service(name):
        return is_identity_name(name) and not is_server_service(name) and not name.endswith(SIDECAR_SUFFIX)
    return name == PORT_GRANT or bool(_SITE_NAME.fullmatch(name) or _ACCOUNT.fullmatch(name))


def checked_names(names: Iterable[str], *, patterns: bool) -> tuple[str, ...]:
    """Return distinct case-folded names. Raise InvalidRequest if one cannot belong to a host."""
    found = tuple(dict.fromkeys(map(fold, names)))
    if len(found) > NAMES_MAX:
        raise InvalidRequest(f"the request has more than {NAMES_MAX} names")
    for name in found:
        if not (is_ownable(name) or (patterns and _PATTERN.fullmatch(name))):
            examples = f"web, shop*, {SITE}shop.example" if patterns else f"web, {SITE}shop.example"
            raise InvalidRequest(f"the name {name[:80]!r} is reserved or invalid; valid examples are {examples}")
    return found


def covers(pattern: str, name: str) -> bool:
    """Return whether a name or a pattern includes another. `*` stands for services only."""
    if "*" not in pattern:
        return pattern == name
    start, _, end = pattern.partition("*")
    return is_service(pattern) == is_service(name) and name.startswith(start) and name.endswith(end)


def owner_row(table: AclTable, node: str) -> AclOwner:
    """Return the names of a node, which may be none."""
    row = table.rows.get(("owner", fold(node)))
    return row if isinstance(row, AclOwner) else AclOwner(node=fold(node))


def owner_rows(table: AclTable) -> Iterator[AclOwner]:
    return (row for _, row in table.of_kind("owner") if isinstance(row, AclOwner))


def owned(row: AclOwner) -> set[str]:
    """Return the names that a node has claimed, or that were granted to it exactly."""
    return {*row.claimed, *(name for name in row.granted if "*" not in name)}


def may_accept_users(rows: Iterable[object], node: str) -> bool:
    """Return whether an operator has granted the users' gateway to a node."""
    return any(isinstance(row, AclOwner) and row.node == fold(node) and PORT_GRANT in row.granted for row in rows)


def with_names(row: AclOwner, *, claimed: Iterable[str] = (), granted: Iterable[str] = ()) -> AclOwner:
    return replace(
        row, claimed=tuple(sorted({*row.claimed, *claimed})), granted=tuple(sorted({*row.granted, *granted}))
    )


def without_names(row: AclOwner, patterns: Iterable[str]) -> AclOwner:
    """Return a row without the names and patterns that `patterns` cover."""
    gone = {name for pattern in patterns for name in (*row.claimed, *row.granted) if covers(pattern, name)}
    claimed, granted = (tuple(name for name in names if name not in gone) for names in (row.claimed, row.granted))
    adopted = {key: instance for key, instance in row.adopted.items() if name_of(instance) not in gone}
    return replace(row, claimed=claimed, granted=granted, adopted=adopted)


def name_of(service: Service) -> str:
    """Return the case-folded name under which a registration gets its certificate. A sidecar has its service's."""
    return fold((service.proxy.destination_service_name if service.proxy else "") or service.service)


def grant_command(names: Iterable[str], node: str) -> str:
    return shlex.join(("mesh", "service", "grant", *(f"{name}={node}" for name in names)))


def require_not_lost(row: AclOwner, name: str) -> None:
    """Raise PermissionDenied if a name was revoked from a server, and was not granted again."""
    if name in row.lost and not any(covers(pattern, name) for pattern in row.granted):
        advice = f"Run on a server: {grant_command([name], row.node)}"
        raise PermissionDenied(f"Permission denied: {name} was revoked from {row.node}. {advice}")


def owner_rules(row: AclOwner) -> Iterator[Rule]:
    """Yield the permissions that a host's token gets from the host's names."""
    for name in sorted(owned(row)):
        names = [name]
        if is_service(name):
            yield Rule("intention", name, is_prefix=False, level="write")
            names += (name + SIDECAR_SUFFIX, f"{ACL_PREFIX}{DEFAULT_NAMESPACE}/gateway/{name}")
            names.append(f"{_SITE_ACL_PREFIX}gateway/{name}")
        elif name.startswith(SITE):
            is_granted = any(covers(pattern, name) for pattern in row.granted)
            kinds = ("host", "granted") if is_granted else ("host",)
            names = [f"{_SITE_ACL_PREFIX}{kind}/{name.removeprefix(SITE)}" for kind in kinds]
        yield from (Rule("service", one, is_prefix=False, level="write") for one in names)


def has_site_permission(authorizer: AclAuthorizer, kind: str, name: str) -> bool:
    """Return whether the caller owns a `host` name or a `gateway`, or was `granted` a host name.

    A rule for all services does not count: it has never allowed writing a Gateway or a Secret.
    """
    actual = authorizer.actual
    is_general = actual.allows("service", "write", _SITE_ACL_PREFIX)
    return not is_general and actual.allows("service", "write", f"{_SITE_ACL_PREFIX}{kind}/{name}")


def delegated_rules(table: AclTable, scope: GatewayScope, rules: Iterable[Rule]) -> Iterable[Rule] | None:
    """Return the rules of a token that a host has created, or None if the host lacks a name that it stands for.

    `rules` are the token's own. A gateway's token gets the host's instead, which its scope then limits.
    """
    row = owner_row(table, scope.node)
    if scope.kind != SIDECAR_KIND:
        return owner_rules(row) if fold(scope.service) in owned(row) else None
    return rules if owned(row) >= {fold(name) for name in (scope.service, scope.service_account) if name} else None
