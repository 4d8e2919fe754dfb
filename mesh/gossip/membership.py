"""SWIM membership: the state of each node in a gossip pool (alive, suspect, dead or left).

Each message about a node carries the node's incarnation number, and a higher number overrides a lower one. A node
refutes a report that it is suspect or dead by broadcasting a higher number.

The rules are memberlist's, with four fixes. A stored incarnation never decreases. Messages about a dead node still
raise its stored incarnation. A node that comes back with too low an incarnation is sent the report of its death, so
that it can refute it. Another member cannot revive a dead node with an incarnation below the stored one.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from typing import Protocol

from mesh.gossip.accusations import OwnAccusations
from mesh.gossip.backlog import AliveBacklog
from mesh.gossip.config import GossipConfig
from mesh.gossip.fields import host_of
from mesh.gossip.members import NodeRecord
from mesh.gossip.messages import (
    ACCUSED_INCARNATION_MAX,
    ALIVE_INCARNATION_MAX,
    Alive,
    Dead,
    Message,
    NodeState,
    NodeStateEntry,
    Suspect,
)
from mesh.gossip.ring import Ring
from mesh.gossip.rotation import Rotation
from mesh.gossip.stream import NODES_MAX
from mesh.gossip.suspicion import Suspicion, suspicion_min_s
from mesh.gossip.timers import Timers

# The minimum interval between replies to, or reports of, one node's stale or conflicting claims.
_RESEND_S = 1.0
# A node that learns of more members than this in one push-pull, and of more than it knew, has joined an existing pool.
_NEW_MEMBERS_RELAYED_MAX = 32


class MembershipObserver(Protocol):
    """Callbacks for membership changes. They run synchronously, inside the call that caused the change."""

    def admits(self, name: str, host: str, meta: bytes) -> bool: ...
    def rejection_of(self, name: str, meta: bytes) -> str: ...
    def node_rejected(self, alive: Alive, reason: str) -> None: ...
    def is_same_node(self, old_meta: bytes, new_meta: bytes) -> bool: ...
    def node_joined(self, record: NodeRecord, now: float) -> None: ...
    def node_updated(self, record: NodeRecord) -> None: ...
    def node_departed(self, record: NodeRecord, now: float) -> None: ...
    def broadcast(self, name: str, message: Message, *, token: int | None = None) -> None: ...
    def tell(self, endpoint: tuple[str, int], message: Message) -> None: ...
    def refuted(self, accuser: str) -> None: ...
    def name_conflicted(self, record: NodeRecord, host: str, port: int) -> None: ...


class Membership:
    """The table of all known gossip nodes, which is updated by alive, suspect and dead messages."""

    def __init__(
        self,
        local: NodeRecord,
        *,
        config: GossipConfig,
        rng: random.Random,
        timers: Timers,
        observer: MembershipObserver,
        accusations: OwnAccusations,
    ) -> None:
        self.local = local
        self.records: dict[str, NodeRecord] = {local.name: local}
        self.live_count = 1
        self.leaving = False
        self._config = config
        self._timers = timers
        self._observer = observer
        self._accusations = accusations
        self._backlog = AliveBacklog(config)
        self._to_probe = Rotation(rng)
        self._ring = Ring(local.name)
        self._observes = False
        self._to_notify = Rotation(rng)
        self._endpoints: dict[tuple[str, int], str] = {local.endpoint: local.name}

    def adopt(self, known: NodeRecord, now: float) -> NodeRecord:
        """Add a copy of the record `known` as a live member, without a broadcast, and return the copy.

        Simulations use this to start with a formed pool. The node must not be in this table yet.
        """
        record = NodeRecord(
            known.name,
            known.address,
            known.host,
            known.port,
            known.meta,
            known.versions,
            known.incarnation,
            NodeState.ALIVE,
            now,
        )
        self.records[record.name] = record
        self._endpoints[record.endpoint] = record.name
        self.live_count += 1
        self._ring.changed()
        self._to_probe.add(record)
        self._to_notify.add(record)
        return record

    def at(self, endpoint: tuple[str, int]) -> NodeRecord | None:
        """Return the record of the node at `endpoint`, or None if there is none."""
        name = self._endpoints.get(endpoint)
        return self.records.get(name) if name is not None else None

    def next_probe_target(self) -> NodeRecord | None:
        """Return the next member that the failure detector should ping, or None if no other member is live.

        Calls alternate between a shuffled round robin over all members (SWIM §4.3) and the three members that follow
        this node on a hash ring. The round robin alone sometimes leaves a member unprobed for 7 s. With the ring, each
        of three fixed members probes it every 6 s.
        """
        self._observes = not self._observes
        if self._observes:
            return self._ring.next(self.records.values())
        targets = self._to_probe.take(1, _is_live)
        return targets[0] if targets else None

    def next_peers(self, count: int, suits: Callable[[NodeRecord], bool]) -> list[NodeRecord]:
        """Return up to `count` other nodes to send a message to, among those that the predicate `suits` accepts.

        Nodes are picked in rotation. A broadcast that is sent four times thus reaches four different nodes, and no
        member of a small pool misses it.
        """
        return self._to_notify.take(count, suits)

    def entries(self, *, summary: bool) -> tuple[NodeStateEntry, ...]:
        """Return the node states to send to a peer in a push-pull (state sync), with this node's state first.

        If `summary` is true, return only the states of this node and of suspected nodes.
        """
        return tuple(
            record.entry()
            for record in self.records.values()
            if not summary or record is self.local or record.state == NodeState.SUSPECT
        )

    def digest(self) -> bytes:
        """Return a hash of the names and incarnation numbers of all live members.

        Two nodes compare these hashes to find out whether their member lists agree.
        """
        live = sorted(f"{record.name} {record.incarnation}" for record in self.records.values() if record.is_live)
        return blake2b("\n".join(live).encode(), digest_size=16).digest()

    def apply_alive(self, alive: Alive, now: float) -> None:
        """Update the member table from an alive message, and rebroadcast the message if it is accepted."""
        self._apply_alive(alive, now, relays=True)

    def _apply_alive(self, alive: Alive, now: float, *, relays: bool) -> None:
        if alive.node == self.local.name:
            self._alive_about_us(alive, now)
            return
        host = host_of(alive.address)
        record = self.records.get(alive.node)
        changed = record is None or record.host != host or record.meta != alive.meta
        if changed and not self._observer.admits(alive.node, host, alive.meta):
            return
        if changed and (reason := self._observer.rejection_of(alive.node, alive.meta)):
            self._reject(record, alive, reason, now)
            return
        if record is None:
            if len(self.records) >= NODES_MAX:
                return
            record = self._add(alive, host, now)
        elif not self._accepts(record, alive, host, now):
            return
        was_live, before = record.is_live, (record.endpoint, record.meta, record.versions)
        self._clear_suspicion(record)
        if record.state == NodeState.DEAD and record.incarnation >= 0:
            record.returned(alive.incarnation, now)
        self._move(record, alive, host)
        record.meta = alive.meta
        record.versions = alive.versions
        record.incarnation = alive.incarnation
        if record.state != NodeState.ALIVE:
            record.state = NodeState.ALIVE
            record.changed_at = now
        if relays:
            self._observer.broadcast(record.name, alive)
            self._backlog.add(alive, self.live_count, now)
        if not was_live:
            self.live_count += 1
            self._ring.changed()
            self._observer.node_joined(record, now)
        elif (record.endpoint, record.meta, record.versions) != before:
            self._observer.node_updated(record)

    def _reject(self, record: NodeRecord | None, alive: Alive, reason: str, now: float) -> None:
        """Report a rejected node, unless the message is outdated or claims the name of another live node.

        A member that has restarted with rejected tags still acknowledges probes, so it is marked as dead here. That is
        not broadcast, because the node would refute it to the members that admit it.
        """
        if record is not None:
            is_other_node = record.is_live and record.endpoint != (host_of(alive.address), alive.port)
            if is_other_node or alive.incarnation <= record.incarnation:
                return
            if record.is_live:
                record.incarnation = record.dead_incarnation = alive.incarnation
                self._depart(record, Dead(alive.incarnation, record.name, self.local.name), now)
        self._observer.node_rejected(alive, reason)

    def apply_suspect(self, suspect: Suspect, now: float) -> None:
        """Update the member table from a message that reports a node as suspected of failure.

        The first suspicion starts the timer after which the node is declared dead, and confirmations by other members
        shorten that timer. A suspicion of this node itself is refuted.
        """
        record = self.records.get(suspect.node)
        if record is None or suspect.incarnation < record.incarnation:
            return
        if record is self.local:
            self._accusations.returned(now)
            self._refute(suspect.incarnation, suspect.accuser)
            return
        if not record.is_live:
            self._notify_accuser(record, suspect, now)
        elif suspect.incarnation > record.incarnation:
            self._clear_suspicion(record)  # the node has refuted it, and this one missed that
        record.incarnation = suspect.incarnation
        if record.suspicion is not None:
            if self._is_credible(suspect.accuser) and record.suspicion.confirm(suspect.accuser):
                self._observer.broadcast(record.name, suspect)
                self._watch(record, record.suspicion)
            return
        if not record.is_live:
            return
        if suspect.accuser == self.local.name:
            self._accusations.made(now)
        record.state = NodeState.SUSPECT
        record.changed_at = now
        wanted = self._config.suspicion_multiplier - 2
        min_s = suspicion_min_s(
            multiplier=self._config.suspicion_multiplier,
            members=self.live_count,
            probe_interval_s=self._config.probe_interval_s,
        )
        record.suspicion = Suspicion(
            accuser=suspect.accuser,
            # The suspect and this node cannot provide confirmations.
            expected=wanted if self.live_count - 2 >= wanted else 0,
            min_s=min_s * record.patience(self._config.suspicion_max_multiplier, now),
            max_s=min_s * self._config.suspicion_max_multiplier,
            now=now,
        )
        self._watch(record, record.suspicion)
        self._observer.broadcast(record.name, suspect)

    def apply_dead(self, dead: Dead, now: float) -> None:
        """Apply a message that declares a node dead, or in which the node announces its own leave."""
        record = self.records.get(dead.node)
        if record is None or dead.incarnation < record.incarnation:
            return
        if record is self.local:
            self._refute(dead.incarnation, dead.accuser)
            return
        record.incarnation = record.dead_incarnation = dead.incarnation
        if not record.is_live:
            return
        self._depart(record, dead, now)
        self._observer.broadcast(record.name, dead)

    def merge(self, entries: Sequence[NodeStateEntry], now: float) -> list[tuple[str, int]]:
        """Merge the node states that a peer sent in a push-pull (state sync) into the member table.

        A node that the peer lists as dead is only marked as suspect, because the peer's information may be stale.

        Unlike in memberlist, a node that joins a large pool does not broadcast that pool's members back to it. With
        10,000 members that would fill its packets for half an hour, and delay its own refutations by minutes. It then
        returns the endpoints of the peers that it had before, which may not know that pool.
        """
        unknown = sum(entry.name not in self.records for entry in entries)
        relays = unknown <= max(_NEW_MEMBERS_RELAYED_MAX, len(self.records))
        former = () if relays else self.records.values()
        uninformed = [one.endpoint for one in former if one.state == NodeState.ALIVE and one is not self.local]
        for entry in entries:
            if self._is_known(entry):
                continue
            if entry.state == NodeState.ALIVE:
                alive = Alive(entry.incarnation, entry.name, entry.address, entry.port, entry.meta, entry.versions)
                self._apply_alive(alive, now, relays=relays)
            elif entry.incarnation > ACCUSED_INCARNATION_MAX:
                continue
            elif entry.state == NodeState.LEFT:
                self.apply_dead(Dead(entry.incarnation, entry.name, entry.name), now)
            else:
                self.apply_suspect(Suspect(entry.incarnation, entry.name, self.local.name), now)
        return uninformed

    def set_local_meta(self, meta: bytes) -> None:
        """Set the local node's metadata and broadcast it with a new incarnation."""
        self.local.meta = meta
        self.local.incarnation = min(self.local.incarnation + 1, ALIVE_INCARNATION_MAX)
        self._observer.broadcast(self.local.name, self._local_alive())
        self._observer.node_updated(self.local)

    def declare_left(self, now: float, *, token: int) -> None:
        """Broadcast that this node has left the pool, as a dead message that names itself as the sender.

        The attribute `leaving` must already be true. `token` is the ID of the broadcast's completion callback.
        """
        assert self.leaving
        if self.local.is_live:
            dead = Dead(self.local.incarnation, self.local.name, self.local.name)
            self._depart(self.local, dead, now)
            self._observer.broadcast(self.local.name, dead, token=token)

    def forget(self, name: str) -> None:
        """Remove a node that is dead or has left from the member table, including its last incarnation number."""
        record = self.records[name]
        assert not record.is_live
        del self.records[name]
        self._to_probe.remove(record)
        self._to_notify.remove(record)
        if self._endpoints.get(record.endpoint) == name:
            del self._endpoints[record.endpoint]

    def postpone_deaths(self, until: float) -> None:
        """Delay declaring any currently suspected member dead until at least the time `until`.

        Call this after the local process has stalled, because the suspects' refutations may still be unread.
        """
        for record in self.records.values():
            if record.suspicion is not None:
                record.suspicion.postpone(until)

    def _accepts(self, record: NodeRecord, alive: Alive, host: str, now: float) -> bool:
        if record.endpoint != (host, alive.port) and not self._may_move(record, alive, now):
            self._conflict(record, host, alive.port, now)
            return False
        if alive.incarnation > record.incarnation:
            return True
        if record.state != NodeState.ALIVE:
            # A stale message, or a restart with too low an incarnation. Send the accusation so the node can refute it.
            accuser = record.name if record.state == NodeState.LEFT else self.local.name
            self._send_accusation(record, (host, alive.port), Dead(record.incarnation, record.name, accuser), now)
        return False

    def _may_move(self, record: NodeRecord, alive: Alive, now: float) -> bool:
        """Return True if the member in `record` may be replaced by a node with the same name at another address.

        That is allowed if the old node has left, or has been dead for longer than the `dead_reclaim_s` setting. If both
        have the same node ID, it is allowed as soon as the old node is suspect or dead.
        """
        match record.state:
            case NodeState.LEFT:
                return True
            case NodeState.ALIVE:
                return False
            case _:
                waited = record.state == NodeState.DEAD and now - record.changed_at > self._config.dead_reclaim_s
                return waited or self._observer.is_same_node(record.meta, alive.meta)

    def _alive_about_us(self, alive: Alive, now: float) -> None:
        local = self.local
        if self.leaving:
            return
        host = host_of(alive.address)
        if (host, alive.port) != local.endpoint:
            self._conflict(local, host, alive.port, now)
            return
        same = alive.meta == local.meta and alive.versions == local.versions
        if alive.incarnation > local.incarnation or (alive.incarnation == local.incarnation and not same):
            # The message is from before this node restarted. Supersede it with a higher incarnation.
            self._refute(alive.incarnation, local.name)

    def _refute(self, accused: int, accuser: str) -> None:
        if self.leaving:
            return
        self.local.incarnation = min(max(self.local.incarnation, accused) + 1, ALIVE_INCARNATION_MAX)
        self._observer.refuted(accuser)
        self._observer.broadcast(self.local.name, self._local_alive())

    def _local_alive(self) -> Alive:
        local = self.local
        return Alive(local.incarnation, local.name, local.address, local.port, local.meta, local.versions)

    def _add(self, alive: Alive, host: str, now: float) -> NodeRecord:
        record = NodeRecord(
            alive.node, alive.address, host, alive.port, alive.meta, alive.versions, -1, NodeState.DEAD, now
        )
        self.records[record.name] = record
        self._endpoints[record.endpoint] = record.name
        self._to_probe.add(record)
        self._to_notify.add(record)
        return record

    def _move(self, record: NodeRecord, alive: Alive, host: str) -> None:
        if self._endpoints.get(record.endpoint) == record.name:
            del self._endpoints[record.endpoint]
        record.address, record.host, record.port = alive.address, host, alive.port
        self._endpoints[record.endpoint] = record.name

    def _depart(self, record: NodeRecord, dead: Dead, now: float) -> None:
        self._clear_suspicion(record)
        record.state = NodeState.LEFT if dead.accuser == dead.node else NodeState.DEAD
        record.changed_at = now
        self.live_count -= 1
        self._ring.changed()
        self._observer.node_departed(record, now)

    def _watch(self, record: NodeRecord, suspicion: Suspicion) -> None:
        if record.timer is not None:
            record.timer.cancel()
        record.timer = self._timers.schedule(suspicion.deadline, partial(self._suspicion_ended, record, suspicion))

    def _suspicion_ended(self, record: NodeRecord, suspicion: Suspicion, now: float) -> None:
        if record.suspicion is not suspicion:
            return
        if self._accusations.are_doubtful(now):
            # A degraded node receives refutations late. Wait for the maximum timeout even if the suspicion is
            # confirmed; healthy nodes will declare a real death sooner.
            suspicion.postpone(suspicion.latest)
        if self._backlog.ends_at > now + self._config.probe_interval_s:
            # The refutation may be among the alive messages that are still spreading.
            suspicion.postpone(min(self._backlog.ends_at, suspicion.latest))
        if now >= suspicion.deadline and suspicion.repeat_if_unconfirmed(self.local.name, now):
            # Its broadcasts may have been lost in a partition that has healed. The suspect could not refute it then,
            # and a verdict would take a healthy host out of service.
            self._observer.broadcast(record.name, Suspect(record.incarnation, record.name, self.local.name))
        if now < suspicion.deadline:
            self._watch(record, suspicion)
            return
        self.apply_dead(Dead(record.incarnation, record.name, self.local.name), now)

    def _is_known(self, entry: NodeStateEntry) -> bool:
        """Return True if a node state from a peer's push-pull is already known and can be skipped.

        In a large pool, nearly all received states are already known.
        """
        record = self.records.get(entry.name)
        return (
            record is not None
            and record.state == entry.state == NodeState.ALIVE
            and record.incarnation >= entry.incarnation
            and record.address == entry.address
            and record.port == entry.port
            and record is not self.local
        )

    def _is_credible(self, accuser: str) -> bool:
        """Return True if a suspicion raised by the member named `accuser` may confirm an earlier suspicion.

        Return False if that member is itself suspect, is dead or has left.
        """
        record = self.records.get(accuser)
        return record is None or record.state == NodeState.ALIVE

    def _clear_suspicion(self, record: NodeRecord) -> None:
        record.suspicion = None
        if record.timer is not None:
            record.timer.cancel()
            record.timer = None

    def _send_accusation(self, record: NodeRecord, endpoint: tuple[str, int], dead: Dead, now: float) -> None:
        if dead.incarnation <= ACCUSED_INCARNATION_MAX and now - record.told_at >= _RESEND_S:
            record.told_at = now
            self._observer.tell(endpoint, dead)

    def _notify_accuser(self, record: NodeRecord, suspect: Suspect, now: float) -> None:
        """Tell the sender of a suspicion that the suspected node is already dead or has left.

        Otherwise the sender would report a graceful leave as a failure. A newer suspicion gets no such response,
        because the node has been alive since its death.
        """
        if suspect.incarnation > record.dead_incarnation:
            return
        accuser = self.records.get(suspect.accuser)
        if accuser is None or accuser is self.local or not accuser.is_live or now - record.told_at < _RESEND_S:
            return
        record.told_at = now
        sender = record.name if record.state == NodeState.LEFT else self.local.name
        self._observer.tell(accuser.endpoint, Dead(suspect.incarnation, record.name, sender))

    def _conflict(self, record: NodeRecord, host: str, port: int, now: float) -> None:
        if now - record.told_at >= _RESEND_S:
            record.told_at = now
            self._observer.name_conflicted(record, host, port)


def _is_live(record: NodeRecord) -> bool:
    return record.is_live
