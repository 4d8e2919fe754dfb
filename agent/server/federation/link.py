"""The leader's import from one other datacenter, with one blocking query for each service."""

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerMember
from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow_reads
from mesh.ca.holders import of_datacenter, revocations_of
from mesh.diagnosis.causes import as_caused
from mesh.errors import DatacenterAway, MeshError
from mesh.federation import import_problem
from mesh.model.addresses.wan_addresses import by_wan_addresses
from mesh.model.check import ServiceHealth
from mesh.model.command import Command, CommandResult, Rejected, RemoteClusterSet
from mesh.model.query import GetCaRoots, IndexedResult, ListMeshGateways, ListServiceHealth, ReadOptions, ReadQuery
from mesh.model.remote.remotes import IMPORTED_SERVICES_MAX, ImportChange, Origin, RemoteCluster, gateway_addresses
from mesh.model.security.ca import CaRoots
from mesh.state.store import Store
from mesh.state.tables.remotes import batches, differences
from mesh.subscriptions.topics import sidecar_instance

_LOG = logging.getLogger("mesh.federation")

UNWANTED_S = 3600.0  # a service stays imported for this long after its last watcher, so that restarts find it
EXPIRY_INTERVAL_S = 60.0
RETRY_S = 1.0
WRITE_INTERVAL_S = 0.01  # changes that arrive within it share a log entry


@dataclass(frozen=True)
class Federation:
    """The parts of a server that its links use. `servers` returns the known servers of a datacenter."""

    store: Store
    backend: Backend
    apply: Callable[[Command], Awaitable[CommandResult]]
    servers: Callable[[str], Sequence[ServerMember]]
    rng: random.Random


