"""The keys with which one proxy verifies JWTs, as its host reports them for `mesh explain`.

Only that host can know them. It may have fetched them through the mesh, read them from a file, or cached them before
their issuer failed.
"""

import json
from typing import Final

import msgspec

from mesh.jwt.rules import KeySource

_PRIVATE_MEMBERS: Final = frozenset(("d", "dp", "dq", "k", "oth", "p", "q", "qi"))  # RFC 7518, section 6


class ProxyKeysRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the keys of the proxy that serves `service` on `node`. `proxy_id` chooses among several."""

    node: str
    service: str
    proxy_id: str


class ProxyKeys(msgspec.Struct, frozen=True, kw_only=True):
    """A proxy's JWKS from one source, or "" and the `problem` that has prevented every fetch."""

    source: KeySource
    keys: str
    problem: str = ""


def public_part(keys: str) -> str:
    """Return a valid JWKS without the secrets that a file or a careless issuer may have in it."""
    listed = (key for key in json.loads(keys)["keys"] if isinstance(key, dict))
    return json.dumps({"keys": [{name: key[name] for name in key if name not in _PRIVATE_MEMBERS} for key in listed]})
