"""The admission list's entries for members, by which a host returns after it has lost its data directory."""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from agent.cluster.gossip.lookups import look_up
from agent.cluster.gossip.servers import CERTIFIED, PIN_TAG, TLS_TAG, parse_server
from agent.common.config import AgentConfig
from agent.common.rpc.calls import JoinCall
from agent.server.ca.admission_list import AdmissionList, Change
from agent.server.ca.node_names import revoked_names
from agent.server.raft.driver import RaftDriver
from agent.system.net.addresses import join_address, split_address
from agent.system.net.endpoints import resolve
from agent.system.tasks.ticks import tick_after
from mesh.ca.admission import is_in_effect
from mesh.errors import MeshError, Unreachable
from mesh.gossip.events import GossipEvent, MemberFailed, MemberJoined, MemberLeft, MemberReaped, MemberUpdated
from mesh.gossip.members import Member
from mesh.model.security.admissions import AdmissionEntry, host_id
from mesh.model.security.agent_tls import AgentRole
from mesh.names import fold
from mesh.state.autopilot import SERVERS_MIN
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.ca")

RETRY_S: Final = 0.5
LOOK_S: Final = 2.0  # for changes of Raft's configuration, which autopilot makes at this interval
BATCH_MAX: Final = 1000  # entries in one write
LOOKUP_S: Final = 8.0  # less than a joining agent waits for its response


def _hosts(rpc_addresses: Iterable[str]) -> set[str]:
    return {found[0] for found in map(split_address, rpc_addresses) if found}


class MemberEntries:
    """The leader's task that gives each client and each voting server an entry with its current address.

    It stores an entry once while its member stays alive, so it does not undo the end of that entry by `mesh leave`.
    """

    def __init__(
        self,
        store: Store,
        admissions: AdmissionList,
        raft: RaftDriver,
        config: AgentConfig,
        members: Callable[[], Sequence[Member]],
    ) -> None:
        self._store = store
        self._admissions = admissions
        self._raft = raft
        self._config = config
        self._members = members
        self._pending: dict[str, Member] = {}
        self._stored: dict[str, AdmissionEntry] = {}  # by the names of live members
        self._has_pending = trio.Event()
        self._lookup = trio.Lock()
        self._configuration_index = -1  # of Raft, at the last look

    def handle_event(self, event: GossipEvent) -> None:
        """Queue a member that has appeared or changed, and forget one that has failed or left."""
        if isinstance(event, MemberJoined | MemberUpdated):
            self._pending[event.member.name] = event.member
            self._has_pending.set()
        elif isinstance(event, MemberFailed | MemberLeft | MemberReaped):
            self._pending.pop(event.member.name, None)
            self._stored.pop(event.member.name, None)

    async def run(self) -> None:
        """Store the entries until cancelled. The agent CA must exist."""
        self._pending, self._stored = {member.name: member for member in self._members()}, {}
        while True:
            self._has_pending = trio.Event()
            ready = (member for member in self._pending.values() if not self._awaits_raft(member))
            batch = [*ready][:BATCH_MAX] if self._admissions.is_stored else []
            try:
                await self._admissions.change(partial(self._entries, batch))
                await self._end_replaced()
            except MeshError as error:
                _LOG.debug("storing the members' admission entries: %s", error)
            else:
                for member in batch:
                    if member.name in self._pending and (entry := self._store.admissions.get(host_id(member.name))):
                        self._stored[member.name] = entry
                    if self._pending.get(member.name) is member:
                        del self._pending[member.name]
            if self._pending:
                await trio.sleep(RETRY_S)
            else:
                with trio.move_on_at(tick_after(LOOK_S)):
                    await self._has_pending.wait()

    async def _end_replaced(self) -> None:
        """End the entries of the servers that Raft no longer has, once the cluster has enough voters without them."""
        status = self._raft.status
        needed = self._store.autopilot.min_quorum or max(SERVERS_MIN, self._config.bootstrap_expect)
        if status.configuration_index != self._configuration_index and len(status.voters) >= needed:
            current = _hosts((status.voters | status.learners).values())
            await self._end_servers(lambda address: address not in current)
        self._configuration_index = status.configuration_index

    def _awaits_raft(self, member: Member) -> bool:
        """Return whether a member claims to be a server, which only Raft's configuration proves."""
        server, status = parse_server(member, self._config.datacenter), self._raft.status
        if server is None or not server.alive:
            return False
        return (status.voters | status.learners).get(server.node_id) != join_address(server.address)

    def _entries(self, members: Iterable[Member]) -> Change:
        policy = self._admissions.policy()
        if policy.is_open or not is_in_effect(AdmissionEntry(kind="host", role="client"), policy, 0.0):
            return (), ()
        revoked, entries = set(map(fold, revoked_names(self._store))), []
        for member in members:
            server = parse_server(member, self._config.datacenter)
            key = self._store.agent_keys.rows.get(fold(member.name))
            has_key = key is not None and key.pin == member.tags.get(PIN_TAG) and member.tags.get(TLS_TAG) == CERTIFIED
            is_entitled = not server.is_replica if server else has_key  # a founding server has no stored key
            if member.status == "alive" and is_entitled and fold(member.name) not in revoked:
                role: AgentRole = "server" if server else "client"
                entries.append(AdmissionEntry(kind="host", role=role, node=member.name, address=member.address))
        return [entry for entry in entries if self._stored.get(entry.node) != entry], ()

    async def end_servers(self, rpc_addresses: Iterable[str]) -> None:
        """End the entries of the servers that an operator has removed from Raft."""
        if hosts := _hosts(rpc_addresses):
            await self._end_servers(hosts.__contains__)

    async def _end_servers(self, is_gone: Callable[[str], bool]) -> None:
        entries = self._store.admissions.hosts.values()
        ended = [entry.entry_id for entry in entries if entry.role == "server" and is_gone(entry.address)]
        await self._admissions.change(lambda: ((), ended))

    async def fills_vacancy(self, call: JoinCall) -> bool:
        """Return whether a former server would take its own place as a voter, and `retry_join` yields its address."""
        node, address, own = call.node, call.source, self._store.admissions.get(host_id(call.node))
        if own is None or (own.role, own.address) != (call.role, address) or own.role != "server":
            return False
        if any(one.address == address and fold(one.name) != fold(node) for one in self._admissions.servers()):
            return False  # another server has taken its machine
        with trio.move_on_after(LOOKUP_S):
            async with self._lookup:
                texts = list(self._config.retry_join)
                for lookup in self._config.retry_join_lookups:
                    with suppress(Unreachable):
                        texts += await look_up(lookup)
                for text in texts:
                    with suppress(Unreachable):
                        found = await resolve(text, default_port=self._config.ports.serf_lan, timeout_s=LOOKUP_S / 4)
                        if any(host == address for host, _ in found):
                            return True
        return False