class Link:
    """The import from one datacenter during one term. While it fails, the stored values stay as they are."""

    def __init__(self, datacenter: str, federation: Federation) -> None:
        self._origin = Origin(datacenter)
        self._federation = federation
        self._table = federation.store.remotes
        self._cluster = self._table.clusters.get(self._origin) or RemoteCluster(self._origin, datacenter)
        self._wanted_at = dict.fromkeys(self._table.services.get(self._origin, ()), trio.current_time())
        self._followers: dict[str, trio.CancelScope] = {}
        self._received: dict[str, tuple[ServiceHealth, ...] | None] = {}  # not stored yet; None removes the service
        self._has_update = trio.Event()
        self._is_reachable = trio.Event()
        self._roots_query = trio.CancelScope()

    def check_servers(self) -> None:
        """Report a problem with the datacenter's servers now, instead of when the blocking query returns."""
        if self._is_reachable.is_set() and self._servers_problem():
            self._roots_query.cancel()

    def want(self, service: str) -> None:
        """Import a service, or go on importing it."""
        is_new = service not in self._wanted_at
        if is_new and len(self._wanted_at) >= IMPORTED_SERVICES_MAX:
            _LOG.error("%r is not imported: %s has reached the limit of services", service, self._origin)
            return
        self._wanted_at[service] = trio.current_time()
        if is_new:
            self._has_update.set()

    async def run(self) -> None:
        """Follow the datacenter and store its changes, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_roots)
            nursery.start_soon(self._follow, ListMeshGateways(), self._take_gateways)
            while True:
                self._has_update = trio.Event()
                self._adjust_followers(nursery)
                try:
                    await self._store()
                except MeshError as error:
                    _LOG.warning("cannot store the changes of %s: %s", self._origin, error)
                    await trio.sleep(RETRY_S)
                    continue
                with trio.move_on_after(EXPIRY_INTERVAL_S):
                    await self._has_update.wait()
                await trio.sleep(WRITE_INTERVAL_S)

    # -- reading

    async def _read[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions
    ) -> IndexedResult[QueryResultT]:
        """Read from the datacenter. Its servers are checked afterwards too, because a blocking query takes long."""
        self._require_servers()
        response = await self._federation.backend.in_datacenter(self._origin.datacenter).read(query, options)
        self._require_servers()
        return response

    def _servers_problem(self, offered: str = "") -> str:
        return import_problem(self._federation.servers(self._origin.datacenter), self._cluster.trust_domain, offered)

    def _require_servers(self, offered: str = "") -> None:
        if problem := self._servers_problem(offered):
            raise DatacenterAway(problem)

    async def _follow_roots(self) -> None:
        """Follow the CA roots. This query also shows whether the datacenter is reachable."""

        async def read(options: ReadOptions) -> IndexedResult[CaRoots]:
            # After a failure, do not block: the other queries wait for this result.
            options = options if self._is_reachable.is_set() else replace(options, min_index=0)
            while True:
                with trio.CancelScope() as self._roots_query:
                    try:
                        result = await self._read(GetCaRoots(), options)
                        self._require_servers(result.value.trust_domain)
                    except MeshError as error:
                        self._set_problem(as_caused(error))
                        raise
                    self._set_problem("")
                    return result

        await follow_reads(read, self._take_roots, name=str(self._origin), rng=self._federation.rng)

    async def _follow[QueryResultT](self, query: ReadQuery[QueryResultT], take: Callable[[QueryResultT], None]) -> None:
        async def read(options: ReadOptions) -> IndexedResult[QueryResultT]:
            await self._is_reachable.wait()
            return await self._read(query, options)

        name = f"{type(query).__name__} in {self._origin}"
        await follow_reads(read, lambda result: take(result.value), name=name, rng=self._federation.rng)

    async def _follow_service(self, service: str, scope: trio.CancelScope) -> None:
        with scope:
            await self._follow(ListServiceHealth(service, connect=True), partial(self._take_instances, service))

    def _adjust_followers(self, nursery: trio.Nursery) -> None:
        expired_at = trio.current_time() - UNWANTED_S
        for service, wanted_at in list(self._wanted_at.items()):
            if service not in self._followers:
                self._followers[service] = trio.CancelScope()
                nursery.start_soon(self._follow_service, service, self._followers[service])
            elif wanted_at < expired_at:
                del self._wanted_at[service]
                self._followers.pop(service).cancel()
                self._received[service] = None

    def _set_problem(self, problem: str) -> None:
        if not problem:
            self._is_reachable.set()
        elif self._is_reachable.is_set():
            self._is_reachable = trio.Event()
        cause = str(as_caused(problem).cause) if problem else ""
        if (problem, cause) != (self._cluster.problem, self._cluster.cause):
            _LOG.info("%s: %s", self._origin, problem or "it is reachable")
            self._change(replace(self._cluster, problem=str(problem), cause=cause))

    def _take_roots(self, result: IndexedResult[CaRoots]) -> None:
        roots = result.value
        if roots.roots:
            cluster = replace(
                self._cluster,
                trust_domain=roots.trust_domain,
                roots_pem=tuple(root.root_cert_pem for root in roots.roots),
                revoked=of_datacenter(self._origin.datacenter, revocations_of(roots.roots)),
                outage_s=max((root.outage_s for root in roots.roots if root.active), default=0.0),
            )
            self._change(cluster)

    def _take_gateways(self, rows: tuple[ServiceHealth, ...]) -> None:
        self._change(replace(self._cluster, gateways=gateway_addresses(rows, wan=True)))

    def _change(self, cluster: RemoteCluster) -> None:
        self._cluster = cluster
        self._has_update.set()

    def _take_instances(self, service: str, rows: tuple[ServiceHealth, ...]) -> None:
        if service in self._followers:
            self._received[service] = rows
            self._has_update.set()

    # -- writing

    async def _store(self) -> None:
        if self._cluster != self._table.clusters.get(self._origin):
            await self._commit(RemoteClusterSet(self._cluster))
        received = dict(self._received)
        changes = [change for service, rows in received.items() if (change := self._change_of(service, rows))]
        for command in batches(self._origin, changes):
            await self._commit(command)
        for service, rows in received.items():
            if self._received[service] is rows:
                del self._received[service]

    def _change_of(self, service: str, rows: tuple[ServiceHealth, ...] | None) -> ImportChange | None:
        stored, former = self._table.imported(self._origin, service)
        if rows is None:
            return None if stored is None else ImportChange(service, is_removed=True)
        change = differences(service, former, map(sidecar_instance, by_wan_addresses(rows)))
        return change if change.upserts or change.removals else None

    async def _commit(self, command: Command) -> None:
        result = await self._federation.apply(command)
        if isinstance(result, Rejected):
            _LOG.error("a change of %s was rejected: %s", self._origin, result.reason)
