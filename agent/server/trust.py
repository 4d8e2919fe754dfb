"""A server's trusted CA roots for agent TLS: reading them, serving them, and exchanging them with other datacenters."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.cluster.trust import HOLD_S_MAX, RemoteTrust, should_replace_trust
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, RPC_TIMEOUT_S, TrustCall, decode_result
from agent.common.rpc.port_tls import PortTls
from agent.server.ca.agent_authority import AgentAuthority, trust_of
from agent.server.state.watches import Watches
from agent.system.tasks.gate import WAKE_UPS, GatedEvent
from agent.system.tasks.ticks import tick_after
from mesh.errors import MeshError, ProtocolError
from mesh.gossip.events import GossipEvent, MemberJoined, MemberUpdated
from mesh.model.command import COMMAND_CODEC, AgentTlsSet
from mesh.model.security.agent_tls import AgentRoot, AgentTls, AgentTrust, OtherDatacenter, Stage
from mesh.state.store import Store
from mesh.state.watch import AGENT_TLS, ROOTS

_LOG = logging.getLogger("mesh.ca")

LOOK_S = 60.0  # only bounds each wait
POLLS_PER_S = 2  # the rate of unchanged responses above which a server holds polls for longer than 60 s
INTRODUCTION_INTERVAL_S = 5.0
FIRST_INTRODUCTION_S = 0.05  # doubles while a datacenter is new, because calls to it wait for mutual trust


def hold_s(call: TrustCall, open_polls: int) -> float:
    """Return how long a server holds a poll for trust settings while nothing changes."""
    return max(call.wait_s, min(open_polls / POLLS_PER_S, HOLD_S_MAX, call.hold_s))


def _for_strangers(trust: AgentTrust, node: str) -> AgentTrust:
    """Remove the names of other hosts and datacenters from the settings of a cluster that has closed by itself."""
    if not (trust.required and trust.admits_by_address):
        return trust
    return replace(trust, revoked={node: trust.revoked[node]} if node in trust.revoked else {}, datacenters={})


def _latest_state(store: Store, commands: Iterable[bytes]) -> tuple[AgentTls, int]:
    """Return the agent CA's state after the snapshot and the log's `commands`, and a lower bound of its index."""
    state, index = store.agent_tls, store.agent_tls.modify_index
    for data in commands:
        with suppress(ProtocolError):  # applying it rejects it too
            if b"AgentTlsSet" in data and isinstance(command := COMMAND_CODEC.decode(data), AgentTlsSet):
                state, index = command.value, command.cas_index + 1
    return state, index


class LocalTrust(RemoteTrust):
    """A server's source of its certificate and trusted CA roots, which reads the server's own replicated state.

    While the server does not have the agent CA's key, it requests its certificate from another server.
    """

    def __init__(
        self,
        servers: ServerList,
        pool: RpcPool,
        own_id: str,
        *,
        store: Store,
        watches: Watches,
        saved: AgentRoot | None,
        given: Callable[[], tuple[str, ...]],
        unix_time_s: Callable[[], float],
        has_leader: Callable[[], bool],
    ) -> None:
        """Create the source. `saved` is the agent CA's root and key from this server's identity file, or None.

        `given` is a function that returns the additional root certificates that the operator has configured.
        """
        super().__init__(servers, pool, own_id)
        self._store = store
        self._watches = watches
        self._saved = saved
        self._given = given
        self._has_leader = has_leader
        self._polls = 0
        self._unix_time_s = unix_time_s
        self._settings = AgentTrust()  # as of the last change, without the index
        self._settings_changed = GatedEvent(WAKE_UPS)
        self._compare_settings()
        watches.tell((AGENT_TLS, ROOTS), self._compare_settings)

    def load(self, port: PortTls, commands: Iterable[bytes], cluster_id: str) -> None:
        """Take the trust settings from the snapshot and the log's `commands`, if there is no identity file.

        The log is applied only after a leader has connected. Until then, any caller could pose as that leader.
        """
        if port.trust.roots:
            return
        state, index = _latest_state(self._store, commands)
        if state.is_closed:
            port.required_before_index = index
        if state.admission.stage > Stage.OPEN and cluster_id and not state.required:
            # The cluster may have closed while this server was down, and may need its vote before it can admit it.
            logged = Store()
            logged.agent_tls, self._saved = state, state.roots[0]
            port.change(trust=replace(trust_of(logged, self._unix_time_s()), cluster_id=cluster_id, index=0))
        elif state.is_closed and not port.shown.is_certified:
            _LOG.warning(
                "this server has lost its certificate, and the cluster requires one. If it obtains none, give it a "
                "join token; if no server has one, run `mesh operator raft recover`"
            )

    def _compare_settings(self) -> None:
        """Wake the agents' long polls if the trust settings differ. Each use of a join token changes only the index."""
        settings = replace(trust_of(self._store, self._unix_time_s()), index=0)
        if settings != self._settings:
            self._settings = settings
            self._settings_changed.set()
            self._settings_changed = GatedEvent(WAKE_UPS)

    def _may_call(self, server: ServerMember) -> bool:
        return not self._store.cluster_id or super()._may_call(server)  # a new server belongs to no cluster yet

    def authority(self) -> AgentRoot | None:
        """Return the agent CA's signing root with its private key, or None if this server does not have it."""
        roots = self._store.agent_tls.roots
        return roots[0] if roots else self._saved

    async def ready(self) -> None:
        """Wait until this server has the agent CA's key, or another server that can issue certificates is available."""
        while self.authority() is None and not self._certified_servers():
            async with trio.open_nursery() as nursery:

                async def wait(change: Callable[[], Awaitable[object]]) -> None:
                    await change()
                    nursery.cancel_scope.cancel()

                nursery.start_soon(wait, self._servers.changed)
                nursery.start_soon(wait, self._on_change)

    async def _on_change(self) -> None:
        if self.authority() is None:  # the CA may have arrived before this task started
            await self._watches.wait((AGENT_TLS, ROOTS), until=trio.current_time() + LOOK_S)

    async def next(self, known: AgentTrust, until: float) -> AgentTrust | None:
        """Wait until the local state has trust settings (CA roots and revocations) newer than `known`, and return them.

        Return None if the deadline `until` passes first, or once this server has the CA's key, which it then saves.
        """
        had_key = self.authority() is not None
        while True:
            trust = trust_of(self._store, self._unix_time_s())
            if should_replace_trust(trust, known.index, known.cluster_id):
                return trust
            if trio.current_time() >= until or (self.authority() is not None and not had_key):
                return None
            await self._watches.wait((AGENT_TLS, ROOTS), until=until)

    async def answer(self, call: TrustCall) -> AgentTrust:
        """Serve another agent's blocking request for the trusted roots.

        A server without a leader does not extend the wait, because it may be cut off and miss a revocation.
        """
        until = trio.current_time() + hold_s(call, self._polls)
        self._polls += 1
        try:
            while True:
                trust = await self._wait_for_update(call, min(until, trio.current_time() + call.wait_s))
                is_over = trio.current_time() >= until or not self._has_leader()
                if is_over or should_replace_trust(trust, call.known_index, call.cluster_id):
                    return _for_strangers(trust, call.node) if call.is_anonymous else trust
        finally:
            self._polls -= 1

    async def _wait_for_update(self, call: TrustCall, until: float) -> AgentTrust:
        while True:
            trust = trust_of(self._store, self._unix_time_s(), self._given())
            if should_replace_trust(trust, call.known_index, call.cluster_id) or trio.current_time() >= until:
                return trust
            if trust.index == call.known_index:
                with trio.move_on_at(until):
                    await self._settings_changed.wait()
            else:  # this server is behind, so it cannot tell which settings the agent has
                await self._watches.wait((AGENT_TLS, ROOTS), until=until)


