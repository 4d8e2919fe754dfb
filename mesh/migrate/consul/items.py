"""The objects that a migration copies from Consul, in one form for snapshots and the HTTP API."""

from typing import Any, Final, Literal, NamedTuple, get_args

import msgspec

Kind = Literal["policy", "role", "auth-method", "binding-rule", "token", "entry", "query", "node", "key"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
"""All kinds, in the order in which they are written: an object refers only to kinds before its own."""
ACL_KINDS: Final = KINDS[:5]

MIRROR_KEY_PREFIX: Final = "mesh-migrate/"  # the mirror's lock and status
MIRROR_SOURCE_META: Final = "mesh-mirror-source"  # the node metadata that marks the mirror's catalog rows

Body = dict[str, Any]


class Item(msgspec.Struct, frozen=True, array_like=True):
    """One object. `body` is the JSON with which Mesh's API writes it.

    `name` is unique within the kind: an ID, a key, a node's name, or `kind/name` for a config entry. `index` is the
    object's ModifyIndex at the source. `problem` is the reason why the object cannot be imported, and `skip` the
    reason why it should not be; with either, `body` is empty. `note` names a part that the import drops.
    `has_implied_timeout` marks an entry whose timeout is only Consul's default (`mesh.migrate.consul.timeouts`).
    """

    kind: Kind
    name: str
    body: Body
    index: int = 0
    problem: str = ""
    skip: str = ""
    note: str = ""
    has_implied_timeout: bool = False

    def __repr__(self) -> str:  # omits `body`, which may contain secrets
        return f"Item({self.kind!r}, {self.name!r})"


Outcome = Literal["created", "updated", "unchanged", "conflict", "skipped", "rejected", "deleted"]


class Result(NamedTuple):
    """The result of writing or deleting one item. In a conflict, Mesh keeps a different object of the same name."""

    name: str
    outcome: Outcome
    reason: str = ""
    code: str = ""  # of the error, for a rejected ACL object or a locked key


def shown_name(kind: Kind, name: str) -> str:
    """Return an item's name for output. A query's ID is shortened, because anyone who has it can use its token."""
    return f"{name[:8]}..." if kind == "query" else name
