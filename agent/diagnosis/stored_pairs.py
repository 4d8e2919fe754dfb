"""The servers' observed pairs, as suggestions, dry runs and the list of external hosts read them."""

from collections.abc import Awaitable, Callable

from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.rpc.calls import ListPairsCall
from mesh.acl.authorizer import AclAuthorizer
from mesh.model.intentions.pairs import Pair, PairRow

ReadPairs = Callable[[AclAuthorizer, ListPairsCall], Awaitable[tuple[list[PairRow], list[str]]]]


async def read_pairs(
    backend: Datacenter, authorizer: AclAuthorizer, call: ListPairsCall
) -> tuple[list[PairRow], list[str]]:
    """Return the requested pairs whose services a caller may read, and why some may be absent."""
    rows, gaps, _ = await read_pairs_and_withdrawn(backend, authorizer, call)
    return rows, gaps


async def read_pairs_and_withdrawn(
    backend: Datacenter, authorizer: AclAuthorizer, call: ListPairsCall
) -> tuple[list[PairRow], list[str], set[Pair]]:
    """Return the results of `read_pairs`, and the pairs whose intention was deleted."""
    if not call.days or not authorizer.allows_any("service", "read"):
        return [], [], set()
    stored = await backend.ask(call)
    sees_names = authorizer.allows_all("service", "read") and authorizer.allows_all("node", "read")
    full = dict.fromkeys(f"{limit} {name if sees_names else ''}".strip() for limit, name in stored.full)
    names = {name for pair, _ in stored.rows for name in (pair.source, pair.observer)}
    readable = {name for name in names if authorizer.allows("service", "read", name)}
    rows = [row for row in stored.rows if row[0].source in readable and row[0].observer in readable]
    gaps = [f"the limit of stored {one} is reached, so newer ones are missing" for one in full]
    return rows, gaps, set(stored.withdrawn)