class Introductions:
    """A leader task that exchanges CA roots with the servers of other datacenters."""

    def __init__(
        self, authority: AgentAuthority, pool: RpcPool, others: Callable[[], Sequence[ServerMember]], primary: str = ""
    ) -> None:
        """Create the task. The `primary` datacenter introduces its secondaries to each other."""
        self._primary = primary
        self._authority = authority
        self._pool = pool
        self._others = others
        self._has_new_server = trio.Event()

    def handle_event(self, event: GossipEvent) -> None:
        """Begin an exchange early if a server has joined the WAN pool, or has obtained its certificate."""
        if isinstance(event, MemberJoined | MemberUpdated):
            self._has_new_server.set()

    async def run(self) -> None:
        """Exchange CA roots with each remote datacenter every 5 s, since either side may rotate its CA."""
        pause_s = FIRST_INTRODUCTION_S
        while True:
            self._has_new_server = trio.Event()
            found = self._others()
            for datacenter in dict.fromkeys(server.datacenter for server in found):
                servers = [one for one in found if one.datacenter == datacenter and one.alive and one.tls]
                await self._exchange_roots(datacenter, servers)
            is_pending = not all(self._authority.trusts(server.datacenter) for server in found if server.alive)
            is_early = is_pending and pause_s < INTRODUCTION_INTERVAL_S
            with trio.move_on_at(trio.current_time() + pause_s if is_early else tick_after(INTRODUCTION_INTERVAL_S)):
                await self._has_new_server.wait()
            pause_s = (
                FIRST_INTRODUCTION_S if self._has_new_server.is_set() else min(2 * pause_s, INTRODUCTION_INTERVAL_S)
            )

    async def _exchange_roots(self, datacenter: str, servers: Sequence[ServerMember]) -> None:
        call = self._authority.introduction(datacenter)
        may_introduce = datacenter == self._primary and self._authority.trusts(datacenter)
        for server in servers:
            try:
                reply = await self._pool.call(server.address, CALLS.encode(call), timeout_s=RPC_TIMEOUT_S)
                response = decode_result(call, reply)
                await self._authority.know(datacenter, OtherDatacenter(response.roots, is_mutual=response.knows_caller))
                # Only a live one, so that a datacenter that was removed here stays removed.
                for name in {one.datacenter for one in self._others() if one.alive and may_introduce}:
                    if name in response.others and not self._authority.introduction(name).knows_called:
                        await self._authority.vouch(name, response.others[name])
            except MeshError as error:
                _LOG.debug(
                    "exchanging CA roots with datacenter %s through %s failed: %s", datacenter, server.name, error
                )
            else:
                return
