"""Conditions on JWT claims. The JWT filter stores the payload of each valid JWT as metadata, which RBAC reads."""

import re
from typing import Final

from mesh.envoy.authorization.logic import Condition, all_of, any_of, enclosing_pattern, literal, regex
from mesh.envoy.resources import Json

JWT_FILTER: Final = "envoy.filters.http.jwt_authn"
_SPACED_CLAIMS: Final = (("scope",), ("permission",))  # as in `mesh.authz.request_match`
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]{0,14})(\.[0-9]{1,15})?")
_PART_OF_NUMBER: Final = re.compile(r"[0-9.e+-]+")
_ANY_NUMBER: Final[Json] = {"double_match": {"range": {"start": -1e308, "end": 1e308}}}
_ANY_STRING: Final = regex("(?s).+")


def payload_key(provider: str) -> str:
    """Return the metadata key for the JWTs of a jwt-provider or, for "", of all RequestAuthentications."""
    return f"provider.{provider}" if provider else "payload"


def has_metadata(namespace: str, path: tuple[str, ...], value: Json) -> Condition:
    """Return the condition that a filter's dynamic metadata matches a `ValueMatcher`."""
    return {"metadata": {"filter": namespace, "path": [{"key": one} for one in path], "value": value}}


def claim_condition(provider: str, path: tuple[str, ...], kind: str, text: str, *, broad: bool) -> Condition:
    """Return the condition that a claim is `text`, or has it as its `prefix` or `suffix`. An empty one matches any.

    Envoy cannot match a part of a number. Such a condition matches all numbers if `broad`, and otherwise none.
    """
    if not path:
        return _principal(provider, kind, text)
    values = claim_values(provider, path, kind, text, broad=broad)
    return any_of(has_metadata(JWT_FILTER, (payload_key(provider), *path), one) for one in values)


def claim_values(provider: str, path: tuple[str, ...], kind: str, text: str, *, broad: bool) -> list[Json]:
    """Return the alternative `ValueMatcher`s of `claim_condition`."""
    strings = [_string(kind, text)]
    if not provider and path in _SPACED_CLAIMS and text and not any(one.isspace() for one in text):
        strings = [regex(rf"(?s)(?:.*\s)?{enclosing_pattern(kind, literal(text))}(?:\s.*)?")]
    values: list[Json] = [{"string_match": one} for one in strings]
    values += [
        {"bool_match": word == "true"}
        for word in ("true", "false")
        if re.fullmatch(enclosing_pattern(kind, re.escape(text)), word)
    ]
    if kind == "exact":
        values += [{"double_match": {"exact": float(text)}}] if _NUMBER.fullmatch(text) else []
    elif not text or (broad and _PART_OF_NUMBER.fullmatch(text)):
        values.append(_ANY_NUMBER)
    return [*values, *({"list_match": {"one_of": one}} for one in values)]


def _string(kind: str, text: str) -> Json:
    return {kind: text} if text or kind == "exact" else _ANY_STRING


def _principal(provider: str, kind: str, text: str) -> Condition:
    """Return the condition on `ISSUER/SUBJECT`. Both parts may contain slashes, so each slash of `text` is tried."""

    def has(claim: str, kind: str, text: str) -> Condition:
        if not text and kind == "exact":
            return False
        return has_metadata(JWT_FILTER, (payload_key(provider), claim), {"string_match": _string(kind, text)})

    if provider and not text:
        return has_metadata(JWT_FILTER, (payload_key(provider),), {"present_match": True})
    issuer_kind, subject_kind = (kind if kind == one else "exact" for one in ("suffix", "prefix"))
    ways = [
        all_of((has("iss", issuer_kind, text[:at]), has("sub", subject_kind, text[at + 1 :])))
        for at, character in enumerate(text)
        if character == "/"
    ]
    if kind != "exact":
        within, other = ("iss", "sub") if kind == "prefix" else ("sub", "iss")
        ways.append(all_of((has(within, kind, text), has(other, kind, ""))))
    return any_of(ways)
