"""The steps by which a server stops or leaves its cluster without an election timeout or a failed write."""

import logging
from collections.abc import Sequence

import trio

from agent.cluster.base import GOSSIP_LEAVE_DEADLINE_S
from agent.cluster.gossip.driver import GossipDriver
from agent.common.rpc import Address, RpcServer
from agent.common.rpc.calls import ListServers, OperatorCall, ServerReport, is_unsafe_to_retry
from agent.server.raft.driver import RaftDriver
from agent.server.state.backend import ServerBackend
from agent.server.state.leader_calls import LeaderCalls
from mesh.errors import MeshError
from mesh.gossip.members import Member

_LOG = logging.getLogger("mesh.agent")

# These deadlines and GOSSIP_LEAVE_DEADLINE_S add up to less than the 10 s in which an agent must stop.
TRANSFER_DEADLINE_S = 2.5  # an election timeout plus a round trip
REMOVAL_DEADLINE_S = 3.0  # for the leader to remove a leaving server from the voters

RPC_DRAIN_S = 0.5  # short, because blocking queries are retried on another server
WRITES_DRAIN_S = 2.0  # longer, because an interrupted write has an unknown outcome and disks can be slow
REMOVAL_POLL_S = 0.05
QUORUM_CHECK_S = 5.0  # for an election, and for the leader to hear from the other voters
QUORUM_POLL_S = 0.2


async def hand_over_leadership(raft: RaftDriver, leader: LeaderCalls) -> None:
    """Transfer leadership if this server is the leader, which avoids waiting for an election timeout."""
    if not leader.leadership.is_leader or len(raft.status.voters) <= 1:
        return
    with trio.move_on_after(TRANSFER_DEADLINE_S):
        try:
            await raft.transfer_leadership()
        except MeshError as error:
            _LOG.warning("this server is stopping, but could not transfer Raft leadership first: %s", error)


async def retire(raft: RaftDriver, leader: LeaderCalls, rpc: RpcServer) -> None:
    """Transfer leadership, then give the RPC calls in flight a short time to finish."""
    await hand_over_leadership(raft, leader)
    await rpc.drain(RPC_DRAIN_S, once_s=WRITES_DRAIN_S, is_once=is_unsafe_to_retry)


async def risk_of_leaving(raft: RaftDriver, backend: ServerBackend, node_id: str, members: Sequence[Member]) -> str:
    """Return why the cluster could have no quorum without the server `node_id`, or "".

    Gossip needs seconds to notice a failure, so a voter counts only if it responds to the leader during this check.
    """
    if node_id not in raft.status.voters:
        return ""
    if len(raft.status.voters) == 1:
        if sum(member.status == "alive" for member in members) <= 1:
            return ""
        return "this is the only voter, and other agents depend on it; add a server first, or let them leave"
    risk = "no leader responds, so this server cannot be removed from the voters; see `mesh check`"
    began = trio.current_time()
    with trio.move_on_after(QUORUM_CHECK_S):
        while True:
            elapsed_s = trio.current_time() - began
            try:
                report = await backend.ask(OperatorCall(ListServers()))
            except MeshError as error:
                _LOG.debug("asking the leader for its voters: %s", error)
            else:
                others = [server for server in report.servers if server.is_voter and server.node_id != node_id]
                if not (risk := _missing_majority(others, elapsed_s)):
                    break
            await trio.sleep(QUORUM_POLL_S)
    return risk


def _missing_majority(voters: Sequence[ServerReport], silence_s_max: float) -> str:
    """Describe the voters that are down, or return "" if the others are a majority.

    A new leader counts its election as a contact with each voter. Only a voter that has responded has a `last_index`.
    """
    down = sorted(
        voter.name if voter.gossip_status != "none" else voter.address
        for voter in voters
        if voter.gossip_status != "alive" or voter.last_contact_s > silence_s_max or not voter.last_index
    )
    if len(voters) - len(down) > len(voters) // 2:
        return ""
    return (
        f"leaving would end the quorum, because {len(down)} of the {len(voters)} other voters cannot be reached: "
        f"{', '.join(down)}. Start each, or remove it with `mesh force-leave` first"
    )


async def leave(
    raft: RaftDriver, leader: LeaderCalls, pools: Sequence[GossipDriver], node_id: str, address: Address
) -> str:
    """Transfer leadership, leave the gossip pools, and wait until the voter at `address` is removed from Raft.

    Return what to do if it is still a voter, or "".
    """
    needs_removal = node_id in raft.status.voters and len(raft.status.voters) > 1 and not leader.leadership.revocation
    await hand_over_leadership(raft, leader)
    with trio.move_on_after(GOSSIP_LEAVE_DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for pool in pools:
                nursery.start_soon(pool.leave)
    if not needs_removal:
        return ""
    with trio.move_on_after(REMOVAL_DEADLINE_S):
        await leader.wait_removed(address, REMOVAL_POLL_S)
        return ""
    return (
        "this server stops, but is still a Raft voter. Keep its data directory until `mesh operator raft list-peers` "
        "no longer lists it. If the cluster has no leader, run `mesh check` on another server"
    )
