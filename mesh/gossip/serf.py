"""The Serf layer of gossip, which tracks each member's status and tags and reconnects to failed members.

The SWIM layer below detects only whether a node responds. Serf adds intents: broadcasts in which a node announces that
it joins or leaves, ordered by Lamport time. A node that stops responding after a leave intent has left. Without one, it
has failed.
"""

import random
from collections.abc import Callable, KeysView, Mapping, Sequence
from dataclasses import dataclass

from mesh.gossip.config import GossipConfig
from mesh.gossip.events import (
    GossipEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberReaped,
    MemberUpdated,
)
from mesh.gossip.lamport import LAMPORT_MAX, LamportClock
from mesh.gossip.members import Member, NodeRecord, Status
from mesh.gossip.messages import NodeState
from mesh.gossip.serf_messages import JoinIntent, LeaveIntent, decode_tags

# Takes a member's tags. Returns the seconds to keep the member after it is gone, or 0 for the pool's default.
RetentionRule = Callable[[Mapping[str, str]], float]


def keep_as_configured(tags: Mapping[str, str]) -> float:
    """Return 0 for any member, which means that the pool's timeouts decide how long a departed member is listed.

    This is the default for the `retention` callback, which can override those timeouts by a member's tags.
    """
    del tags
    return 0.0


# The maximum number of buffered intents about nodes that are not known yet.
_RECENT_INTENTS_MAX = 4096


@dataclass(slots=True, eq=False)
class _SerfMember:
    record: NodeRecord
    tags: dict[str, str]
    status: Status
    status_time: int = 0
    departed_at: float = 0.0

    def value(self) -> Member:
        record = self.record
        return Member(record.name, record.host, record.port, self.tags, self.status, *record.versions)


