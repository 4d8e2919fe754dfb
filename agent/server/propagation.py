"""The servers' part of the wait for proxies (`mesh.subscriptions.propagation`).

The server that receives a wait collects the confirmations from all servers, so a wait outlasts an election. Each server
responds for its own proxies and for its subscribers.
"""

from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio

from agent.cluster.gossip.servers import PIN_TAG, VERSION_TAG, ServerMember
from agent.cluster.state.follow import Settle
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, RPC_TIMEOUT_S, Confirmations, ConfirmCall, PropagationCall, decode_result
from agent.server.ca.node_names import is_revoked
from agent.server.proxy_status import Server as ProxyStatusServer
from agent.server.subscriptions.server import SubscriptionServer
from agent.system.tasks.polling import poll_until
from agent.system.tasks.turn import Turn
from mesh.errors import LimitExceeded, MeshError, NoLeader
from mesh.model.check import SERF_HEALTH_ID
from mesh.model.query import ListRemoteClusters
from mesh.names import fold
from mesh.state import queries
from mesh.subscriptions.propagation import WAIT_S_MAX, Propagation, UnconfirmedHost

WAITS_MAX: Final = 1024  # on one server
HOLD_S: Final = 0.25  # a server then returns the confirmations that it has, and is asked again for the rest
MEMBERS_S: Final = 1.0  # how often a round looks for new servers, and for hosts that have failed meanwhile
MEMBERS_PER_S: Final = 10_000  # that new rounds may scan; in a large cluster, waits that begin together share a round


class Server(ProxyStatusServer, Protocol):
    """The public parts of a server that `PropagationWaits` uses."""

    subscriptions: SubscriptionServer
    settle: Settle


class _Round:
    """The collection of confirmations for the waits that began before it."""

    def __init__(self) -> None:
        self.waits = 0
        self.scope = trio.CancelScope()
        self.done = trio.Event()
        self.has_hosts = False
        self.awaited: set[str] = set()
        self.unconfirmed: list[UnconfirmedHost] = []

    def close(self, node: str, host: UnconfirmedHost | None) -> None:
        """Stop waiting for a node. `host` is None if its proxies enforce the writes."""
        if node in self.awaited:
            self.awaited.remove(node)
            self.unconfirmed += [host] if host else []
            if not self.awaited:
                self.done.set()


