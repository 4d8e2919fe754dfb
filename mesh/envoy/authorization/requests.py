"""Conditions on a request. They restate `mesh.authz.request_match`.

A test is `broad` if a match leads toward a denial. Where Envoy cannot make a test, a broad one matches and any other
does not, so the request is denied.
"""

import re
from collections.abc import Iterable
from ipaddress import IPv6Network, ip_network
from typing import Final

from mesh.authz.value_lists import ANY_SEGMENTS, ONE_SEGMENT, is_template, rule_path
from mesh.envoy.authorization.claims import claim_condition, has_metadata
from mesh.envoy.authorization.logic import (
    Condition,
    all_of,
    any_of,
    around,
    literal,
    negated_if,
    negation,
    regex,
    split_wildcard,
)
from mesh.envoy.resources import Approximation, Json
from mesh.model.claims import claim_in_words, claim_of
from mesh.model.match import NamedMatch, PathMatch, StringMatch
from mesh.model.permission import HOST, PATH, REMOTE_IP, SOURCE_IP, Permission, ValueList

REPEATED: Final = "mesh.repeated_headers"  # the metadata in which `header_script` marks them

_AUTHORITY: Final = ":authority"
_HOST_HEADERS: Final = ("host", _AUTHORITY, HOST)
_CONSUMED_HEADERS: Final = ("expect", "transfer-encoding")  # by Envoy's codec
_ANY_PORT: Final = r"\.*(?::[^:\]]*)?"
_UNICODE_PATTERN: Final = re.compile(r"[^\x00-\x7f]|\\[pP]|\\x\{")  # Envoy's RE2 reads bytes
_PATH_PIECE: Final = re.compile(r"%[0-9A-F]{2}|.", re.DOTALL)
_ESCAPED_BY_ENVOY: Final = '"<>^`{|}'
_REPEATED_HEADER: Final = Approximation(
    "a rule that tests a header's value", "a request that repeats the header is denied wherever the value might decide"
)


def header(name: str, **match: object) -> Condition:
    """Return the condition that a header matches a `HeaderMatcher` with these fields."""
    return {"header": {"name": name, **match}}


