"""The servers of remote datacenters, as known from the WAN pool, and RPC calls to them."""

import logging
import random
from collections.abc import Callable, Iterator

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerList, ServerMember, parse_server
from agent.cluster.state.backends.formats import require_supported_by_live_servers
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, ApplyCall, ElsewhereCall, EntryBatchCall, ReadCall
from agent.common.telemetry import Metrics
from agent.system.logs.repeats import RepeatedLog
from agent.system.net.addresses import Address
from mesh.agent_levels import PREVIOUS, OlderAgents
from mesh.errors import DatacenterAway, OutcomeUnknown, Refused, UnknownDatacenter, Unreachable
from mesh.gossip.events import GossipEvent, MemberEvent, MemberFailed

_LOG = logging.getLogger("mesh.replication")

SEARCH_S = 5.0  # time to find a responsive server; one attempt can use all of it, since a dead host sends no reset

INTRODUCTION_S = 2.0  # how long a call waits for the leaders of two datacenters to exchange their CAs
INTRODUCTION_POLL_S = 0.05


class RemoteServers:
    """The server lists of all remote datacenters."""

    def __init__(self, datacenter: str, pool: RpcPool, rng: random.Random, metrics: Metrics) -> None:
        """Create empty lists. `datacenter` is the name of the local datacenter."""
        self._datacenter = datacenter
        self._pool = pool
        self._rng = rng
        self._metrics = metrics
        self._repeats = RepeatedLog(_LOG)
        self._lists: dict[str, ServerList] = {}
        self.trusts: Callable[[str], bool] = lambda _: True
        """Callback that is true if secrets may be sent to the named datacenter."""
        self.on_change: Callable[[], None] = lambda: None

    def handle_event(self, event: GossipEvent) -> None:
        """Update the server lists of the remote datacenters from a WAN gossip event."""
        if not isinstance(event, MemberEvent):
            return
        datacenter = event.member.tags.get("dc", "")
        if datacenter not in ("", self._datacenter) and datacenter not in self._lists:
            self._lists[datacenter] = ServerList(datacenter, self._rng)
        for name, servers in list(self._lists.items()):
            servers.handle_event(event)
            if not servers.all():
                del self._lists[name]
        server = parse_server(event.member, datacenter)
        if isinstance(event, MemberFailed) and server is not None and datacenter != self._datacenter:
            self._pool.drop(server.address)  # fail the calls in flight to this server
        self.on_change()

    def datacenters(self) -> list[str]:
        """Return the remote datacenters that have a server which has not left."""
        return [name for name, servers in self._lists.items() if not all(one.left for one in servers.all())]

    def older_agents(self) -> Iterator[OlderAgents]:
        """Yield an item for each datacenter that may replicate this one's entries to agents of `PREVIOUS`."""
        for name in sorted(self.datacenters()):
            if self._oldest_level(name) == PREVIOUS.level:
                yield OlderAgents(datacenter=name)

    def require_recent_agents(self, call: ElsewhereCall, datacenter: str) -> None:
        """Raise Refused if the call would replicate entries to a datacenter with an agent that is too old.

        The servers of `PREVIOUS` admit such agents. The other calls pass, so that revoked tokens still end there.
        """
        level = self._oldest_level(datacenter)
        if level is not None and level < PREVIOUS.level and isinstance(CALLS.decode(call.body), EntryBatchCall):
            reason = (
                f"datacenter {datacenter} has agents that are older than Mesh {PREVIOUS.name}; install {PREVIOUS.name} "
                "on them first, or `mesh force-leave` one that is permanently down"
            )
            self._repeats.warning(datacenter, "rejected the replication of config entries: %s", reason)
            raise Refused(reason)

    def _oldest_level(self, datacenter: str) -> int | None:
        """Return the lowest level that the servers of a datacenter report. Consul's servers report none."""
        servers = self.of(datacenter)
        current = [one for one in servers if one.alive] or [one for one in servers if not one.left]
        return min((one.oldest_level for one in current if one.oldest_level), default=None)

    def of(self, datacenter: str) -> tuple[ServerMember, ...]:
        """Return the servers of one remote datacenter."""
        return self._lists[datacenter].all() if datacenter in self._lists else ()

    def all(self) -> tuple[ServerMember, ...]:
        """Return the servers of all remote datacenters."""
        return tuple(server for name in sorted(self._lists) for server in self._lists[name].all())

    def at(self, address: Address) -> ServerMember | None:
        """Return the remote server with this RPC address, or None."""
        return next((found for servers in self._lists.values() if (found := servers.at(address))), None)

    async def call(self, call: ElsewhereCall, *, timeout_s: float, repeatable: bool) -> bytes:
        """Send an RPC call to a server of `call.datacenter` and return the response, skipping unreachable servers.

        Raises UnknownDatacenter if the datacenter is unknown, DatacenterAway if it is unreachable or not trusted, and
        OutcomeUnknown if the response to a non-repeatable call is lost. Raises TooNew for a write that one of its
        servers is too old to apply. Errors from the remote server are passed on.
        """
        servers = self._lists.get(call.datacenter)
        if servers is None:
            raise UnknownDatacenter("No path to datacenter")
        with trio.move_on_after(INTRODUCTION_S):
            while not self.trusts(call.datacenter):  # noqa: ASYNC110 - bounded, and only for a new datacenter
                await trio.sleep(INTRODUCTION_POLL_S)
        if not self.trusts(call.datacenter):
            raise DatacenterAway(
                f"datacenter {call.datacenter} and this one do not trust each other's certificates yet; see `mesh "
                "tls status`"
            )
        request = CALLS.decode(call.body)
        if isinstance(request, ApplyCall):
            require_supported_by_live_servers(request.command, servers)
        body = CALLS.encode(replace(call, forwarded=True))
        self._metrics.count("consul.rpc.cross-dc")
        is_blocking = request.options.min_index > 0 if isinstance(request, ReadCall) else request.wait_s > 0
        until = trio.current_time() + SEARCH_S
        for _ in servers.all():
            server = servers.preferred()
            if server is None or trio.current_time() >= until:
                break
            try:
                return await self._pool.call(server.address, body, timeout_s=timeout_s, is_blocking=is_blocking)
            except OutcomeUnknown:
                servers.report_failure(server)
                if not repeatable:
                    raise
            except Unreachable:
                servers.report_failure(server)
        raise DatacenterAway("Remote DC has no server currently reachable")