class PropagationWaits:
    """The handlers of PropagationCall and ConfirmCall."""

    def __init__(self, server: Server, node: str, pool: RpcPool) -> None:
        self._server = server
        self._node = node
        self._pool = pool
        self._waits = 0
        self._next = _Round()
        self._is_wanted = trio.Event()
        server.backend.answer(PropagationCall, self._wait)
        server.backend.answer(ConfirmCall, self._confirm)

    async def run(self) -> None:
        """Start a round whenever callers wait for one, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._is_wanted.wait()
                if self._next.waits:
                    nursery.start_soon(self._collect, self._next)
                self._next, self._is_wanted = _Round(), trio.Event()
                await trio.sleep(len(self._server.store.catalog.nodes) / MEMBERS_PER_S)

    async def _wait(self, call: PropagationCall) -> Propagation:
        if self._waits >= WAITS_MAX:
            raise LimitExceeded(f"this server already has {WAITS_MAX} waits for proxies; try again in a moment")
        work = self._next
        self._waits += 1
        work.waits += 1
        self._is_wanted.set()
        try:
            with trio.move_on_after(min(WAIT_S_MAX, max(0.0, call.timeout_s))):
                await work.done.wait()
        finally:
            self._waits -= 1
            work.waits -= 1
            if not work.waits and work is not self._next:
                work.scope.cancel()
        if not work.has_hosts:
            raise NoLeader(f"the server {self._node} did not catch up with a leader in time")
        hosts = [*work.unconfirmed, *(UnconfirmedHost(node=node, state="lagging") for node in work.awaited)]
        store = self._server.store
        result = Propagation(
            hosts=tuple(sorted(hosts, key=lambda one: one.node)),
            has_other_callers=bool(store.acl.user_logins or queries.run(store, ListRemoteClusters()).value),
        )
        return result.visible_to(await self._server.guard.authorizer(call.asker, call))

    async def _collect(self, work: _Round) -> None:
        with work.scope:
            await self._server.subscriptions.new_mark()  # the catalog now has the new proxies
            await self._find_hosts(work)
            work.has_hosts = True
            if not work.awaited:
                work.done.set()
            asked: set[str] = set()
            async with trio.open_nursery() as nursery:
                while work.awaited:
                    for server in self._server.servers.all():
                        if server.alive and server.node_id not in asked:
                            asked.add(server.node_id)
                            nursery.start_soon(partial(self._ask, work, server, is_own=True))
                            nursery.start_soon(partial(self._ask, work, server, is_own=False))
                    await trio.sleep(MEMBERS_S)
                    for member in self._server.members():
                        if member.name in work.awaited and member.status != "alive":
                            work.close(member.name, UnconfirmedHost(node=member.name, state="down"))

    async def _find_hosts(self, work: _Round) -> None:
        """List the hosts with proxies."""
        store, turn = self._server.store, Turn()
        by_key = {fold(one.name): one for one in self._server.members()}
        for key, row in tuple(store.catalog.nodes.items()):
            await turn.share()
            catalog, member = store.catalog, by_key.get(key)
            if not any(catalog.services[key, one].kind for one in catalog.service_keys_on(key)):
                continue
            if member is None:  # an external node, unless this server has missed a join that the leader has seen
                check = catalog.checks.get((key, fold(SERF_HEALTH_ID)))
                if check is not None and check.status == "passing":
                    work.awaited.add(row.node)
            elif VERSION_TAG not in member.tags:  # an agent of Serf or Consul, which runs no proxy of Mesh
                continue
            elif member.status != "left" and not is_revoked(store, member.name, member.tags.get(PIN_TAG, "")):
                if member.status == "alive":
                    work.awaited.add(member.name)
                else:
                    work.unconfirmed.append(UnconfirmedHost(node=member.name, state="down"))

    async def _ask(self, work: _Round, server: ServerMember, *, is_own: bool) -> None:
        """Collect the confirmation of a server's own proxies, or else those of its subscribers, until cancelled."""
        mark = 0
        while server.name in work.awaited if is_own else work.awaited:
            call, started = ConfirmCall(nodes=() if is_own else tuple(work.awaited), mark=mark), trio.current_time()
            with suppress(MeshError):
                if server.name == self._node:
                    found = await self._confirm(call)
                else:
                    body, timeout_s = CALLS.encode(call), RPC_TIMEOUT_S + call.wait_s
                    found = decode_result(call, await self._pool.call(server.address, body, timeout_s=timeout_s))
                mark = found.mark
                for node, faults in found.faults.items():
                    work.close(node, UnconfirmedHost(node=node, state="rejected", faults=faults) if faults else None)
            await trio.sleep_until(started + HOLD_S)

    async def _confirm(self, call: ConfirmCall) -> Confirmations:
        subscriptions, store = self._server.subscriptions, self._server.store
        with trio.move_on_after(call.wait_s):
            mark = call.mark if 0 < call.mark <= subscriptions.mark else await subscriptions.new_mark()
            if not call.nodes:
                report = await self._server.settle(lambda query, _: max(1, queries.position(store, query).index))
                return Confirmations(faults={self._node: report.faults})
            asked = await subscriptions.ask(call.nodes, mark)
            with trio.move_on_after(HOLD_S):
                await poll_until(lambda: all(one.confirmed >= mark for one in asked.values()))
            faults = {node: one.faults for node, one in asked.items() if one.confirmed >= mark}
            return Confirmations(mark=mark, faults=faults)
        return Confirmations()
