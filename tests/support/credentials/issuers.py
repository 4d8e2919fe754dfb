"""An issuer of JSON Web Tokens for tests, and tokens that are wrong in every way, with Envoy's answer to each."""

import base64
import json
from functools import cache

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

ISSUER = "https://issuer.example"
NOW_S = 1_800_000_000
CLAIMS = {
    "iss": ISSUER,
    "sub": "ann",
    "aud": ["api", "others"],
    "exp": NOW_S + 600,
    "groups": ["dev", "ops"],
    "scope": "read write",
    "perms": {"role": "admin"},
}


def key(kind="RS256", number=0):
    """A private key for an algorithm; another one for each number."""
    return _key(kind, number)


@cache  # it would take a call with defaults for another call
def _key(kind, _number):
    if kind[:2] in ("RS", "PS"):
        return rsa.generate_private_key(65537, 2048)
    if kind == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    return ec.generate_private_key({"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}[kind]())


@cache
def signing_key(kind="RS256", number=0):
    """Return the private key for `jwt.encode`, which deprecates keys without an algorithm."""
    return jwt.PyJWK(jwt.get_algorithm_by_name(kind).to_jwk(key(kind, number), as_dict=True), kind)


def jwk(kind="RS256", key_id="one", number=0, **fields):
    """The public half."""
    public = jwt.get_algorithm_by_name(kind).to_jwk(key(kind, number).public_key(), as_dict=True)
    public.pop("key_ops", None)
    return {**public, **({"kid": key_id} if key_id else {}), "alg": kind, **fields}


def pem(kind="RS256", number=0):
    """The same, as a file has it."""
    return key(kind, number).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def jwks(*keys):
    return json.dumps({"keys": keys or [jwk()]})


def token(kind="RS256", key_id="one", number=0, *, at_s=NOW_S, **claims):
    """Of CLAIMS, with others in their place; None: without it. `at_s` moves the times."""
    wanted = {**CLAIMS, "exp": at_s + 600, **claims}
    kept = {name: value for name, value in wanted.items() if value is not None}
    return jwt.encode(kept, signing_key(kind, number), kind, headers={"kid": key_id} if key_id else None).encode()


def segment(value):
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def _built(header, payload, signature=b"AAAA"):
    return b".".join((segment(header), segment(payload), signature))


_FORM = "Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections"
_NO_ALG = "Jwt header [alg] field is required and must be a string"
_END = "Jwt payload [exp] field is not an integer"
_NO_KEY = "Jwks doesn't have key to match kid or alg from Jwt"


def answers(at_s=NOW_S):
    """Tokens by what is the matter with them, and the status and text that a request with each is answered: None for
    those that are valid. For an issuer with `jwk()` alone and the audience `api`.
    """
    good = token(at_s=at_s)
    header = {"alg": "RS256", "kid": "one"}
    secret = jwt.PyJWK({"kty": "oct", "k": segment(b"a public key is no secret at all").decode()})
    hmac = jwt.encode({**CLAIMS, "exp": at_s + 600}, secret, "HS256").encode()
    return {
        "good": (good, None),
        "no key ID": (token(key_id="", at_s=at_s), None),
        "one audience": (token(aud="api", at_s=at_s), None),
        "audience as an address": (token(aud="https://api/", at_s=at_s), None),
        "no end": (token(exp=None, at_s=at_s), None),
        "ended within the skew": (token(exp=at_s - 30, at_s=at_s), None),
        "ended": (token(exp=at_s - 90, at_s=at_s), (401, "Jwt is expired")),
        "not begun": (token(nbf=at_s + 90, at_s=at_s), (401, "Jwt not yet valid")),
        "end is a text": (_built(header, {"iss": ISSUER, "exp": "1"}), (401, _END)),
        "other issuer": (token(iss="https://other", at_s=at_s), (401, "Jwt issuer is not configured")),
        "no issuer": (token(iss=None, at_s=at_s), (401, "Jwt issuer is not configured")),
        "other audience": (token(aud="db", at_s=at_s), (403, "Audiences in Jwt are not allowed")),
        "no audience": (token(aud=None, at_s=at_s), (403, "Audiences in Jwt are not allowed")),
        "other key": (token(number=1, at_s=at_s), (401, "Jwt verification fails")),
        "unknown key ID": (token(key_id="two", at_s=at_s), (401, _NO_KEY)),
        "other algorithm": (token("PS256", at_s=at_s), (401, _NO_KEY)),
        "signed with a public key": (hmac, (401, _NO_KEY)),
        "changed": (good.replace(b".", b"." + segment(b'{"a":1}'), 1), (401, "Jwt payload is an invalid JSON")),
        "alg none": (b".".join((segment({"alg": "none"}), good.split(b".")[1], b"")), (401, _FORM)),
        "alg none, signed": (_built({"alg": "none"}, CLAIMS), (401, "Jwt header [alg] is not supported")),
        "no alg": (_built({}, CLAIMS), (401, _NO_ALG)),
        "alg is a number": (_built({"alg": 5}, CLAIMS), (401, _NO_ALG)),
        "a word": (b"token", (401, _FORM)),
        "no base64": (b"a.b.c", (401, "Jwt header is an invalid Base64url encoded")),
        "header no JSON": (_built(b"{", CLAIMS), (401, "Jwt header is an invalid JSON")),
        "payload no JSON": (_built(header, b"{"), (401, "Jwt payload is an invalid JSON")),
        "payload a list": (_built(header, []), (401, "Jwt payload is an invalid JSON")),
        "padded": (good + b"=", (401, "Jwt signature is an invalid Base64url encoded")),
    }  # fmt: skip
