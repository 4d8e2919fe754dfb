"""The L7 permissions of intentions: conditions on a request, with an allow or deny action.

Permissions are stored as written, as JSON objects with Consul's field names. `permissions_of` parses them, both to
validate writes and to configure sidecars. As in Consul, `HTTP` is required and must not be empty, and has at most one
path condition and exactly one condition per header. `JWT` adds a JWT requirement (see `token_requirement`).
"""

from collections.abc import Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.patterns.match import NamedMatch, PathKind, PathMatch, StringKind, StringMatch
from mesh.model.security.token_requirement import alternatives

METHODS = frozenset(("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "CONNECT", "OPTIONS", "TRACE"))

_PATH_KINDS: tuple[tuple[str, PathKind], ...] = (
    ("PathExact", "exact"),
    ("PathPrefix", "prefix"),
    ("PathRegex", "regex"),
)
_HEADER_KINDS: tuple[tuple[str, StringKind], ...] = (
    ("Exact", "exact"),
    ("Prefix", "prefix"),
    ("Suffix", "suffix"),
    ("Contains", "contains"),
    ("Regex", "regex"),
)
_PERMISSION_FIELDS = frozenset(("Action", "HTTP"))
_HTTP_FIELDS = frozenset(("PathExact", "PathPrefix", "PathRegex", "Header", "Methods"))
_HEADER_FIELDS = frozenset(
    ("Name", "Present", "Exact", "Prefix", "Suffix", "Contains", "Regex", "Invert", "IgnoreCase")
)

_PSEUDO_HEADERS = (":authority", ":method", ":path")
# Hop-by-hop headers are removed before authorization, so a rule on one could never match.
_UNSEEN_HEADERS = frozenset(("connection", "keep-alive", "proxy-connection", "te", "trailer", "http2-settings"))


# Attributes of a ValueList other than header names and claims.
HOST = ":host"  # in any case, and with or without its port
METHOD = ":method"
PATH = ":url-path"  # normalized, without the query
SOURCE_IP = ":source-ip"  # the connection's peer; the values of this and the next are networks
REMOTE_IP = ":remote-ip"  # at a gateway the client that trusted proxies report, and elsewhere the peer
PORT = ":port"  # the application's; the agent decides it, and no sidecar receives it


class ValueList(msgspec.Struct, frozen=True):
    """A condition of an Istio AuthorizationPolicy: a request attribute must match one of `values`.

    If `negated` is true, the attribute must match none of them. A value is an exact string, `prefix*`, `*suffix`, `*`
    (the attribute is present) or a path template.
    """

    attribute: str
    values: tuple[str, ...]
    negated: bool = False

    @property
    def is_http(self) -> bool:
        """True if the condition needs an HTTP request. Those on the port and on addresses also work for plain TCP."""
        return self.attribute not in (PORT, SOURCE_IP, REMOTE_IP)


class Permission(msgspec.Struct, frozen=True):
    """An L7 permission, which allows or denies the HTTP requests that meet all its conditions.

    The first matching permission in a list applies. Methods are in upper case. `headers` also holds conditions on JWT
    claims (see `mesh.model.security.claims`). `label` is the name under which authorization results refer to the
    permission. If it is empty, they use the permission's position in the list.
    """

    action: Literal["allow", "deny"]
    path: PathMatch | None = None
    methods: tuple[str, ...] = ()
    headers: tuple[NamedMatch, ...] = ()
    label: str = ""
    values: tuple[ValueList, ...] = ()


def is_visible_header(name: str) -> bool:
    """Return whether authorization rules can match the header with this lower-case name."""
    return name not in _UNSEEN_HEADERS and (not name.startswith(":") or name in _PSEUDO_HEADERS)


def matches_every_request(stored: Mapping[str, object]) -> bool:
    """Return whether an L7 permission in its JSON form has no HTTP condition that a request can miss."""
    return stored.get("HTTP") in ({"PathPrefix": "/"}, {}, None)


def permissions_of(stored: Mapping[str, object], where: str) -> tuple[Permission, ...]:
    """Parse an intention's L7 permission from its JSON form.

    Return one Permission, or one for each JWT provider if it requires a JWT. If it is invalid, raise Refused with a
    message that starts with `where`.
    """
    wanted = stored.get("JWT")
    one = permission_of({name: value for name, value in stored.items() if name != "JWT"}, where)
    if not wanted:
        return (one,)
    return tuple(replace(one, headers=(*one.headers, *claims)) for claims in alternatives(wanted, f"{where}JWT"))


def permission_of(stored: Mapping[str, object], where: str) -> Permission:
    """Parse an intention's L7 permission from its JSON form. The permission must not require a JWT.

    If it is invalid, raise Refused with a message that starts with `where`. A header name may be one of Envoy's
    pseudo-headers: `:authority`, `:method` or `:path`.
    """
    if stored.get("JWT"):
        raise Refused.at(f"{where}JWT", "is not supported")
    _require_known(stored, _PERMISSION_FIELDS, where)
    action = stored.get("Action")
    if action not in ("allow", "deny"):
        raise Refused.at(f"{where}Action", "must be set to 'allow' or 'deny'")
    http = stored.get("HTTP")
    if http is None:
        raise Refused.at(f"{where}HTTP", "is required")
    if not isinstance(http, dict):
        raise Refused.at(f"{where}HTTP", "must be an object")
    where = f"{where}HTTP"
    _require_known(http, _HTTP_FIELDS, f"{where}.")
    path = _path_of(http, where)
    headers = tuple(_header_of(item, f"{where}.Header[{at}]") for at, item in _items(http, "Header", where))
    methods = _methods_of(http, where)
    if path is None and not headers and not methods:
        raise Refused.at(where, "should not be empty")
    return Permission(action, path, methods, headers)


def _require_known(given: Mapping[str, object], known: frozenset[str], where: str) -> None:
    """Reject unknown fields. Ignoring a condition would make the permission match more than intended."""
    unknown = sorted(str(name) for name in given if name not in known and given[name])
    if unknown:
        raise Refused.at(f"{where}{unknown[0]}", "is not supported")


def _items(http: Mapping[str, object], field: str, where: str) -> list[tuple[int, object]]:
    given = http.get(field)
    if given is None:
        return []
    if not isinstance(given, list | tuple):
        raise Refused.at(f"{where}.{field}", "must be a list")
    return list(enumerate(given))


def _path_of(http: Mapping[str, object], where: str) -> PathMatch | None:
    found: list[PathMatch] = []
    for field, kind in _PATH_KINDS:
        value = http.get(field)
        if value in (None, ""):
            continue
        if not isinstance(value, str):
            raise Refused.at(f"{where}.{field}", "must be a string")
        if kind != "regex" and not value.startswith("/"):
            raise Refused.at(f"{where}.{field}", f"doesn't start with '/': \"{value}\"")
        found.append(PathMatch(kind, value))
    if len(found) > 1:
        raise Refused.at(where, "should only contain at most one of PathExact, PathPrefix, or PathRegex")
    return found[0] if found else None


def _header_of(item: object, where: str) -> NamedMatch:
    if not isinstance(item, dict):
        raise Refused.at(where, "must be an object")
    _require_known(item, _HEADER_FIELDS, f"{where}.")
    name = item.get("Name")
    if not isinstance(name, str) or not name:
        raise Refused.at(where, "missing required Name field")
    if not is_visible_header(name.lower()):
        raise Refused.at(f"{where}.Name", f"{name[:64]!r} cannot be matched: sidecars remove it before authorization")
    flags: dict[str, bool] = {}
    for field in ("Present", "Invert", "IgnoreCase"):
        flag = item.get(field, False)
        if not isinstance(flag, bool):
            raise Refused.at(f"{where}.{field}", "must be true or false")
        flags[field] = flag
    found: list[tuple[StringKind, str]] = [("present", "")] if flags["Present"] else []
    for field, kind in _HEADER_KINDS:
        value = item.get(field)
        if value in (None, ""):
            continue
        if not isinstance(value, str):
            raise Refused.at(f"{where}.{field}", "must be a string")
        found.append((kind, value))
    if len(found) != 1:
        raise Refused.at(where, "should only contain one of Present, Exact, Prefix, Suffix, Contains, or Regex")
    ((kind, value),) = found
    if flags["IgnoreCase"] and kind in ("present", "regex"):
        raise Refused.at(where, "should set one of Exact, Prefix, Suffix, or Contains when using IgnoreCase")
    return NamedMatch(name.lower(), StringMatch(kind, value, ignore_case=flags["IgnoreCase"], invert=flags["Invert"]))


def _methods_of(http: Mapping[str, object], where: str) -> tuple[str, ...]:
    methods: list[str] = []
    for _, item in _items(http, "Methods", where):
        method = item.upper() if isinstance(item, str) else ""
        if method not in METHODS:
            raise Refused.at(f"{where}.Methods", f'contains an invalid method "{str(item)[:64]}"')
        if method in methods:
            raise Refused.at(f"{where}.Methods", f'contains "{method}" more than once')
        methods.append(method)
    return tuple(methods)