class SerfLayer:
    """The table of each gossip member's Serf status (alive, leaving, left or failed) and tags.

    `emit` is a callback that receives each membership event. `refute_leave` is a callback that runs when a message
    claims that this node is leaving although it is not.
    """

    def __init__(
        self,
        local_name: str,
        *,
        config: GossipConfig,
        rng: random.Random,
        emit: Callable[[GossipEvent], None],
        refute_leave: Callable[[], None],
        retention: RetentionRule = keep_as_configured,
    ) -> None:
        self.clock = LamportClock()
        self.leaving = False
        self.local_name = local_name
        self._config = config
        self._rng = rng
        self._emit = emit
        self._refute_leave = refute_leave
        self._retention = retention
        self._members: dict[str, _SerfMember] = {}
        self._listed: tuple[Member, ...] | None = None  # the result of `members`, until a member changes
        self._intents: dict[str, tuple[JoinIntent | LeaveIntent, float]] = {}
        self._prunes: dict[str, float] = {}
        # The status time and removal time of recently reaped members. Without this, a delayed copy of an older intent
        # would look like a new intent about an unknown node and replace the newer one in the broadcast queue.
        self._forgotten: dict[str, tuple[int, float]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._members

    @property
    def names(self) -> KeysView[str]:
        """The names of all members, including those that have failed or left."""
        return self._members.keys()

    def members(self) -> tuple[Member, ...]:
        """Return all members, sorted by name."""
        if self._listed is None:
            self._listed = tuple(self._members[name].value() for name in sorted(self._members))
        return self._listed

    def member(self, name: str) -> Member | None:
        """Return the named member, or None if it is unknown or has been reaped."""
        found = self._members.get(name)
        return found.value() if found is not None else None

    def count(self, status: Status) -> int:
        return sum(member.status == status for member in self._members.values())

    def statuses(self) -> dict[str, Status]:
        """Return the status of each member by name."""
        return {name: member.status for name, member in self._members.items()}

    def adopt(self, record: NodeRecord, theirs: SerfLayer) -> None:
        """Add the member in `record` as alive without reporting an event, to set up a simulation.

        `theirs` is that member's own SerfLayer, from which its tags are copied.
        """
        self._members[record.name] = _SerfMember(record, theirs._members[record.name].tags, "alive")
        self._listed = None

    def node_joined(self, record: NodeRecord) -> None:
        """Mark a member as alive and emit MemberJoined. The failure detector found it for the first time, or again."""
        member = self._members.get(record.name)
        if member is None:
            forgotten_time, _ = self._forgotten.pop(record.name, (0, 0.0))
            member = _SerfMember(record, {}, "alive", status_time=forgotten_time)
            intent, _ = self._intents.pop(record.name, (None, 0.0))
            if intent is not None:
                member.status_time = intent.time
                member.status = "leaving" if isinstance(intent, LeaveIntent) else "alive"
            self._members[record.name] = member
        else:
            member.status = "alive"
        member.record = record
        member.tags = decode_tags(record.meta)
        self._report(MemberJoined(member.value()))

    def node_updated(self, record: NodeRecord) -> None:
        """Update a member's tags and emit MemberUpdated, after its address or metadata has changed."""
        member = self._members.get(record.name)
        if member is not None:
            member.tags = decode_tags(record.meta)
            self._report(MemberUpdated(member.value()))

    def node_departed(self, record: NodeRecord, now: float) -> None:
        """Mark a member as left or failed and emit the matching event, after SWIM has reported it as gone."""
        member = self._members.get(record.name)
        if member is None or member.status in ("failed", "left"):
            return
        member.departed_at = now
        # A self-declared death is a leave, even if the leave intent was lost.
        if member.status == "leaving" or record.state == NodeState.LEFT:
            member.status = "left"
            self._report(MemberLeft(member.value()))
        else:
            member.status = "failed"
            self._report(MemberFailed(member.value()))

    def apply_join(self, intent: JoinIntent, now: float) -> bool:
        """Apply a member's announcement that it joined. Return True if it is new and should be rebroadcast."""
        self.clock.witness(intent.time)
        member = self._members.get(intent.node)
        if member is None:
            return self._remember(intent, now)
        if intent.time <= member.status_time:
            return False
        member.status_time = intent.time
        if member.status == "leaving" and intent.node != self.local_name:
            # The leave intent predates this join. An event may have reported the member as leaving, and the leader
            # would then never add such a server to Raft.
            member.status = "alive"
            self._report(MemberUpdated(member.value()))
        return True

    def apply_leave(self, intent: LeaveIntent, now: float) -> bool:
        """Apply an announcement that a member is leaving. Return True if it is new and should be rebroadcast."""
        self.clock.witness(intent.time)
        member = self._members.get(intent.node)
        if member is None:
            return self._remember(intent, now)
        if intent.time <= member.status_time:
            return False
        if intent.node == self.local_name and not self.leaving:
            self._refute_leave()
            return False
        # Store the newest time even if the status does not change. Otherwise two leave intents for one member are
        # rebroadcast forever (Consul #8179).
        member.status_time = intent.time
        if member.status == "alive":
            member.status = "leaving"
            self._listed = None
        elif member.status == "failed":
            member.status = "left"
            self._report(MemberLeft(member.value()))
        if intent.prune:
            self._prune(member, now)
        return True

    def reap(self, now: float) -> list[str]:
        """Remove the failed and left members whose retention time has passed, and return their names.

        Old join and leave announcements about unknown members are discarded too.
        """
        gone: list[str] = []
        limits = {"failed": self._config.reconnect_timeout_s, "left": self._config.tombstone_timeout_s}
        for name in sorted(name for name, member in self._members.items() if member.status != "alive"):
            member = self._members[name]
            limit_s = limits.get(member.status)
            if limit_s is not None:
                limit_s = self._retention(member.tags) or limit_s
            pruned_at = self._prunes.get(name)
            pruned = pruned_at is not None and now >= pruned_at and member.status in ("leaving", "left")
            if name != self.local_name and (pruned or (limit_s is not None and now - member.departed_at > limit_s)):
                gone.append(name)
                self._erase(member, now)
        for name in [key for key, at in self._prunes.items() if now >= at]:
            del self._prunes[name]
        for name in [key for key, (_, at) in self._intents.items() if now - at > self._config.recent_intent_s]:
            del self._intents[name]
        for name in [key for key, (_, at) in self._forgotten.items() if now - at > self._config.recent_intent_s]:
            del self._forgotten[name]
        return gone

    def reconnect_candidate(self) -> tuple[str, int] | None:
        """Return the address of a random failed member to reconnect to, or None to skip this attempt.

        The probability of returning an address is the number of failed members divided by the number of live ones. The
        pool as a whole therefore tries each failed member about once per reconnect interval, which heals partitions.
        """
        failed = sorted(name for name, member in self._members.items() if member.status == "failed")
        if not failed:
            return None
        alive = len(self._members) - len(failed) - self.count("left")
        if self._rng.random() > len(failed) / max(alive, 1):
            return None
        return self._members[failed[self._rng.randrange(len(failed))]].record.endpoint

    def status_times(self) -> dict[str, int]:
        """Return the Lamport time of each member's latest join or leave announcement, by member name."""
        return {name: member.status_time for name, member in self._members.items()}

    def departed(self) -> tuple[str, ...]:
        """Return the names of the members that have left."""
        return tuple(name for name, member in self._members.items() if member.status == "left")

    def merge(self, status_times: Mapping[str, int], departed: Sequence[str], now: float) -> None:
        """Apply the joins and leaves that a peer reported in a push-pull (state sync).

        `status_times` maps each member's name to the Lamport time of its latest join or leave. `departed` holds the
        names of the members that have left.
        """
        left = set(departed)
        for name in departed:
            time = status_times.get(name, 0)
            member = self._members.get(name)
            if member is not None and member.status == "left":
                # Both sides agree. Adding 1 again would make two peers raise each other's time forever.
                member.status_time = max(member.status_time, time)
            else:
                # The state does not include the time of the leave, which was later than the status time.
                self.apply_leave(LeaveIntent(min(time + 1, LAMPORT_MAX), name), now)
        for name, time in status_times.items():
            member = self._members.get(name)
            if (member is None or time > member.status_time) and name not in left:
                self.apply_join(JoinIntent(time, name), now)

    def _report(self, event: GossipEvent) -> None:
        self._listed = None
        self._emit(event)

    def _remember(self, intent: JoinIntent | LeaveIntent, now: float) -> bool:
        forgotten_time, _ = self._forgotten.get(intent.node, (-1, 0.0))
        if intent.time <= forgotten_time:
            return False
        known, _ = self._intents.get(intent.node, (None, 0.0))
        if known is not None and intent.time <= known.time:
            return False
        if known is None and len(self._intents) >= _RECENT_INTENTS_MAX:
            return False
        self._intents[intent.node] = (intent, now)
        return True

    def _prune(self, member: _SerfMember, now: float) -> None:
        if member.status == "left":
            self._erase(member, now)
        else:
            # The member is still leaving, or will refute. Check again once its leave has had time to propagate.
            delay_s = self._config.broadcast_timeout_s + self._config.leave_propagate_s
            self._prunes[member.record.name] = now + delay_s

    def _erase(self, member: _SerfMember, now: float) -> None:
        name = member.record.name
        del self._members[name]
        self._forgotten[name] = (member.status_time, now)
        self._prunes.pop(name, None)
        self._report(MemberReaped(member.value()))