class RequestConditions:
    """The conditions on the requests of one listener.

    `removed_headers` are gone when RBAC runs. With `is_edge`, trusted proxies report the remote address.
    """

    def __init__(self, approximations: set[Approximation], removed_headers: Iterable[str], *, is_edge: bool) -> None:
        self.tests_header_values = False  # so far; the conditions then need the metadata `REPEATED`
        self._approximations = approximations
        self._removed = frozenset((*_CONSUMED_HEADERS, *removed_headers))
        self._is_edge = is_edge

    def matching(self, permission: Permission) -> Condition:
        """Return the condition that a request matches the permission."""
        is_deny, methods = permission.action != "allow", permission.methods
        return all_of(
            (
                any_of(header(":method", string_match={"exact": one}) for one in methods) if methods else True,
                True if permission.path is None else self._path(permission.path, broad=is_deny),
                *(self._named(one, broad=is_deny != one.match.invert) for one in permission.headers),
                *(self._listed(one, broad=is_deny != one.negated) for one in permission.values),
            )
        )

    def _unsupported(self, feature: str, *, broad: bool) -> bool:
        self._approximations.add(Approximation(feature, "requests are denied wherever this condition might decide"))
        return broad

    def _path(self, match: PathMatch, *, broad: bool) -> Condition:
        if match.kind != "regex":
            value = rule_path(match.value)
            if match.kind == "segment":
                return any_of((_path("exact", value.rstrip("/")), _path("prefix", value.rstrip("/") + "/")))
            return _path(match.kind, value)
        if _UNICODE_PATTERN.search(match.value):
            return self._unsupported(f"the Unicode expression {match.value!r} in a rule", broad=broad)
        # Envoy keeps the case of a percent-encoded byte.
        patterns = (match.value, f"(?i:{match.value})") if broad and "%" in match.value else (match.value,)
        return any_of({"url_path": {"path": regex(one)}} for one in patterns)

    def _named(self, named: NamedMatch, *, broad: bool) -> Condition:
        match, claim = named.match, claim_of(named.name)
        if claim is not None:
            if match.kind not in ("present", "exact") or match.ignore_case:
                found: Condition = self._unsupported(f"this test of {claim_in_words(named.name)}", broad=broad)
            else:
                found = claim_condition(
                    *claim, "exact" if match.kind == "exact" else "prefix", match.value, broad=broad
                )
            return negated_if(found, negated=match.invert)
        name = _AUTHORITY if named.name in _HOST_HEADERS else named.name
        if name in self._removed:
            return self._unsupported(f"a rule that tests the header {name}", broad=broad) != match.invert
        is_present = header(name, present_match=True)
        if match.kind == "present":
            return negated_if(is_present, negated=match.invert)
        found = self._every_value(name, self._value(name, match, broad=broad), broad=broad)
        return all_of((is_present, negation(found))) if match.invert else found

    def _value(self, name: str, match: StringMatch, *, broad: bool) -> Condition:
        if match.kind != "regex":
            if broad and name == _AUTHORITY:
                return _host(match.kind, match.value)
            return header(name, string_match={match.kind: match.value, "ignore_case": match.ignore_case})
        if _UNICODE_PATTERN.search(match.value):
            unknown = self._unsupported(f"the Unicode expression {match.value!r} in a rule", broad=broad)
            return all_of((unknown, header(name, present_match=True)))
        if not broad or name != _AUTHORITY:
            return header(name, string_match=regex(match.value))
        # An expression that is anchored at its end cannot be extended by a port, so any port matches then.
        is_anchored = "$" in match.value or r"\z" in match.value
        other_spellings = r".*(?:\.|:[^:\]]*)" if is_anchored else r".*\.:[^:]*"
        patterns = (f"(?i:{match.value}){_ANY_PORT}", other_spellings)
        return any_of(header(name, string_match=regex(one)) for one in patterns)

    def _every_value(self, name: str, found: Condition, *, broad: bool) -> Condition:
        """Extend a test of one value to a repeated header, which Envoy matches in a way that depends on its version."""
        if name.startswith(":"):
            return found
        self.tests_header_values = True
        self._approximations.add(_REPEATED_HEADER)
        is_repeated = has_metadata(REPEATED, (name,), {"bool_match": True})
        return any_of((found, is_repeated)) if broad else all_of((found, negation(is_repeated)))

    def _listed(self, wanted: ValueList, *, broad: bool) -> Condition:
        name, claim = wanted.attribute, claim_of(wanted.attribute)
        values = [split_wildcard(one) for one in wanted.values]
        if claim is not None:
            found = any_of(claim_condition(*claim, kind, text, broad=broad) for kind, text in values)
        elif name in (SOURCE_IP, REMOTE_IP):
            field = "remote_ip" if name == REMOTE_IP and self._is_edge else "direct_remote_ip"
            found = any_of({field: _network(one)} for one in wanted.values)
        elif name == PATH:
            found = any_of(map(_listed_path, wanted.values))
        elif name == HOST or (broad and name in _HOST_HEADERS):
            found = any_of(_host(kind, text) for kind, text in values)
        elif name in self._removed:
            found = self._unsupported(f"a rule that tests the header {name}", broad=broad)
        else:
            name = _AUTHORITY if name in _HOST_HEADERS else name
            if "*" in wanted.values:
                found = header(name, present_match=True)
            else:
                found = any_of(header(name, string_match={kind: text}) for kind, text in values)
                found = self._every_value(name, found, broad=broad)
        return negated_if(found, negated=wanted.negated)


def _network(text: str) -> Json:
    network = ip_network(text, strict=False)
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped) is not None:
        network = ip_network((mapped, network.prefixlen - 96))
    return {"address_prefix": str(network.network_address), "prefix_len": network.prefixlen}


def _host(kind: str, text: str) -> Condition:
    """Return the condition that the Host matches in any case, with or without its port and its trailing dot."""
    name, colon, port = text.rpartition(":")
    if colon and "]" not in port:
        pattern = around(kind, rf"{literal(name)}\.*:{literal(port)}")
    else:
        pattern = around(kind, literal(text)) + _ANY_PORT
    return header(_AUTHORITY, string_match=regex(f"(?i){pattern}"))


def _path_pattern(path: str) -> str:
    """Return the pattern for the spellings that a normalized path has after Envoy's own normalization."""

    def spellings(piece: str) -> str:
        if piece in _ESCAPED_BY_ENVOY:
            return f"(?i:{literal(piece)}|%{ord(piece):X})"
        return f"(?i:{piece})" if len(piece) > 1 else literal(piece)

    return "".join(map(spellings, _PATH_PIECE.findall(path)))


def _path(kind: str, text: str) -> Condition:
    if not text:
        return kind != "exact"
    pattern = _path_pattern(text)
    return {"url_path": {"path": {kind: text} if pattern == literal(text) else regex(around(kind, pattern))}}


def _listed_path(value: str) -> Condition:
    if is_template(value):
        wildcards = {ONE_SEGMENT: "[^/]+", ANY_SEGMENTS: ".*"}
        pattern = "/".join(wildcards.get(one) or _path_pattern(one) for one in rule_path(value).split("/"))
        return {"url_path": {"path": regex(pattern)}}
    if value.startswith("*"):
        return _path("suffix", rule_path("/-" + value[1:]).removeprefix("/-"))
    return _path(*split_wildcard(rule_path(value)))
