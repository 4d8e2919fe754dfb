"""The ACL authorizer, which decides whether a token's rules allow an access. It is built once per token.

Rules for the same name, or for the same prefix, combine as in Consul: deny > write > list > read. An exact rule then
takes precedence over all prefix rules, and a longer prefix over a shorter one. If no rule matches, the default policy
applies.
"""

import json
import re
import shlex
from collections.abc import Iterable
from typing import Final, Literal, get_args

from mesh.errors import PermissionDenied
from mesh.model.security.acl import Default, Resource, Rule
from mesh.names import fold

Access = Literal["read", "list", "write"]

RESOURCES: Final[tuple[Resource, ...]] = get_args(Resource)
WITHOUT_NAMES: Final[frozenset[Resource]] = frozenset({"acl", "keyring", "mesh", "operator", "peering"})
"""The resource types whose rules take no name."""

_IN_ANY_CASE: Final[frozenset[Resource]] = frozenset({"agent", "intention", "node", "query", "service", "session"})
"""The resource types with case-insensitive names. Rules must ignore case too, or a different case would bypass them."""

_STRENGTH: Final[dict[str, int]] = {"deny": 0, "read": 1, "list": 2, "write": 3}
_PRECEDENCE: Final = (_STRENGTH["read"], _STRENGTH["list"], _STRENGTH["write"], _STRENGTH["deny"])  # the last wins
_ACCESSOR: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")

type _Merged = dict[tuple[str, bool], int]  # access level by (name, is_prefix)


class _Table:
    """The ACL rules for one resource type. Access levels are numbers: 0 is deny, 1 read, 2 list and 3 write."""

    __slots__ = ("_default", "_exact", "_lengths", "_prefixes")

    def __init__(self, merged: _Merged, default: int) -> None:
        self._exact = {name: strength for (name, is_prefix), strength in merged.items() if not is_prefix}
        self._prefixes = {name: strength for (name, is_prefix), strength in merged.items() if is_prefix}
        self._lengths = sorted({len(prefix) for prefix in self._prefixes}, reverse=True)
        self._default = default

    def strength(self, name: str) -> int:
        """Return the access level for a name: from its exact rule, else the longest prefix rule, else the default."""
        found = self._exact.get(name)
        return self._of_prefix(name) if found is None else found

    def _of_prefix(self, name: str) -> int:
        for length in self._lengths:  # longest first; slicing a shorter name gives the whole name, also a valid match
            found = self._prefixes.get(name[:length])
            if found is not None:
                return found
        return self._default

    def least(self, prefix: str) -> int:
        """Return the lowest access level that the rules give to any name that starts with `prefix`."""
        below = (s for table in (self._exact, self._prefixes) for name, s in table.items() if name.startswith(prefix))
        return min(self._of_prefix(prefix), *below, 3)

    def written(self) -> list[str]:
        """Return the names whose exact rules allow writes."""
        return [name for name, strength in self._exact.items() if strength == _STRENGTH["write"]]

    def written_prefixes(self) -> list[str]:
        """Return the prefixes whose rules allow writes."""
        return [prefix for prefix, strength in self._prefixes.items() if strength == _STRENGTH["write"]]

    def most(self) -> int:
        """Return the highest access level that the rules, or the default policy, give to any name."""
        return max(self._of_prefix(""), *self._exact.values(), *self._prefixes.values(), 0)


