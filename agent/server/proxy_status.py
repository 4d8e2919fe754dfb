"""The servers' view of agents that get no updates, and the leader's list of all proxies.

An agent that is cut off cannot report that, but it is still alive in gossip. Each server therefore compares the gossip
members with the subscription streams of all servers, and keeps its own record, which survives a change of leader.
Agents send nothing for this at rest. The leader asks them about their proxies only when a caller wants the list.

Servers find stale agents from TCP's acknowledgements of their heartbeats. A report from each of 5,000 agents would cost
the leader hundreds of calls a second.
"""

import logging
from collections.abc import Iterator
from typing import Final, Protocol

import trio

from agent.cluster.gossip.servers import PIN_TAG, VERSION_TAG, ServerList
from agent.cluster.state.guard import Guard
from agent.common.rpc.calls import ClusterProxies, DiagnosticsCall, EdgesGatherCall, ProxyStatusCall
from agent.common.telemetry import Metrics
from agent.common.telemetry.metrics import Reading
from agent.server.ca.node_names import is_revoked
from agent.server.state.backend import ServerBackend
from agent.system.tasks.ticks import tick_after
from agent.system.tasks.turn import Turn
from mesh.errors import MeshError
from mesh.gossip.members import Member
from mesh.names import fold
from mesh.proxy.workers.sync_status import AGENT_DOWN, STALE, SYNCED, NodeProxies, unreported_proxies, with_agent
from mesh.state.store import Store
from mesh.subscriptions.contacts import STALE_S, Contacts

_LOG = logging.getLogger("mesh.subscriptions")

REFRESH_S: Final = 10.0
NAMED_MAX: Final = 100  # stale agents with a time series of their own
_EDGES_SINCE_S: Final = 1.0  # the call requires a window, although it returns no traffic


class Server(Protocol):
    """The public parts of a server that `ProxyStatuses` uses."""

    store: Store
    guard: Guard
    servers: ServerList
    backend: ServerBackend

    def members(self) -> tuple[Member, ...]: ...


class ProxyStatuses:
    """The tracker of stale agents, and the handler of ProxyStatusCall."""

    def __init__(self, server: Server, metrics: Metrics) -> None:
        self._server = server
        self._contacts = Contacts()
        self._ages_s: dict[str, float] = {}
        self._stale: dict[str, float] = {}
        server.backend.answer(ProxyStatusCall, self._handle_call)
        metrics.gauge("mesh.stale_agents", lambda: float(len(self._stale)))
        metrics.labelled_gauge("mesh.stale_agent.age_seconds", self._oldest_readings)

    def _oldest_readings(self) -> Iterator[Reading]:
        for node, age_s in sorted(self._stale.items(), key=lambda item: -item[1])[:NAMED_MAX]:
            yield {"agent": node}, age_s

    async def run(self) -> None:
        """Keep the record of contacts up to date until cancelled."""
        while True:
            await trio.sleep_until(tick_after(REFRESH_S))
            try:
                await self._refresh()
            except MeshError as error:
                _LOG.debug("cannot collect the servers' subscription streams: %s", error)

    async def _refresh(self) -> None:
        started, streams = trio.current_time(), await self._streams()
        members = self._server.members()
        tracked = [one for one in members if one.status in ("alive", "failed") and VERSION_TAG in one.tags]
        # From `started` on, the time passed in waiting for a server that did not respond, and proves nothing.
        self._contacts.update({one.name: streams.get(one.name, streams.get(one.address)) for one in tracked}, started)
        ages_s = self._ages_s = self._contacts.ages_s(started)
        self._stale = {
            one.name: ages_s[one.name]
            for one in tracked
            if one.status == "alive"
            and ages_s[one.name] >= STALE_S
            and not is_revoked(self._server.store, one.name, one.tags.get(PIN_TAG, ""))  # it is cut off on purpose
        }

    async def _streams(self) -> dict[str, float]:
        """Return the age of each agent's newest stream."""
        streams: dict[str, float] = {}
        for report in await self._server.backend.ask(DiagnosticsCall(with_streams=True)):
            for agent, age_s in (report.streams or {}).items():
                streams[agent] = min(age_s, streams.get(agent, age_s))
        return streams

    async def _handle_call(self, call: ProxyStatusCall) -> ClusterProxies:
        server, turn = self._server, Turn()
        gathered = await server.backend.ask(EdgesGatherCall(_EDGES_SINCE_S, proxies=True))
        await self._refresh()
        authorizer = await server.guard.authorizer(call.asker, call)
        reported = {report.node: report for report in gathered.proxies}
        nodes, stale, is_filtered = [], {}, False
        for member in sorted(server.members(), key=lambda one: one.name):
            await turn.share()
            node = member.name
            if not authorizer.allows("node", "read", node):
                is_filtered = True
                continue
            if node in self._stale:
                stale[node] = self._stale[node]
            state = AGENT_DOWN if member.status != "alive" else STALE if node in stale else ""
            catalog, key = server.store.catalog, fold(node)
            registered = (catalog.services[key, one] for one in catalog.service_keys_on(key))
            proxies = []
            for proxy in reported[node].proxies if node in reported else unreported_proxies(registered):
                if not authorizer.allows("service", "read", proxy.service):
                    is_filtered = True
                elif state or proxy.state != SYNCED or not call.only_unsynced:
                    proxies.append(with_agent(proxy, state, self._ages_s.get(node)))
            errors = reported[node].errors if node in reported else ()
            if errors and not authorizer.unrecorded.allows("agent", "read", node):  # they name workloads, like its log
                errors, is_filtered = (), True
            if proxies or errors:
                nodes.append(NodeProxies(node, tuple(proxies), errors))
        return ClusterProxies(tuple(nodes), stale, is_filtered)
