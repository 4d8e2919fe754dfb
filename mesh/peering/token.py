"""The peering token: JSON in base64, with Consul's field names."""

import base64
import re
from typing import Final

import msgspec

from mesh.errors import InvalidRequest
from mesh.peering.messages import ADDRESSES_MAX, VERSION
from mesh.peering.validation import address_problem, is_cluster_identity, printable_reason

TOKEN_CHARS_MAX: Final = 512 * 1024
SECRET: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
PEERING_ID: Final = re.compile(r"[0-9a-f-]{36}", re.ASCII)
_SERVER_NAME: Final = re.compile(r"server\.([^.]+)\.peering\.(.+)")


class Remote(msgspec.Struct, frozen=True, rename="pascal"):
    """The location of the cluster that generated a token."""

    partition: str = "default"
    datacenter: str = ""


class Token(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A peering token. `ca` is only for other programs, because the stream delivers the trust bundle."""

    ca: tuple[str, ...] | None = msgspec.field(default=None, name="CA")
    manual_server_addresses: tuple[str, ...] | None = None
    server_addresses: tuple[str, ...] | None = None
    server_name: str = ""
    peer_id: str = msgspec.field(default="", name="PeerID")
    establishment_secret: str = ""
    remote: Remote = Remote()
    mesh_protocol: int = 0  # absent in Consul's tokens

    def __repr__(self) -> str:  # omits the secret
        return f"Token({self.server_name!r})"

    @property
    def identity(self) -> tuple[str, str]:
        """The datacenter and the trust domain of the cluster that generated the token."""
        found = _SERVER_NAME.fullmatch(self.server_name)
        return ("", "") if found is None else (found[1], found[2])


def encode_token(token: Token) -> str:
    """Return the string that an operator copies."""
    return base64.b64encode(msgspec.json.encode(token)).decode()


def decode_token(text: str, *, allows_loopback: bool) -> Token:
    """Parse a token, ignoring line breaks. Raise InvalidRequest unless this cluster can use it."""
    try:
        if len(text) > TOKEN_CHARS_MAX:
            raise ValueError("too long")
        data = base64.b64decode("".join(text.removeprefix("\ufeff").split()), validate=True)
        token = msgspec.json.decode(data, type=Token)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest(
            "the peering token is truncated or malformed; copy the whole output of `mesh peering generate-token`"
        ) from error
    if token.mesh_protocol != VERSION:
        raise InvalidRequest(
            "the peering token is from Consul or from an incompatible release of Mesh; peering with Consul is not "
            "supported"
        )
    has_ids = PEERING_ID.fullmatch(token.peer_id) and SECRET.fullmatch(token.establishment_secret)
    if not has_ids or not is_cluster_identity(*token.identity):
        raise InvalidRequest("the peering token has an invalid ID, secret or server name; generate a new one")
    addresses = token.manual_server_addresses or token.server_addresses or ()
    if not 0 < len(addresses) <= ADDRESSES_MAX:
        raise InvalidRequest(f"the peering token must have 1 to {ADDRESSES_MAX} server addresses; generate a new one")
    for address in addresses:
        if problem := address_problem(address, allows_loopback=allows_loopback):
            raise InvalidRequest(
                f"the peering token has an unusable server address: {printable_reason(problem)}; generate one with "
                "-server-external-addresses"
            )
    return token
