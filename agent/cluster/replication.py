"""The assembly of a server's parts for the replication of config entries."""

from functools import partial
from typing import Final, NamedTuple

from agent.config import AgentConfig
from agent.definitions import configured_entries
from agent.leader.duties import LeaderDuties
from agent.leader.replication.control import ReplicationControl
from agent.leader.replication.feed import EntryFeed
from agent.leader.replication.follower import EntryFollower
from agent.leader.token_copies import AclReplicator
from agent.rpc.calls import EntryBatchCall, ReplicationCall
from agent.state.backends.reads import LocalReads
from agent.state.backends.server import ServerBackend
from agent.state.backends.writes import LocalWrites
from agent.state.guard import Guard
from agent.state.watches import Watches
from agent.system.runtime import Runtime
from agent.telemetry import Metrics
from mesh.model.query import ReadOptions
from mesh.state.store import Store

_GAUGES: Final = "consul.leader.replication.config-entries"


class LocalState(NamedTuple):
    """A server's state, and the parts through which it is read, written and authorized."""

    store: Store
    watches: Watches
    reads: LocalReads
    writes: LocalWrites
    guard: Guard


def add_replication(
    config: AgentConfig,
    runtime: Runtime,
    metrics: Metrics,
    state: LocalState,
    backend: ServerBackend,
    duties: LeaderDuties,
    tokens: AclReplicator | None = None,
) -> None:
    """Register the RPC handlers, the leader's task and the gauges."""
    store, watches, reads, writes, guard = state
    datacenter = config.datacenter
    verify = partial(reads.verify, ReadOptions())
    follower = EntryFollower(
        store,
        watches,
        writes.apply_here,
        lambda call: backend.in_datacenter(config.primary_datacenter).ask(call),
        runtime.random_source("replication"),
        datacenter=datacenter,
        configured=config.primary_datacenter,
        bootstrapped=[entry.key for entry in configured_entries(config.bootstrap_entries)],
    )
    feed = EntryFeed(store, watches, verify, runtime.new_uuid, datacenter=datacenter, primary=follower.primary)
    control = ReplicationControl(
        store,
        follower,
        verify,
        lambda call: guard.rights(call.asker, call),
        datacenter=datacenter,
        unix_time_s=runtime.unix_time_s,
        tokens=tokens,
    )
    backend.answer(EntryBatchCall, feed.answer)
    backend.answer(ReplicationCall, control.answer)
    duties.add_first(follower.begin)
    duties.add(follower.run)
    if follower.primary:
        metrics.gauge(f"{_GAUGES}.status", lambda: float(follower.is_working))
        metrics.gauge(f"{_GAUGES}.index", lambda: float(follower.index))
        metrics.gauge("mesh.replication.lag_seconds", lambda: follower.lag_s)
