"""The holder of a requested leaf, which decides its marks (`mesh.ca.holders`) and lifetime (`mesh.ca.lifetimes`)."""

from collections.abc import Iterable, Iterator
from functools import partial

import msgspec

from agent.cluster.gossip.servers import ServerMember, is_below
from agent.common.rpc.calls import SignLeafCall
from agent.server.ca.revocations import HOST_MARKS, can_mark, holders_of
from mesh.acl.host_tokens import is_pod
from mesh.acl.owners import owner_row, require_not_lost
from mesh.agent_levels import LEVEL_0_6, LEVEL_0_7
from mesh.ca.holders import WHOLE_HOST, epochs_of, holder_of, mark, revocations_of
from mesh.gossip.members import Member
from mesh.model.formats import knows
from mesh.model.remotes import SIDECAR_SUFFIX
from mesh.model.workload_identity import UNVERIFIED, acl_name
from mesh.names import ServiceRef, fold, is_node_name
from mesh.state.store import Store


class LeafTerms(msgspec.Struct, frozen=True, kw_only=True):
    """The marks of a new leaf. It is revoked when `node` loses one of the `names`."""

    node: str = ""
    names: tuple[str, ...] = ()
    marks: tuple[str, ...] = ()
    extends: bool = False


def leaf_terms(store: Store, datacenter: str, service: str, call: SignLeafCall) -> LeafTerms:
    """Return the terms of an authorized request. A host's token identifies that host, whichever agent forwards it.

    Raises PermissionDenied if a server requests a name that it has lost, which its own permissions would allow.
    """
    token = store.acl.token_of(call.asker.token) if call.asker.token else None
    scope = None if token is None else token.host or token.gateway
    agent = call.asker.agent or call.server
    node = agent if scope is None else scope.node
    if not is_node_name(node):
        return LeafTerms()
    names = [fold(service).removesuffix(SIDECAR_SUFFIX)]
    if call.namespace not in ("", UNVERIFIED):
        names.append(fold(acl_name(ServiceRef(service, call.namespace, service_account=call.service_account))))
    if token is not None and token.gateway is not None:  # a terminating gateway has the leaves of other services
        names.append(fold(token.gateway.service))
    for name in names:
        require_not_lost(owner_row(store.acl, node), name)
    if not can_mark(store.roots.rows):
        return LeafTerms(node=node, names=tuple(names))
    is_current, epochs = knows(store.formats, HOST_MARKS), epochs_of(revocations_of(store.roots.rows))
    holder = holders_of(store, datacenter).of if is_current else partial(holder_of, datacenter)
    is_host = is_current and not (is_pod(node) or is_pod(agent))
    holders = [holder(node, name) for name in names]
    holders += (holder(host, WHOLE_HOST) for host in (node, agent) if is_host and is_node_name(host))
    marks = tuple(mark(found, epochs.get(found, 0)) for found in dict.fromkeys(holders))
    return LeafTerms(node=node, names=tuple(names), marks=marks, extends=is_host and call.renews_early)


def outage_warnings(
    store: Store, members: Iterable[Member], uncertified: Iterable[str], remote: Iterable[ServerMember]
) -> Iterator[str]:
    """Yield the agents and clusters that ignore revocations, and the hosts whose leaves are not extended."""
    running = [member for member in members if member.status in ("alive", "failed")]  # workers outlive their agent
    peers = [cluster for origin, cluster in store.remotes.clusters.items() if origin.peer]
    groups = {
        "these agents ignore revocations until you upgrade them": [
            member.name for member in running if is_below(LEVEL_0_6, member.tags)
        ],
        "these datacenters have agents that ignore revocations": [
            server.datacenter for server in remote if not server.left and server.oldest_level < LEVEL_0_6
        ],
        "these peers ignore revocations until their servers are upgraded": [
            peer.origin.peer for peer in peers if not peer.checks_revocations
        ],
        "these hosts keep short certificates until you upgrade them": [
            member.name for member in running if is_below(LEVEL_0_7, member.tags) and not is_pod(member.name)
        ],
        "these hosts keep short certificates until their agents have certificates (`mesh secure`)": list(uncertified),
    }
    yield from (f"{text}: {', '.join(sorted(set(names)))}" for text, names in groups.items() if names)
    if not can_mark(store.roots.rows):
        yield "all certificates stay short, because your CA's name constraints do not permit holder.invalid"
