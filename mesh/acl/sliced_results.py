"""ACL filters for large query results, in steps. The rules are those of `mesh.acl.results`."""

from typing import Any

from msgspec.structs import replace

from mesh.acl import commands, results, selectors
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.transaction_reads import with_hidden_keys_optional
from mesh.acl.usage import Recording
from mesh.model.query import (
    GetCatalogSummary,
    ListKv,
    ListKvKeys,
    ListNodeHealth,
    ListServices,
    ReadPeer,
    ReadQuery,
    ReadTransaction,
)
from mesh.model.slices import Sliced, batches, fits_one_step
from mesh.model.summary import catalog_summary_in_steps
from mesh.model.transaction import ResultRow, TransactionAnswer
from mesh.state import queries
from mesh.state.scans import GROUP_ROWS_MAX, SCANS, OfService
from mesh.state.store import Store


def is_large(store: Store, authorizer: AclAuthorizer, query: ReadQuery[object], value: object) -> bool:
    """Return whether filtering `value`, the result of `query`, takes longer than one step."""
    if isinstance(query, OfService):
        assert isinstance(value, tuple)
        return len(value) > GROUP_ROWS_MAX or queries.is_large(store, query)
    if isinstance(query, GetCatalogSummary):
        return _hides_nodes(authorizer) and queries.is_large(store, ListNodeHealth())
    if isinstance(value, tuple) and not fits_one_step(value):
        return True
    return type(query) in SCANS and queries.is_large(store, query)  # the filter may run a wider query


def _hides_nodes(authorizer: AclAuthorizer) -> bool:
    return not authorizer.unrecorded.allows_all("node", "read")


def filter_result(
    store: Store, authorizer: AclAuthorizer, query: ReadQuery[object], value: object
) -> Sliced[tuple[Any, bool]]:
    """Return the part of `value` that the caller may read, and whether to report that ACLs removed results.

    If the filter needs a wider query, the result can be newer than `value`, but it still belongs to one state.
    """
    if isinstance(query, ListKv | ListKvKeys) and results.may_read_tree(authorizer, query.prefix):
        return value, False
    if isinstance(query, ReadPeer):
        return results.filter_result(store, authorizer, query, value), results.hides_peer(authorizer, query)
    if isinstance(query, ListKvKeys) and query.separator:
        return (yield from _folders(store, authorizer, query))
    if isinstance(query, GetCatalogSummary) and _hides_nodes(authorizer):
        nodes, _ = yield from _run(store, authorizer, ListNodeHealth())
        return (yield from catalog_summary_in_steps(nodes)), True
    if isinstance(query, ListServices) and selectors.selects_by_hidden_nodes(authorizer, query):
        value = yield from selectors.services_on_visible_nodes_in_steps(store, authorizer, query)
    kept = yield from _visible(store, authorizer, query, value)
    whole = selectors.without_selectors(query)
    if whole is None or isinstance(authorizer, Recording):
        return kept, kept is not value and not isinstance(query, results.ONLY_SECRETS_HIDDEN)
    _, is_less = yield from _run(store, authorizer, whole)
    return kept, is_less


def _run(store: Store, authorizer: AclAuthorizer, query: ReadQuery[object]) -> Sliced[tuple[Any, bool]]:
    """Run a query, and return the visible part of its result and whether that is less than the whole."""
    value = (yield from queries.run_in_steps(store, query)).value
    kept = yield from _visible(store, authorizer, query, value)
    return kept, kept is not value


def _visible(store: Store, authorizer: AclAuthorizer, query: ReadQuery[object], value: object) -> Sliced[object]:
    if isinstance(query, ReadTransaction) and isinstance(value, TransactionAnswer):
        return (yield from _transaction(store, authorizer, query, value))
    if not isinstance(value, tuple):
        return results.filter_result(store, authorizer, query, value)
    kept: list[object] = []
    is_whole = True
    for batch in batches(value):  # the rule for a list decides on each row by itself
        rows: Any = results.filter_result(store, authorizer, query, batch)
        is_whole = is_whole and rows is batch
        kept += rows
        yield
    return value if is_whole else tuple(kept)


def _transaction(
    store: Store, authorizer: AclAuthorizer, query: ReadTransaction, result: TransactionAnswer
) -> Sliced[TransactionAnswer]:
    if denied := commands.denied_operations(store, authorizer, query.operations):
        return TransactionAnswer((), denied)
    if (
        result.errors
        and (operations := with_hidden_keys_optional(authorizer, query.operations)) is not query.operations
    ):
        result = (yield from queries.run_in_steps(store, ReadTransaction(operations))).value
    kept: list[ResultRow] = []
    is_whole = True
    for batch in batches(result.rows):
        part = TransactionAnswer(tuple(batch))
        visible = results.filter_transaction_result(authorizer, part)
        is_whole = is_whole and visible is part
        kept += visible.rows
        yield
    return result if is_whole else TransactionAnswer(tuple(kept), result.errors)


def _folders(store: Store, authorizer: AclAuthorizer, query: ListKvKeys) -> Sliced[tuple[tuple[str, ...], bool]]:
    keys, is_less = yield from _run(store, authorizer, replace(query, separator=""))
    names: dict[str, None] = {}
    for batch in batches(keys):
        names.update(dict.fromkeys(queries.cut_keys(batch, query)))
        yield
    return tuple(names), is_less
