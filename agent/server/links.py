"""A server's side of linked members (`mesh.gossip.links`): their heartbeats, and the updates that they get."""

import hashlib
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

import trio
from msgspec.structs import replace

from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.servers import (
    CLIENT_ROLE,
    CLUSTER_TAG,
    EXTERNAL_TAG,
    LINKS_TAG,
    SERVER_ROLE,
    TLS_TAG,
    ServerList,
    ServerMember,
    release_problem,
    retention_s,
)
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, LinkCall, LinkRelayCall, LinkResponse, MembersCall
from agent.system.logs.repeats import RepeatedLog
from agent.system.tasks.gate import WAKE_UPS, GatedEvent
from mesh.errors import MeshError, Refused
from mesh.gossip.config import GossipConfig
from mesh.gossip.events import (
    GossipEvent,
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberReaped,
    MemberRejected,
    MemberUpdated,
    UserEventReceived,
)
from mesh.gossip.links import Heartbeat, LinkTable, is_linked, merge_members
from mesh.gossip.members import Member
from mesh.gossip.serf_messages import encode_tags
from mesh.names import is_node_name
from mesh.proxy.routing.external_match import is_ip_address
from mesh.wire import encode

_LOG = logging.getLogger("mesh.gossip")

TICKS_PER_INTERVAL: Final = 8
EVENTS_MAX: Final = 256
EVENT_REPLAY_S: Final = 30.0  # a member that comes from another server gets the user events of this period
_PUBLIC_TAGS: Final = ("role", "dc", "id", "port", CLUSTER_TAG, EXTERNAL_TAG, TLS_TAG)  # enough to get a certificate


