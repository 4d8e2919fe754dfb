"""Serf's internal queries: keyring operations and the resolution of name conflicts."""

import base64
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Literal, Self

import msgspec

from mesh.errors import ConfigError
from mesh.gossip.fields import Fields, address_of, host_of, pack, unpack
from mesh.gossip.keyring import KEYS_MAX, Keyring
from mesh.gossip.members import STATUS_NUMBERS, Member
from mesh.gossip.serf import SerfLayer
from mesh.gossip.serf_messages import SerfKind
from mesh.gossip.wire_error import WireError

KeyAction = Literal["install-key", "use-key", "remove-key", "list-keys"]

_TEXT_BYTES_MAX = 1024
# A response is limited to 1024 bytes. A key takes at most 46 bytes, and the other fields less than 100.
_KEYS_LISTED_MAX = 18


class KeyResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One node's response to a request to list, install, use or remove gossip encryption keys.

    `keys` holds the node's keys in base64, with the primary key first. `text` is an error or warning message.
    """

    succeeded: bool
    text: str = ""
    keys: tuple[str, ...] = ()
    primary: str = ""

    def encode(self) -> bytes:
        """Encode this keyring response as the payload of a Serf query response."""
        fields = {"Result": self.succeeded, "Message": self.text, "Keys": list(self.keys), "PrimaryKey": self.primary}
        return bytes((SerfKind.KEY_RESPONSE,)) + pack(fields)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Decode a query response payload. Raise WireError if it is not a valid key response."""
        if payload[:1] != bytes((SerfKind.KEY_RESPONSE,)):
            raise WireError("type", "the response to a keyring query has the wrong message type")
        fields = Fields("key response", unpack(payload[1:]))
        keys = (one for one in fields.items(b"Keys", KEYS_MAX) if isinstance(one, bytes))
        return cls(
            succeeded=fields.boolean(b"Result"),
            text=fields.raw(b"Message", _TEXT_BYTES_MAX).decode("utf-8", "replace"),
            keys=tuple(key.decode("ascii", "replace") for key in keys),
            primary=fields.raw(b"PrimaryKey", _TEXT_BYTES_MAX).decode("ascii", "replace"),
        )


def encode_key_request(key: bytes) -> bytes:
    """Encode the payload of a keyring query. The key is empty for list-keys."""
    return bytes((SerfKind.KEY_REQUEST,)) + pack({"Key": key})


def count_name_votes(answers: Iterable[bytes]) -> Counter[tuple[str, int]]:
    """Count the votes on which node owns a disputed member name.

    Each item of `answers` is one member's response to a name conflict query. Return the number of responses that name
    each (address, port) as the owner. Malformed responses are skipped.
    """
    found: Counter[tuple[str, int]] = Counter()
    for payload in answers:
        try:
            fields = Fields("conflict response", unpack(payload[1:]))
            found[host_of(fields.address(b"Addr")), fields.unsigned(b"Port", 65535)] += 1
        except WireError:
            continue  # a malformed response is not counted
    return found


KeepKeys = Callable[[Sequence[bytes]], str]


def skip_saving(keys: Sequence[bytes]) -> str:
    """Do nothing and report success. This is the default callback for saving a pool's gossip keys."""
    del keys
    return ""


class InternalQueries:
    """The handler of Serf's built-in queries (keyring operations and name conflicts) that this node receives.

    `keep_keys` is a callback that saves the gossip keys, primary key first. It is called after each keyring change,
    before the response is sent, and returns an error message, or "" on success.
    """

    def __init__(self, members: SerfLayer, keyring: Keyring | None, keep_keys: KeepKeys) -> None:
        self._members = members
        self.keyring = keyring
        self._keep_keys = keep_keys

    def answer(self, name: str, payload: bytes) -> bytes | None:
        """Execute a built-in Serf query. Return the response payload, or None if no response should be sent.

        `name` is the name of the query without its `_serf_` prefix.
        """
        match name:
            case "install-key" | "use-key" | "remove-key" | "list-keys":
                return self._handle_key_query(name, payload).encode()
            case "conflict":
                return self._handle_conflict_query(payload.decode("utf-8", "replace"))
        return None  # "ping" needs only an ack

    def _handle_key_query(self, action: KeyAction, payload: bytes) -> KeyResponse:
        keyring = self.keyring
        if keyring is None:
            problem = "Keyring is empty" if action == "list-keys" else "No keyring to modify"
            return KeyResponse(succeeded=False, text=f"{problem} (encryption not enabled)")
        if action == "list-keys":
            keys = tuple(base64.b64encode(key).decode() for key in keyring.keys)
            text = (
                ""
                if len(keys) <= _KEYS_LISTED_MAX
                else f"Only {_KEYS_LISTED_MAX} of {len(keys)} keys fit in a response"
            )
            return KeyResponse(succeeded=True, text=text, keys=keys[:_KEYS_LISTED_MAX], primary=keys[0])
        change = {"install-key": keyring.install, "use-key": keyring.use, "remove-key": keyring.remove}[action]
        try:
            if payload[:1] != bytes((SerfKind.KEY_REQUEST,)):
                raise WireError("type", "the keyring query contains no key")
            change(Fields("key request", unpack(payload[1:])).raw(b"Key", _TEXT_BYTES_MAX))
        except (WireError, ConfigError) as error:
            return KeyResponse(succeeded=False, text=str(error))
        problem = self._keep_keys(keyring.keys)
        return KeyResponse(succeeded=not problem, text=problem)

    def _handle_conflict_query(self, name: str) -> bytes | None:
        """Return the encoded response to a name conflict query: the address and details of the member `name`.

        Return None, so that no response is sent, if that member is unknown or is this node.
        """
        member = self._members.member(name)
        if member is None or name == self._members.local_name:
            return None
        return bytes((SerfKind.CONFLICT_RESPONSE,)) + pack(_member_fields(member))


def _member_fields(member: Member) -> dict[str, object]:
    return {
        "Name": member.name,
        "Addr": address_of(member.address),
        "Port": member.port,
        "Tags": member.tags,
        "Status": STATUS_NUMBERS[member.status],
        "ProtocolMin": member.protocol_min,
        "ProtocolMax": member.protocol_max,
        "ProtocolCur": member.protocol_current,
        "DelegateMin": member.delegate_min,
        "DelegateMax": member.delegate_max,
        "DelegateCur": member.delegate_current,
    }
