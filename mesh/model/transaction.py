"""The operations of an atomic transaction. They use Consul's verbs, such as `set`, `cas` and `get`.

An operation with an unknown verb fails.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec

from mesh.errors import Refused
from mesh.model.catalog import Node, Service
from mesh.model.check import Check
from mesh.model.kv import KvEntry
from mesh.names import fold

TRANSACTION_OPERATIONS_MAX = 128  # Consul's
TREE_READS_MAX = 4  # get-tree operations that cover the same key, such as `app`, `app-api` and `app-api-v2`
ROW_READS_MAX = 16  # get operations for the same key, node, service or check

_ROW_READS = frozenset({"get"})
_KV_READS = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})


class KvOperation(msgspec.Struct, frozen=True, tag="kv"):
    """A KV operation in a transaction.

    The write verbs are set, cas, lock, unlock, delete, delete-cas and delete-tree. The read verbs are get,
    get-or-empty, get-tree, check-index, check-session and check-not-exists.
    """

    verb: str
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class NodeOperation(msgspec.Struct, frozen=True, tag="node"):
    """A node operation: get, set, cas, delete or delete-cas. The two cas verbs compare the node's modify index."""

    verb: str
    node: Node


class ServiceOperation(msgspec.Struct, frozen=True, tag="service"):
    """A transaction operation on a service of an existing node: get, set, cas, delete or delete-cas."""

    verb: str
    node: str
    service: Service


class CheckOperation(msgspec.Struct, frozen=True, tag="check"):
    """A transaction operation on a check of an existing node: get, set, cas, delete or delete-cas."""

    verb: str
    check: Check


class SessionOperation(msgspec.Struct, frozen=True, tag="session"):
    """An operation on a session. The only verb is delete."""

    verb: str
    session_id: str


Operation = KvOperation | NodeOperation | ServiceOperation | CheckOperation | SessionOperation


class OperationError(msgspec.Struct, frozen=True):
    """The reason why the operation at `position` (counted from 0) failed."""

    position: int
    reason: str
    code: str = ""  # a `mesh.errors.Code`


class ResultRow(msgspec.Struct, frozen=True):
    """One result of a transaction: a KV entry, a node, a service or a check. Exactly one field is set.

    It is not a union of these types, because msgspec cannot decode a union of untagged structs.
    """

    kv: KvEntry | None = None
    node: Node | None = None
    service: Service | None = None
    check: Check | None = None


class TransactionAnswer(msgspec.Struct, frozen=True):
    """The result of a transaction: the objects that it read and wrote, in order, or else its errors.

    A transaction with errors has changed nothing.
    """

    rows: tuple[ResultRow, ...] = ()
    errors: tuple[OperationError, ...] = ()


def is_read(operation: Operation) -> bool:
    """Return whether the operation is read-only."""
    return operation.verb in (_KV_READS if isinstance(operation, KvOperation) else _ROW_READS)


def require_bounded_reads(operations: Sequence[Operation]) -> None:
    """Raise Refused if a transaction reads the same data so often that its response could become huge.

    The check does not look at stored data, so it leaks nothing and a concurrent write cannot invalidate it. It runs
    before the transaction enters the Raft log, so it does not affect the replay of stored log entries.
    """
    trees = [one.key for one in operations if isinstance(one, KvOperation) and one.verb == "get-tree" and one.key]
    for prefix in trees:
        count = sum(map(prefix.startswith, trees))
        if count > TREE_READS_MAX:
            what = f'get-tree operations that cover "{prefix}"'
            raise Refused(f"Transaction contains too many {what} ({count} > {TREE_READS_MAX})")
    reads = Counter(_row_of(one) for one in operations if one.verb in ("get", "get-or-empty"))
    for row, count in reads.items():
        if count > ROW_READS_MAX:
            raise Refused(f"Transaction contains too many get operations for {row} ({count} > {ROW_READS_MAX})")


def _row_of(operation: Operation) -> str:
    match operation:
        case KvOperation():
            return f'key "{operation.key}"'
        case NodeOperation():
            return f'node "{fold(operation.node.node_id or operation.node.node)}"'
        case ServiceOperation():
            return f'service "{fold(operation.service.service_id)}" on node "{fold(operation.node)}"'
        case CheckOperation():
            return f'check "{fold(operation.check.check_id)}" on node "{fold(operation.check.node)}"'
    return f'session "{operation.session_id}"'
