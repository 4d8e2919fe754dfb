"""The steps by which a server stops or leaves its cluster without an election timeout or a failed write."""

import logging
from collections.abc import Sequence

import trio

from agent.cluster.base import GOSSIP_LEAVE_DEADLINE_S
from agent.cluster.gossip.driver import GossipDriver
from agent.common.rpc import Address, RpcServer
from agent.common.rpc.calls import is_unsafe_to_retry
from agent.server.raft.driver import RaftDriver
from agent.server.state.leader_calls import LeaderCalls
from mesh.errors import MeshError

_LOG = logging.getLogger("mesh.agent")

# These deadlines and GOSSIP_LEAVE_DEADLINE_S add up to less than the 10 s in which an agent must stop.
TRANSFER_DEADLINE_S = 2.5  # an election timeout plus a round trip
REMOVAL_DEADLINE_S = 3.0  # for the leader to remove a leaving server from the voters

RPC_DRAIN_S = 0.5  # short, because blocking queries are retried on another server
WRITES_DRAIN_S = 2.0  # longer, because an interrupted write has an unknown outcome and disks can be slow
REMOVAL_POLL_S = 0.05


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


async def leave(raft: RaftDriver, leader: LeaderCalls, pools: Sequence[GossipDriver], address: Address) -> None:
    """Transfer leadership, leave the gossip pools, and wait until the voter at `address` is removed from Raft."""
    alone = len(raft.status.voters) <= 1
    await hand_over_leadership(raft, leader)
    with trio.move_on_after(GOSSIP_LEAVE_DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for pool in pools:
                nursery.start_soon(pool.leave)
    if alone:
        return
    with trio.move_on_after(REMOVAL_DEADLINE_S):
        await leader.wait_removed(address, REMOVAL_POLL_S)
        return
    _LOG.warning("this server is leaving but is still a Raft voter; the next leader will remove it")