class AclAuthorizer:
    """The immutable permissions of one token, or of an anonymous caller."""

    __slots__ = ("_tables", "accessor", "addresses", "host", "user")

    def __init__(
        self,
        rules: Iterable[Rule],
        *,
        accessor: str = "",
        default: Default = "deny",
        addresses: tuple[str, ...] = (),
        host: str = "",
        user: str = "",
    ) -> None:
        """Merge the ACL rules into lookup tables.

        `accessor` is the token's accessor ID for error messages, and is empty for an anonymous caller. `default` is the
        policy that applies if no rule matches. Even a default of "allow" grants no access to the `acl` resource.
        Permission to read or write a service includes reading its intentions, unless a rule for the same name sets
        `intentions`. If there are `addresses`, the caller may register instances only at those. `host` is the
        folded name of the node, if the token is a host's own. `user` is the name of its user, for logs.
        """
        self.user = user
        self.host = host
        self.accessor = accessor
        self.addresses = addresses
        merged: dict[Resource, _Merged] = {resource: {} for resource in RESOURCES}
        for rule in rules:
            of_resource, strength = merged[rule.resource], _STRENGTH[rule.level]
            name = fold(rule.name) if rule.resource in _IN_ANY_CASE else rule.name
            key = ("", True) if rule.resource in WITHOUT_NAMES else (name, rule.is_prefix)
            of_resource[key] = max(strength, of_resource.get(key, strength), key=_PRECEDENCE.index)
        for resource in ("mesh", "peering"):
            merged[resource] = merged[resource] or merged["operator"]
        read_at_most = {key: min(strength, _STRENGTH["read"]) for key, strength in merged["service"].items()}
        merged["intention"] = read_at_most | merged["intention"]
        otherwise = _STRENGTH["write" if default == "allow" else "deny"]
        self._tables: dict[Resource, _Table] = {
            resource: _Table(found, 0 if resource == "acl" else otherwise) for resource, found in merged.items()
        }

    def __repr__(self) -> str:
        return f"AclAuthorizer(accessor={self.accessor!r})"

    @property
    def actual(self) -> AclAuthorizer:
        """The permissions that the token's rules really grant.

        In ACL `warn` mode, the authorizer allows almost everything and records each check. These permissions do
        neither.
        """
        return self

    @property
    def unrecorded(self) -> AclAuthorizer:
        """The same decisions, for a probe: a check that the request can fail, so that `warn` mode must not count it."""
        return self

    def allows(self, resource: Resource, access: Access, name: str = "") -> bool:
        """Return whether the caller has `access` to the named resource.

        The name of an intention is its destination service. Reading the intentions for the destination `*` needs that
        permission on at least one service. Writing them needs the permission on all services.
        """
        table = self._tables[resource]
        if resource == "intention" and name == "*":
            return (table.least("") if access == "write" else table.most()) >= _STRENGTH[access]
        return table.strength(fold(name) if resource in _IN_ANY_CASE else name) >= _STRENGTH[access]

    def allows_tree(self, key_prefix: str, resource: Resource = "key") -> bool:
        """Return whether the caller may write all resources of this type whose names begin with `key_prefix`."""
        prefix = fold(key_prefix) if resource in _IN_ANY_CASE else key_prefix
        return self._tables[resource].least(prefix) >= _STRENGTH["write"]

    def reads_tree(self, key_prefix: str) -> bool:
        """Return whether the rules let the caller read all KV keys that begin with `key_prefix`."""
        return self._tables["key"].least(key_prefix) >= _STRENGTH["read"]

    def allows_all(self, resource: Resource, access: Access) -> bool:
        """Return whether the caller has `access` to all resources of this type, such as all services."""
        return self._tables[resource].least("") >= _STRENGTH[access]

    def allows_any(self, resource: Resource, access: Access) -> bool:
        """Return whether the caller has `access` to at least one resource of this type, such as one service."""
        return self._tables[resource].most() >= _STRENGTH[access]

    def written_services(self) -> list[str]:
        """Return the folded names of the services that the caller may write by a rule for exactly that name."""
        return self._tables["service"].written()

    def written_service_prefixes(self) -> list[str]:
        """Return the folded prefixes of the rules that let the caller write services."""
        return self._tables["service"].written_prefixes()

    def require(self, resource: Resource, access: Access, name: str = "") -> None:
        """Raise PermissionDenied unless the caller has `access` to the named resource."""
        if not self.allows(resource, access, name):
            raise self.denial(resource, access, name)

    def require_tree(self, resource: Resource, prefix: str) -> None:
        """Raise PermissionDenied unless the caller may write all resources of this type whose names have the prefix."""
        if not self.allows_tree(prefix, resource):
            raise self.denial(resource, "write", prefix, is_prefix=True)

    def denial(
        self, resource: Resource, access: Access, name: str = "", *, is_prefix: bool = False, suggests: bool = True
    ) -> PermissionDenied:
        """Return the error for a missing permission. If it `suggests`, it has the command that grants it.

        Set `is_prefix` if the permission is needed on all names that begin with `name`.
        """
        permission = f"{resource}:{access}"
        lacking = f"lacks permission '{permission}'"
        of_name = ""
        if resource not in WITHOUT_NAMES:
            lacking += f" on {json.dumps(name, ensure_ascii=False)}"
            if resource == "intention" and name == "*":  # takes a rule for all services, not one for the name "*"
                name = ""
            of_name = (f" {shlex.quote(name)}" if name else "") + (" -prefix" if is_prefix or not name else "")
        text, advice = f"Permission denied: token with AccessorID '{self.accessor}' {lacking}", ""
        if not self.accessor:
            text = f"Permission denied: anonymous token {lacking}"
            advice = ". The anonymous token is used implicitly when a request does not specify a token."
        elif self.host:  # a grant would give the permission to an attacker on that host
            advice = f". It is the token of the host {self.host}: run this on a server instead"
        # An agent has no token to change, and a name may be unsafe to paste.
        elif suggests and _ACCESSOR.fullmatch(self.accessor) and name.isprintable():
            advice = f". To grant it: mesh acl grant {self.accessor} {permission}{of_name}"
        error = PermissionDenied(text + advice)
        error.statement, error.service = text, name if suggests and permission == "service:write" else ""
        return error


def only_in(datacenter: str) -> PermissionDenied:
    """Return Consul's error for a local token that is used outside its `datacenter`."""
    return PermissionDenied(f'Permission denied: This is a local token in datacenter "{datacenter}"')


ALLOW_ALL: Final = AclAuthorizer([Rule("acl", "", is_prefix=False, level="write")], default="allow")
"""Unlimited permissions, used when ACLs are off and for a server's own work."""
