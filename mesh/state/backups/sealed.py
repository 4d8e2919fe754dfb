"""The part of a backup that lets new servers take the place of lost ones, encrypted with the gossip key.

A stolen backup must not be enough to become a server, so it has the agent CA only in this form. A member that has the
gossip key gains nothing by it: with the backup's management token, it could create a server's join token anyway.

A cluster with a recovery key adds a second copy under that key, which survives rotations of the gossip key.
"""

import hmac
import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec.structs import replace

from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import AgentKey, AgentTls
from mesh.state.snapshot import frames
from mesh.state.snapshot_sections import SealedRows

NONCE_BYTES: Final = 12


class Membership(msgspec.Struct, frozen=True, kw_only=True):
    """The secrets and addresses by which a cluster's agents trust and find each other. Keyrings start with the key."""

    agent_tls: AgentTls
    agent_keys: tuple[AgentKey, ...] = ()
    admissions: tuple[AdmissionEntry, ...] | None = None  # None if `agent_tls` still determines them
    lan_keys: tuple[bytes, ...]
    wan_keys: tuple[bytes, ...] = ()
    clients: dict[str, str] = {}  # gossip addresses by name
    servers: dict[str, str] = {}  # RPC addresses by name
    remote_servers: dict[str, str] = {}  # WAN gossip addresses by name
    settings: dict[str, object] = {}  # the configuration keys that all servers share

    def __repr__(self) -> str:  # omits the keys
        return f"Membership(servers={self.servers})"


def seal(membership: Membership, nonce: bytes, key: bytes = b"") -> bytes:
    """Encrypt the membership, without the recovery key, with `key` or its own gossip key. `nonce` must be random."""
    membership = replace(membership, agent_tls=replace(membership.agent_tls, recovery_key=None))
    plain = zlib.compress(msgspec.msgpack.encode(membership), 1)
    return nonce + _cipher(key or membership.lan_keys[0]).encrypt(nonce, plain, None)


def sealed_copies(chunks: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return a backup's membership under the gossip key, and under any recovery key. Raises ProtocolError."""
    return next((frame.rows for frame in frames(chunks) if isinstance(frame, SealedRows)), ())


def unseal(sealed: bytes, keys: Iterable[bytes]) -> Membership | None:
    """Decrypt a membership with any of these keys. Return None if none fits."""
    for key in keys:
        with suppress(InvalidTag):
            plain = _cipher(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None)
            return msgspec.msgpack.decode(zlib.decompress(plain), type=Membership)
    return None


def _cipher(key: bytes) -> AESGCM:
    return AESGCM(hmac.digest(key, b"mesh backup", "sha256"))
