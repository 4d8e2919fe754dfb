"""Protection against information leaks through queries that filter by tags, node metadata or health.

A response reports whether ACLs removed any results. That flag must not depend on the query's filters, or else `?tag=x`
would reveal whether an instance that the caller may not read has the tag `x`.
"""

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.query import (
    ListChecksInState,
    ListNodes,
    ListServiceChecks,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
    ReadQuery,
)
from mesh.model.slices import Sliced, run_to_end
from mesh.state.scans import has_meta
from mesh.state.store import Store


def without_selectors(query: ReadQuery[object]) -> ReadQuery[object] | None:
    """Return the query without its filters on tags, node metadata and health, or None if it has no such filter."""
    if isinstance(query, ListServiceHealth):
        if query.passing_only or query.tags or query.node_meta:
            return ListServiceHealth(query.service, connect=query.connect)
    elif isinstance(query, ListServiceNodes):
        if query.tags or query.node_meta:
            return ListServiceNodes(query.service, connect=query.connect)
    elif isinstance(query, ListChecksInState):
        if query.state != "any" or query.node_meta:
            return ListChecksInState("any")
    elif isinstance(query, ListServices | ListServiceChecks):
        if query.node_meta:
            return replace(query, node_meta={})
    elif isinstance(query, ListNodes) and query.meta:
        return ListNodes()
    return None


def selects_by_hidden_nodes(authorizer: AclAuthorizer, query: object) -> bool:
    """Return whether the query filters services by node metadata and the caller lacks node:read on some nodes."""
    return isinstance(query, ListServices) and bool(query.node_meta) and not authorizer.allows_all("node", "read")


def services_on_visible_nodes(
    store: Store, authorizer: AclAuthorizer, query: ListServices
) -> dict[str, tuple[str, ...]]:
    """List the services and their tags, using only the nodes that the caller may read."""
    return run_to_end(services_on_visible_nodes_in_steps(store, authorizer, query))


def services_on_visible_nodes_in_steps(
    store: Store, authorizer: AclAuthorizer, query: ListServices
) -> Sliced[dict[str, tuple[str, ...]]]:
    """Compute `services_on_visible_nodes` in steps."""
    return store.catalog.tags_on(
        lambda node: has_meta(node, query.node_meta) and authorizer.allows("node", "read", node.node)
    )