class LinkServer:
    """The source of a server's member list and member events, which it merges from gossip and from heartbeats."""

    def __init__(
        self,
        gossip: GossipDriver,
        servers: ServerList,
        pool: RpcPool,
        config: GossipConfig,
        *,
        run_id: str,
        has_leader: Callable[[], bool],
        on_event: Callable[[GossipEvent], None],
        publish_tag: Callable[[str, str], None],
    ) -> None:
        """Create the component. `on_event` receives the merged events, and `publish_tag` sets a gossip tag."""
        self._gossip = gossip
        self._servers = servers
        self._pool = pool
        self._run_id = run_id
        self._has_leader = has_leader
        self._on_event = on_event
        self._publish_tag = publish_tag
        self._table = LinkTable(config, retention_s)
        self._gossiping: dict[str, Member] = {}
        self._server_list: tuple[Member, ...] = ()
        self._digest = b""
        self._events: deque[tuple[float, UserEventReceived]] = deque(maxlen=EVENTS_MAX)
        self._event_count = 0
        self._changed = GatedEvent(WAKE_UPS)
        self._in_use = trio.Event()
        self._unsent: dict[str, dict[str, Heartbeat]] = {}  # by the receiving server's ID, and by member
        self._sending: set[str] = set()
        self._repeats = RepeatedLog(_LOG)

    def members(self) -> tuple[Member, ...]:
        """Return all members of the datacenter, sorted by name."""
        gossiping = self._gossip.members()
        return merge_members(gossiping, self._table.members()) if self._table else gossiping

    def handle_event(self, event: GossipEvent) -> None:
        """Pass a gossip event on, unless it is about an agent that has become a linked member."""
        if isinstance(event, UserEventReceived):
            self._events.append((trio.current_time(), event))
            self._event_count += 1
            self._wake()
        elif isinstance(event, MemberRejected):
            if (linked := self._table.member(event.member.name)) and linked.status == "alive":
                return
        elif isinstance(event, MemberEvent):
            member = event.member
            self._record(event)
            if linked := self._table.member(member.name):
                if linked.status == "alive" or member.status != "alive":
                    return
                self._table.forget(member.name)
        self._on_event(event)

    def _record(self, event: MemberEvent) -> None:
        member = self._gossiping[event.member.name] = event.member
        if isinstance(event, MemberReaped):
            del self._gossiping[member.name]
        if member.tags.get("role") == SERVER_ROLE:
            found = (one for one in self._gossiping.values() if one.tags.get("role") == SERVER_ROLE)
            self._server_list = tuple(sorted(found, key=lambda one: one.name))
            self._digest = hashlib.blake2b(encode(self._server_list), digest_size=16).digest()
            self._wake()
            if isinstance(event, MemberFailed):  # its members are looking for another server
                self._table.postpone_failures(trio.current_time())

    def _wake(self) -> None:
        self._changed.set()
        self._changed = GatedEvent(WAKE_UPS)

    async def handle_link(self, call: LinkCall) -> LinkResponse:
        """Receive a heartbeat, and respond when there is an update or the next heartbeat is due."""
        heartbeat = call.heartbeat
        # A caller without a certificate has the agent name "*". It needs the servers in order to obtain one.
        if call.asker.agent != heartbeat.member.name or not is_node_name(call.asker.agent):
            if is_node_name(heartbeat.member.name):
                self._require_recent(heartbeat.member)
            servers = (
                replace(one, tags={name: one.tags[name] for name in _PUBLIC_TAGS if name in one.tags})
                for one in self._server_list
            )
            return LinkResponse(is_member=False, servers=tuple(servers), has_leader=self._has_leader())
        self._require_valid(heartbeat)
        if reason := self._receive(heartbeat):
            raise Refused(reason)
        self._spread(heartbeat)
        if (call.servers_digest, call.server_run, call.event_count) == (self._digest, self._run_id, self._event_count):
            with trio.move_on_after(min(self._table.interval_s, max(0.0, call.hold_s))):
                await self._changed.wait()
        return LinkResponse(
            is_member=True,
            servers=() if call.servers_digest == self._digest else self._server_list,
            has_leader=self._has_leader(),
            servers_digest=self._digest,
            interval_s=self._table.interval_s,
            member_count=len(self._gossiping) + len(self._table),
            events=self._events_for(call),
            server_run=self._run_id,
            event_count=self._event_count,
        )

    def _require_recent(self, member: Member) -> None:
        """Reject a caller that is too old. Nothing is recorded, because no certificate proves its name."""
        encode_tags(member.tags)  # enforces their size
        if reason := release_problem(member.name, member.tags):
            self._repeats.warning("too old", "rejected a linked agent: %s", reason)
            raise Refused(reason)

    def _receive(self, heartbeat: Heartbeat) -> str:
        """Apply a heartbeat, or return the reason to reject it. A rejected member fails for lack of heartbeats."""
        member = heartbeat.member
        if reason := release_problem(member.name, member.tags):
            if member.status == "alive":
                self._on_event(MemberRejected(member, reason))
            return reason
        self._table.receive(heartbeat, trio.current_time())
        if member.status == "alive":  # the table reports no change if the member returns before it has failed
            self._servers.rejected.handle_event(MemberUpdated(member))
        return ""

    def _require_valid(self, heartbeat: Heartbeat) -> None:
        member, datacenter = heartbeat.member, self._servers.datacenter
        encode_tags(member.tags)  # enforces their size
        is_client = (member.tags.get("role"), member.tags.get("dc")) == (CLIENT_ROLE, datacenter)
        is_valid = is_linked(member) and is_ip_address(member.address) and member.status in ("alive", "left")
        if not (is_client and is_valid) or heartbeat.is_pruned or len(heartbeat.run) > len(self._run_id):
            raise Refused(f"{member.name} did not send the heartbeat of a client of datacenter {datacenter}")
        server = next((one for one in self._server_list if one.name == member.name and one.status != "left"), None)
        if rival := server or self._table.rival(heartbeat):
            raise Refused(
                f"the member at {rival.address} is also named {member.name}. An agent that has changed its address "
                "regains its name within seconds; a copy of a host needs a name and a data directory of its own"
            )

    def _events_for(self, call: LinkCall) -> tuple[UserEventReceived, ...]:
        if call.server_run != self._run_id:
            return tuple(event for at, event in self._events if trio.current_time() - at < EVENT_REPLAY_S)
        missed = self._event_count - call.event_count
        return tuple(event for _, event in list(self._events)[-missed:]) if missed > 0 else ()

    async def handle_relay(self, call: LinkRelayCall) -> None:
        """Apply the heartbeats that another server has received."""
        if call.asker.agent:
            raise Refused("only a server with a certificate may relay heartbeats")
        for heartbeat in call.heartbeats:
            self._receive(heartbeat)  # a server of PREVIOUS also relays those of members that are too old
        self._flush()

    async def handle_members(self, call: MembersCall) -> tuple[Member, ...]:
        found = self._table.members() if call.only_linked else self.members()
        return tuple(one for one in found if call.name in ("", one.name))

    def force_leave(self, name: str, *, prune: bool) -> bool:
        """Mark a linked member that is not alive as left on all servers. Return whether there is one."""
        heartbeat = self._table.force_leave(name, prune=prune, now=trio.current_time())
        if heartbeat is not None:
            self._spread(heartbeat)
        return heartbeat is not None

    def _spread(self, heartbeat: Heartbeat) -> None:
        for server in self._other_servers():
            self._unsent.setdefault(server.node_id, {})[heartbeat.member.name] = heartbeat
        self._flush()

    def _other_servers(self) -> list[ServerMember]:
        own = self._gossip.local_member().name
        return [one for one in self._servers.all() if one.name != own and not one.left and self._servers.serves(one)]

    def _flush(self) -> None:
        for event in self._table.take_outputs():
            self._in_use.set()
            member, gossiping = event.member, self._gossiping.get(event.member.name)
            if member.status != "alive" and gossiping is not None and gossiping.status == "alive":
                self._table.forget(member.name)
                self._on_event(MemberJoined(gossiping))
            else:
                _LOG.info("%s: %s %s (linked)", type(event).__name__, member.name, member.address)
                self._on_event(event)

    async def run(self) -> None:
        """Relay heartbeats and detect failures until cancelled. It is idle while there is no linked member."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._in_use.wait()
                self._publish_tag(LINKS_TAG, "1")
                while self._table or self._unsent or self._sending:
                    await self._tick(nursery)
                self._in_use = trio.Event()
                self._publish_tag(LINKS_TAG, "")

    async def _tick(self, nursery: trio.Nursery) -> None:
        interval_s, before = self._table.interval_s, trio.current_time()
        await trio.sleep(interval_s / TICKS_PER_INTERVAL)
        now = trio.current_time()
        if now - before > interval_s / 2 or not self._has_leader():  # this server was stalled, or may be cut off
            self._table.postpone_failures(now)
        self._table.handle_timer(now)
        self._flush()
        others = {one.node_id: one for one in self._other_servers()}
        for node_id in self._unsent.keys() - self._sending:
            batch = self._unsent.pop(node_id)
            if node_id in others:
                self._sending.add(node_id)
                nursery.start_soon(self._relay, others[node_id], batch)

    async def _relay(self, server: ServerMember, batch: dict[str, Heartbeat]) -> None:
        call = LinkRelayCall(heartbeats=tuple(batch.values()))
        try:
            await self._pool.call(server.address, CALLS.encode(call), timeout_s=self._table.interval_s)
        except MeshError as error:
            _LOG.debug("cannot relay heartbeats to %s: %s", server.name, error)
            # A live member sends another heartbeat, whereas a lost leave would look like a failure.
            left = {name: one for name, one in batch.items() if one.member.status == "left"}
            if left and server.alive:
                self._unsent[server.node_id] = left | self._unsent.get(server.node_id, {})
        finally:
            self._sending.discard(server.node_id)
