"""Protection against an agent taking over another node's name.

An agent's certificate lets it obtain the certificates of all services on its node. An agent with a new key therefore
gets a node name only while that name is unused. From then on, the cluster rejects the key of the name's previous owner.
"""

from collections.abc import Iterable

from agent.cluster.gossip.servers import PIN_TAG
from agent.common.rpc.caller import Caller
from mesh.ca.agents import LEAF_LIFE_S
from mesh.errors import Code, Refused
from mesh.gossip.members import Member
from mesh.model.check import SERF_HEALTH_ID
from mesh.names import fold
from mesh.state.store import Store

NAMES_MAX = 500_000  # names certified within one certificate lifetime (30 days)


def name_conflict(members: Iterable[Member], node: str, pin: str) -> str:
    """Return an error message if a live agent with a different key is already named `node`, or else "".

    `pin` is the fingerprint of the public key of the agent that requests the name.
    """
    for member in members:
        if fold(member.name) == fold(node) and member.status == "alive" and member.tags.get(PIN_TAG) not in (None, pin):
            return f"a live agent with another key is already named {member.name}; give this one another name"
    return ""


def name_in_use(store: Store, members: Iterable[Member], node: str, pin: str) -> str:
    """Return an error message if the node name `node` is in use, or else "".

    The name is in use if services are registered on the node, or if an agent with a different key has the name and has
    not left. `pin` is the fingerprint of the public key of the agent that requests the name.
    """
    has_rival = any(
        fold(member.name) == fold(node) and member.status != "left" and member.tags.get(PIN_TAG) != pin
        for member in members
    )
    if not has_rival and not store.catalog.service_keys_on(fold(node)):
        return ""
    has_agent = has_rival or (fold(node), fold(SERF_HEALTH_ID)) in store.catalog.checks
    force_leave = f"run `mesh force-leave {node}`, or " if has_agent else ""  # it fails for an external node
    return (
        f"the node name {node} is in use. Give this machine another name. If it replaces that node, stop the old one "
        f"and {force_leave}join with a token from `mesh join-token create -replace -node {node}`"
    )


def displaced_message(node: str) -> str:
    """Return the error message for an agent whose node name another machine has taken over."""
    return (
        f"the certificate of {node} is no longer valid: another machine has joined under that name. To take "
        f"it back, join this host with a token from `mesh join-token create -replace -node {node}`"
    )


def is_revoked(store: Store, node: str, pin: str | None = None) -> bool:
    """Return whether the node's latest certificate is known and revoked. If `pin` is given, it must be its key's."""
    key, revoked_at_s = store.agent_keys.rows.get(fold(node)), store.agent_tls.revoked.get(node)
    if key is None or revoked_at_s is None or pin not in (None, key.pin):
        return False
    return key.expires_at_s <= revoked_at_s + LEAF_LIFE_S


def revoked_names(store: Store) -> dict[str, float]:
    """Return the time of each revocation whose node has not been certified again."""
    keys = store.agent_keys.rows
    return {
        node: at_s
        for node, at_s in store.agent_tls.revoked.items()
        if fold(node) not in keys or is_revoked(store, node)
    }


def require_name_holder(store: Store, caller: Caller) -> None:
    """Raise Refused if the caller is a client agent whose node name another machine has taken over."""
    if caller.pin and store.agent_keys.is_displaced(caller.node, caller.pin):
        raise Refused(displaced_message(caller.node), code=Code.NODE_REPLACED)
