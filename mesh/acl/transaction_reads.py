"""ACL handling of `get` operations in transactions, which must not reveal whether an unreadable object exists.

A `get` of a missing object fails the transaction. If an unreadable object were only removed from the results, the
transaction would succeed, and the caller would learn that the object exists.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.transaction import (
    CheckOperation,
    KvOperation,
    NodeOperation,
    Operation,
    OperationError,
    ResultRow,
    ServiceOperation,
    is_read,
)
from mesh.names import fold
from mesh.state import transactions
from mesh.state.store import Store

_EMPTY: Final = Store()  # never written: reading it gives the state's own error for a missing row


def may_read_row(authorizer: AclAuthorizer, row: ResultRow) -> bool:
    """Return whether the caller may read the key, node, service or check in one result of a transaction."""
    if row.kv is not None:
        return authorizer.allows("key", "read", row.kv.key)
    if row.node is not None:
        return authorizer.allows("node", "read", row.node.node)
    if row.service is not None:
        return authorizer.allows("service", "read", row.service.service)
    check = row.check
    if check is not None and check.service_id and not authorizer.allows("service", "read", check.service_name):
        return False
    return check is None or authorizer.allows("node", "read", check.node)


def with_hidden_keys_optional(authorizer: AclAuthorizer, operations: tuple[Operation, ...]) -> tuple[Operation, ...]:
    """Return the operations with `get` changed to `get-or-empty` for each KV key that the caller may not read.

    The transaction then succeeds whether or not that key exists. The key is removed from the results later.
    """
    changed = tuple(
        replace(one, verb="get-or-empty")
        if isinstance(one, KvOperation) and one.verb == "get" and not authorizer.allows("key", "read", one.key)
        else one
        for one in operations
    )
    return operations if changed == operations else changed


def unseen_rows(store: Store, authorizer: AclAuthorizer, operations: tuple[Operation, ...]) -> Iterator[OperationError]:
    """Yield a "doesn't exist" error for each `get` of a node, service or check that is missing or unreadable.

    The error is the same in both cases, so the caller cannot learn whether an object exists without permission.
    """
    written: set[tuple[str, ...]] = set()
    for position, operation in enumerate(operations):
        keys = _row_keys(operation)
        if not is_read(operation):
            if operation.verb in ("set", "cas"):
                written.update(keys)
        elif keys and keys[0] not in written:
            rows = transactions.read(store, (operation,)).rows
            if not rows or not may_read_row(authorizer, rows[0]):
                yield replace(transactions.read(_EMPTY, (operation,)).errors[0], position=position)


def _row_keys(operation: Operation) -> tuple[tuple[str, ...], ...]:
    """Return the lookup keys of the node, service or check in a transaction operation; () for other operations.

    A node can have two keys, its ID and its name. A `get` looks the object up by the first key.
    """
    match operation:
        case NodeOperation(_, node):
            by_name = ("node", fold(node.node))
            return (("node ID", fold(node.node_id)), by_name) if node.node_id else (by_name,)
        case ServiceOperation(_, name, service):
            return (("service", fold(name), fold(service.service_id)),)
        case CheckOperation(_, check):
            return (("check", fold(check.node), fold(check.check_id)),)
    return ()
