"""The leader's part in revoking a host's service certificates (see `mesh.ca.holders`)."""

from collections.abc import Awaitable, Callable, Collection
from typing import Final

from msgspec.structs import replace

from agent.common.rpc.calls import SignLeafCall
from mesh.ca.authority import BACKDATE_S
from mesh.ca.holders import REVOCATIONS_MAX, allows_marks, epochs_of, holder_of, mark, revocations_of
from mesh.errors import Refused
from mesh.model.ca import CaRoot, Revocation
from mesh.model.command import Applied, CaRootsSet, Command, CommandResult
from mesh.model.formats import knows
from mesh.model.workload_identity import UNVERIFIED, acl_name
from mesh.names import ServiceRef, is_node_name
from mesh.state.store import Store

ATTEMPTS: Final = 5  # of compare-and-set


def _can_mark(root: CaRoot) -> bool:
    return allows_marks(root.root_cert_pem, *root.issuer_chain_pem)


def marks_for(store: Store, datacenter: str, service: str, call: SignLeafCall) -> tuple[str, ...]:
    """Return the marks of a new certificate. A host's token identifies that host, whichever agent forwards it."""
    token = store.acl.token_of(call.asker.token) if call.asker.token else None
    scope = None if token is None else token.host or token.gateway
    node = call.asker.agent if scope is None else scope.node
    if not is_node_name(node) or not all(map(_can_mark, store.roots.rows)):
        return ()
    names = [service]
    if call.namespace not in ("", UNVERIFIED):
        names.append(acl_name(ServiceRef(service, call.namespace, service_account=call.service_account)))
    epochs = epochs_of(revocations_of(store.roots.rows))
    return tuple(mark(holder, epochs.get(holder, 0)) for holder in (holder_of(datacenter, node, one) for one in names))


def without_expired(roots: tuple[CaRoot, ...], now_s: float, replaced: Collection[str] = ()) -> tuple[CaRoot, ...]:
    """Return the roots without the revocations whose certificates have expired, and without those of some holders."""
    return tuple(
        replace(root, revoked=tuple(one for one in root.revoked if now_s < one.until_s and one.holder not in replaced))
        for root in roots
    )


async def revoke_certificates(
    store: Store,
    apply: Callable[[Command], Awaitable[CommandResult]],
    datacenter: str,
    unix_time_s: Callable[[], float],
    node: str,
    names: Collection[str],
) -> str:
    """Revoke a node's certificates for these names. Return why sidecars will still accept them, or ""."""
    if not knows(store.formats, "CaRoot.revoked"):
        return "a server is older than 0.6.0"
    holders = {holder_of(datacenter, node, name): name for name in sorted(names)}
    for _ in range(ATTEMPTS):
        table, now_s = store.roots, unix_time_s()
        if not table.rows:
            return ""
        epochs, kept = epochs_of(revocations_of(table.rows)), without_expired(table.rows, now_s, holders)
        if len(revocations_of(kept)) + len(holders) > REVOCATIONS_MAX:
            return f"the limit of {REVOCATIONS_MAX} revocations is reached"
        until_s = now_s + max(root.leaf_s_max for root in kept) + BACKDATE_S
        added = tuple(
            Revocation(holder=holder, name=name, epoch=max(int(now_s), epochs.get(holder, 0) + 1), until_s=until_s)
            for holder, name in holders.items()
        )
        roots = tuple(replace(root, revoked=root.revoked + added) if root.active else root for root in kept)
        result = await apply(CaRootsSet(table.cluster_id, roots, cas_index=table.changed_at))
        if isinstance(result, Applied) and result.ok:
            return "" if all(map(_can_mark, roots)) else "your CA's name constraints do not permit holder.invalid"
    raise Refused("the service CA was modified concurrently; try again")
