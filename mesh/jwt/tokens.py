"""Validation of a single JWT (RFC 7519)."""

import base64
import binascii
import math
import re
from collections.abc import Sequence
from typing import Final

import msgspec

from mesh.errors import Code, MeshError
from mesh.jwt.keys import ALGORITHMS, Key
from mesh.jwt.rules import TokenRule

TOKEN_BYTES_MAX = 32 * 1024  # JWTs with hundreds of groups take about 10 KiB

_SEGMENT: Final = re.compile(rb"[A-Za-z0-9_-]*")


class InvalidJwt(MeshError):
    """The error for an invalid JWT, with Envoy's error message.

    `status` is the HTTP status of the response. `until_s` is the Unix time at which a JWT that is not yet valid becomes
    valid, and is infinite for other errors.
    """

    def __init__(self, text: str, *, status: int = 401, until_s: float = math.inf, code: str = "") -> None:
        super().__init__(text, code=code)
        self.status = status
        self.until_s = until_s


class Token(msgspec.Struct, frozen=True):
    """A valid JWT. `payload` is its base64url payload as received, and `until_s` the Unix time at which it expires."""

    claims: dict[str, object]
    payload: bytes
    until_s: float


def verify(token: bytes, rule: TokenRule, keys: Sequence[Key], now_s: float) -> Token:
    """Validate a JWT and return it, or raise InvalidJwt. The expensive signature check comes last."""
    if len(token) > TOKEN_BYTES_MAX:
        raise InvalidJwt(f"Jwt is longer than {TOKEN_BYTES_MAX} bytes")
    parts = token.split(b".")
    if len(parts) != 3 or not all(parts):
        raise InvalidJwt("Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections")
    header, claims = _object(parts[0], "header"), _object(parts[1], "payload")
    algorithm = header.get("alg")
    if not isinstance(algorithm, str):
        raise InvalidJwt("Jwt header [alg] field is required and must be a string")
    if algorithm not in ALGORITHMS:
        if algorithm in _SHARED:
            raise InvalidJwt(NO_KEY, code=Code.JWT_UNKNOWN_KEY)
        raise InvalidJwt("Jwt header [alg] is not supported")
    if "crit" in header:
        raise InvalidJwt("Jwt header [crit] asks for what is not supported")
    signature = _decode_segment(parts[2], "signature")
    if rule.issuer and claims.get("iss") != rule.issuer:
        raise InvalidJwt(UNKNOWN_ISSUER, code=Code.JWT_UNKNOWN_ISSUER)
    until_s = _check_times(claims, rule.skew_s, now_s)
    _check_audience(claims, rule.audiences)
    key_id = header.get("kid")
    able = [
        key
        for key in keys
        if algorithm in key.algorithms and (key_id is None or key.key_id is None or key.key_id == key_id)
    ]
    if not keys:
        raise InvalidJwt(NO_KEYS)
    if not able:
        raise InvalidJwt(NO_KEY, code=Code.JWT_UNKNOWN_KEY)
    signed = parts[0] + b"." + parts[1]
    if not any(key.verifies(signed, signature, algorithm) for key in able):
        raise InvalidJwt("Jwt verification fails")
    return Token(claims, parts[1], until_s)


UNKNOWN_ISSUER: Final = "Jwt issuer is not configured"
NO_KEY: Final = "Jwks doesn't have key to match kid or alg from Jwt"
_SHARED: Final = ("HS256", "HS384", "HS512")  # these need a shared secret, which is never taken from a JWKS
NO_KEYS: Final = "Jwks remote fetch is failed"


def _decode_segment(segment: bytes, what: str) -> bytes:
    if _SEGMENT.fullmatch(segment) is None:
        raise InvalidJwt(f"Jwt {what} is an invalid Base64url encoded")
    try:
        return base64.urlsafe_b64decode(segment + b"=" * (-len(segment) % 4))
    except binascii.Error:
        raise InvalidJwt(f"Jwt {what} is an invalid Base64url encoded") from None


def _object(segment: bytes, what: str) -> dict[str, object]:
    data = _decode_segment(segment, what)
    try:
        found = msgspec.json.decode(data)
    except msgspec.DecodeError, RecursionError, UnicodeError:
        found = None
    if not isinstance(found, dict):
        raise InvalidJwt(f"Jwt {what} is an invalid JSON")
    return found


def _check_times(claims: dict[str, object], skew_s: float, now_s: float) -> float:
    """Return the Unix time at which the JWT expires, including the allowed clock skew.

    Raise InvalidJwt if the JWT is expired or not yet valid, or if its `exp` or `nbf` claim is malformed.
    """
    times: dict[str, float] = {}
    for name in ("exp", "nbf"):
        value = claims.get(name)
        if value is None:
            continue
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 2**63:
            raise InvalidJwt(f"Jwt payload [{name}] field is not an integer")
        times[name] = float(value)
    begins_s = times.get("nbf", 0.0) - skew_s
    if now_s < begins_s:
        raise InvalidJwt("Jwt not yet valid", until_s=begins_s)
    ends_s = times.get("exp", math.inf) + skew_s
    if now_s > ends_s:
        raise InvalidJwt("Jwt is expired")
    return ends_s


def _check_audience(claims: dict[str, object], audiences: Sequence[str]) -> None:
    if not audiences:
        return
    given = claims.get("aud")
    named = given if isinstance(given, list) else [given]
    wanted = {_normalize_audience(one) for one in audiences}
    if not any(isinstance(one, str) and _normalize_audience(one) in wanted for one in named):
        raise InvalidJwt("Audiences in Jwt are not allowed", status=403)


def _normalize_audience(audience: str) -> str:
    """Strip the scheme and the trailing slash from an audience, as Envoy does before comparing."""
    return audience.removeprefix("https://").removeprefix("http://").removesuffix("/")
