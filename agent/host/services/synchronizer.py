"""Anti-entropy: synchronization of the local state to this node's catalog entries.

Each change is compared with the last known catalog content and written immediately. A full sync, which first reads the
catalog, runs about every minute and after every failure. The loop retries forever, so the catalog catches up after a
server outage. In a large cluster, a full sync first compares a hash with any server, and reads nothing if it is equal.
It lists an application's new port only once callers capture that (`PortHandover`).

Nothing is written while the catalog has a live agent with this node's name at another address, as a copy of a VM would
find. The leader takes that address from gossip, so a host that has moved writes again once the pool has accepted it.
"""

import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NoReturn

import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow
from agent.common.rpc.calls import NodeDigestCall
from agent.host.services.entries import is_reserved
from agent.host.services.local_state import LocalState
from agent.system.reconnection import Reconnection
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import backoff_s, denial_backoff_s
from agent.system.tasks.subscribers import Subscribers
from agent.system.tasks.turn import Turn
from mesh.errors import MeshError, PermissionDenied, TooNew, UnknownToken
from mesh.gossip.fields import address_of, host_of
from mesh.health.unconfirmed_roles import TAKEN_OVER, has_healthy_rival, has_sole_role
from mesh.model.catalog import Node, NodeServices, Service
from mesh.model.check import SERF_HEALTH_ID, Check
from mesh.model.command import Command, CommandResult, Deregister, Register, Rejected
from mesh.model.host_workloads import KIND_KEY, is_superseded, is_unlisted
from mesh.model.query import GetNodeServices, IndexedResult, ListNodeChecks, ListServiceHealth, ReadOptions
from mesh.model.remote.mesh_gateways import gains_authorization, with_authorization
from mesh.model.reserved import is_unconfirmed_role
from mesh.names import fold
from mesh.rules.gateways.reports import CHECK_NAME as GATEWAY_CHECK
from mesh.state.anti_entropy import PortHandover, catalog_digest, command_stage, plan, same_check

FULL_SYNC_INTERVAL_S = 60.0
RETRY_S_MIN = 0.5
RETRY_S_MAX = 15.0
FENCED_RETRY_S = 2.0
SECOND_SYNC_S = 5.0  # the second sync is early, because the first races with the leader's registration of the node
SERVER_APPEARED_STAGGER_S = 3.0
TAKEN_OVER_POLL_S = 1.0  # how often the agent of a former primary reads whether the successor still has the role
BATCH_SERVICES = 64  # services compared per batch: about 10 ms of work
WRITES_MAX = 32  # concurrent writes, which the leader can commit together
DENIED_RETRY_S = 2.0, 4.0  # range of the first retry delay after a permission error
WRITTEN_S_MAX = 5.0  # longest wait for the catalog before a registration returns anyway
WRITTEN_S_UNREACHABLE = 1.0  # the same limit while syncing is failing
_SCALE_NODES = 128  # intervals are not scaled up to this cluster size

_LOG = logging.getLogger("mesh.synchronizer")


def cluster_scale(nodes: int) -> int:
    """Return the factor by which sync intervals grow with cluster size: 1 up to 128 nodes, 2 up to 256, and so on."""
    if nodes <= _SCALE_NODES:
        return 1
    return math.ceil(math.log2(nodes / _SCALE_NODES)) + 1


def _are_different_ips(one: str, other: str) -> bool:
    """Compare two addresses as gossip spells them. A host name is from `/v1/catalog/register`, not from an agent."""
    try:
        return host_of(address_of(one)) != host_of(address_of(other))
    except ValueError:
        return False


def _is_for_catalog(service: Service) -> bool:
    return not (is_reserved(service) or is_unlisted(service) or is_superseded(service))


class Synchronizer:
    """The anti-entropy loop, which writes this agent's services and checks to the catalog.

    It writes nothing at shutdown, because the leader updates the catalog for nodes that left or failed. In its methods,
    a `key` is a case-folded service ID and stands for that service and its checks. The key "" stands for the node and
    its checks.
    """

    def __init__(
        self,
        state: LocalState,
        backend: Backend,
        runtime: Runtime,
        *,
        node: Callable[[], Node],
        cluster_size: Callable[[], int] = lambda: 1,
        check_update_interval_s: float = 300.0,
        reconnection: Reconnection | None = None,
        ask_digest: Callable[[NodeDigestCall], Awaitable[bytes]] | None = None,
        published: Callable[[Service], Service] = lambda service: service,
        wait_for_callers: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Create the loop. `node` is a function that returns the node entry to register in the catalog.

        If only a check's output changes, the write is delayed by about `check_update_interval_s` seconds.
        `wait_for_callers` waits briefly until all proxies have the catalog's content, and may raise MeshError.
        """
        self._state = state
        self._reconnection = reconnection or Reconnection()
        self._observed = published
        self._handover = PortHandover()
        self._wait_for_callers = wait_for_callers
        self._ask_digest = ask_digest
        self._read_digest = b""  # of `_last_known`, if nothing was written since it was read
        self._must_read = False
        self._backend = backend
        self._runtime = runtime
        self._node = node
        self._cluster_size = cluster_size
        self._check_update_interval_s = check_update_interval_s
        self._rng = runtime.random_source("synchronizer")
        # This node's last known catalog content; None if it must be read first.
        self._known: _CatalogCache | None = None
        self._last_known: _CatalogCache | None = None  # like `_known`, but survives failures
        self._updates = state.track()
        self._unread: dict[str, None] = {}  # keys that the full sync has not compared yet
        self._agreed: dict[str, _Rows] = {}  # rows that were found to be in sync
        # Services with `enable_tag_override`, as last written. Different tags in the catalog were set externally. None
        # until `run`, which assumes that the services present at start were already written.
        self._catalog_services: dict[str, Service] | None = None
        self._deferred_until: dict[str, float] = {}
        self._denied: dict[str, _Denial] = {}
        self._unconfirmed: dict[str, Check] = {}  # by ID; see `mesh.health.unconfirmed_roles`
        self._poll_roles_at = math.inf
        self._has_had_role = trio.Event()
        self.denials = Subscribers[[str]]()  # notified of the key, whenever a registration is denied or no longer is
        self._changed = trio.Event()
        self._appeared = trio.Event()
        self._round_over = trio.Event()  # set when the current round of writes ends
        self._round_over.set()
        self._next_round_over = trio.Event()
        self._full_sync_at = 0.0
        self._has_synced = False
        self._has_unwritten = True  # until the rounds of writes have succeeded
        self.failures = 0  # consecutive failures, for health and metrics
        self.rival_address = ""  # of the live agent that had this node's name at the last full sync

    async def written(self) -> None:
        """Wait until this agent's services and checks are written to the catalog, or the sync fails or times out."""
        over = self._next_round_over if self._updates else self._round_over
        if self._known is None:
            self._sync_within(0.0)
        self._changed.set()
        with trio.move_on_after(WRITTEN_S_UNREACHABLE if self.failures else WRITTEN_S_MAX):
            await over.wait()

    async def synced(self) -> None:
        """Wait as `written` does, but also through failures and without a deadline."""
        while True:
            over = self._next_round_over if self._updates else self._round_over
            await self.written()
            if over.is_set() and not (self.failures or self.rival_address or self._handover.withheld):
                return
            await trio.sleep(RETRY_S_MIN)

    @property
    def has_unwritten_changes(self) -> bool:
        return bool(self._updates) or self._has_unwritten

    def published(self, service: Service) -> Service:
        """Return a local service with the metadata that only its callers get."""
        return self._handover.added_to(self._observed(service))

    def is_denied(self, service_id: str) -> bool:
        """Return True if the servers have denied the service's latest registration."""
        return fold(service_id) in self._denied

    def as_listed(self, service: Service) -> Service | None:
        """Return a local service as the catalog would have it, or None if it would not."""
        is_listed = _is_for_catalog(service) and not self.is_denied(service.service_id)
        return self.published(service) if is_listed else None

    def is_announced(self, service_id: str) -> bool:
        """Return True if the service was in the catalog at the last sync, with no critical check."""
        known, key = self._last_known, fold(service_id)
        if known is None or key not in known.services:
            return False
        return all(check.status != "critical" for check in known.checks.get(key, {}).values())

    def server_appeared(self) -> None:
        """Schedule a full sync within a few seconds, since a new server may not know this node yet."""
        self._known = None
        self._sync_within(self._rng.uniform(0.0, SERVER_APPEARED_STAGGER_S * cluster_scale(self._cluster_size())))
        self._changed.set()

    def catalog_changed(self) -> None:
        """Schedule a full sync that reads from the leader, which has just changed this node's entries."""
        self._must_read = True
        self.server_appeared()

    def tags_changed(self) -> None:
        """Run a full sync now, because the catalog has other tags for a service with `enable_tag_override`."""
        self._must_read = True
        self._sync_within(0.0)
        self._wake()

    def node_changed(self) -> None:
        """Schedule a catalog update of this node's own entry, for example after its metadata has changed."""
        self.refresh("")

    def refresh(self, key: str) -> None:
        """Schedule a catalog update of a service, because the result of `published` has changed."""
        self._updates[key] = None
        self._wake()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> NoReturn:
        """Keep the catalog in sync with this agent's services and checks until cancelled, retrying after failures."""
        # Deferred output changes are picked up by the next full sync or along with other changes.
        unsubscribe = self._state.subscribe(self._wake, outputs=self._check_update_interval_s <= 0)
        try:
            self._full_sync_at = self._runtime.now()
            if self._catalog_services is None:
                self._catalog_services = {
                    fold(one.service_id): one for one in self._state.services() if one.enable_tag_override
                }
            task_status.started()
            while True:
                self._changed = trio.Event()
                now = self._runtime.now()
                if now >= self._full_sync_at and self._reconnection.is_held() and not self._has_writes(now):
                    with trio.move_on_after(self._rng.uniform(RETRY_S_MIN, SERVER_APPEARED_STAGGER_S)):
                        await self._changed.wait()
                    continue
                try:
                    await self._sync()
                    self.failures = 0
                except MeshError as error:
                    self._log_failure(error)
                    await self._pause()
                    continue
                with trio.move_on_at(self._wake_at()):
                    await self._changed.wait()
        finally:
            unsubscribe()

    async def follow_unconfirmed_roles(self) -> NoReturn:
        """Notice the leader's checks on this host's roles without a full sync. Other hosts need no such query."""

        def receive(result: IndexedResult[tuple[Check, ...]]) -> None:
            self._note_unconfirmed(result.value)
            if self._unconfirmed:
                self._wake()

        await self._has_had_role.wait()
        await follow(self._backend, ListNodeChecks(self._node().node), receive, rng=self._rng)

    def _note_unconfirmed(self, checks: Iterable[Check]) -> None:
        self._unconfirmed |= {check.check_id: check for check in checks if is_unconfirmed_role(check.check_id)}

    async def _confirm_roles(self, known: _CatalogCache) -> None:
        """Remove the leader's check from each instance whose checks have run. The catalog must have their results."""

        def has_results(service_id: str) -> bool:
            checks = *self._state.checks_of(""), *self._state.checks_of(service_id)
            return all(self._state.is_proven(check.check_id) for check in checks)

        self._poll_roles_at = math.inf
        for check in [check for check in self._unconfirmed.values() if has_results(check.service_id)]:
            if check.name == TAKEN_OVER and await self._has_successor(check):
                self._poll_roles_at = self._runtime.now() + TAKEN_OVER_POLL_S
                continue
            del self._unconfirmed[check.check_id]  # after a failure, the full sync finds it again
            await self._apply(known, Deregister(check.node, check_id=check.check_id))

    async def _has_successor(self, check: Check) -> bool:
        if (service := self._state.service(check.service_id)) is None:
            return False
        rows = await self._backend.read(ListServiceHealth(service.service), ReadOptions())
        return has_healthy_rival(check.node, service, rows.value)

    async def _pause(self) -> None:
        """Wait until it is time to retry a failed sync.

        A local change alone does not end the wait, but a call of `written` does.
        """
        while self._runtime.now() < self._full_sync_at:
            self._appeared = trio.Event()
            with trio.move_on_at(self._full_sync_at):
                await self._appeared.wait()

    def _sync_within(self, seconds: float) -> None:
        self._full_sync_at = min(self._full_sync_at, self._runtime.now() + seconds)
        self._appeared.set()

    def _wake(self) -> None:
        self._changed.set()

    def _wake_at(self) -> float:
        if self._known is None:
            return self._full_sync_at  # nothing is written before then
        retries = (denial.retry_at for denial in self._denied.values())
        timers = self._full_sync_at, self._poll_roles_at, self._handover.next_deadline()
        return min((*timers, *self._deferred_until.values(), *retries))

    def _log_failure(self, error: MeshError) -> None:
        self.failures += 1
        self._known = None
        self._next_round_over.set()
        self._next_round_over = trio.Event()
        pause_s = backoff_s(self.failures, rng=self._rng, first_s=RETRY_S_MIN, last_s=RETRY_S_MAX)
        self._full_sync_at = self._runtime.now() + pause_s
        _LOG.log(
            logging.WARNING if self.failures in (3, 30) else logging.DEBUG,
            "cannot sync this agent's services to the catalog: %s; trying again in %.1f s",
            error,
            pause_s,
        )

    # -- one sync

    async def _sync(self) -> None:
        """Write pending local changes to the catalog. If a full sync is due, first read this node's catalog entries.

        Raises MeshError if a request to the servers fails.
        """
        now = self._runtime.now()
        if self._known is None and now < self._full_sync_at:
            return  # a staggered full sync is coming
        if self._known is None or now >= self._full_sync_at:
            self._known = None
            known = await self._read()
            if self._is_fenced(known):
                self._full_sync_at = now + FENCED_RETRY_S
                self._next_round_over.set()
                self._next_round_over = trio.Event()
                return
            scale = cluster_scale(self._cluster_size())
            interval_s = FULL_SYNC_INTERVAL_S if self._has_synced else SECOND_SYNC_S
            self._full_sync_at = now + interval_s + self._rng.uniform(0.0, interval_s * scale)
            if self._must_read:  # the catalog has changed during the read
                self._full_sync_at = now
            self._has_synced = True
            self._known = self._last_known = known
            self._take_over(known)
        known = self._known
        for check_id in [check_id for check_id, until in self._deferred_until.items() if until <= now]:
            check = self._state.check(check_id)
            if check is None:
                del self._deferred_until[check_id]
            else:
                self._updates[fold(check.service_id)] = None
        for key, denial in list(self._denied.items()):
            if self._state.service(key) is None:
                del self._denied[key]
            elif denial.retry_at <= now:
                denial.retry_at = math.inf
                self._updates[key] = None
        self._updates.update(dict.fromkeys(self._handover.handle_timer(now)))
        if self._handover.withheld:
            await self._write_claims(known)
        await self._write_rounds(known)
        self._has_unwritten = False
        await self._confirm_roles(known)

    async def _write_rounds(self, known: _CatalogCache) -> None:
        while self._updates or self._unread:
            self._has_unwritten = True
            await self._write_round(known)

    async def _write_claims(self, known: _CatalogCache) -> None:
        """Write all but the applications at new ports, wait until callers capture those, and queue the rest."""
        try:
            await self._write_rounds(known)
            await self._wait_for_callers()
        finally:
            for key in self._handover.release(self._runtime.now()):
                self._agreed.pop(key, None)
                self._updates[key] = None

    def _has_writes(self, now: float) -> bool:
        """Return whether a write is known to be due. It must not wait for the agent's turn to reconnect."""
        due = (*self._deferred_until.values(), *(denial.retry_at for denial in self._denied.values()))
        return self.has_unwritten_changes or min(due, default=math.inf) <= now

    def _is_fenced(self, known: _CatalogCache) -> bool:
        """Return whether another live agent has this node's name, and log that once."""
        own, check = self._node(), known.checks.get("", {}).get(fold(SERF_HEALTH_ID))
        address = known.node.address if known.node and check and check.status == "passing" else own.address
        former, self.rival_address = self.rival_address, address if _are_different_ips(address, own.address) else ""
        if self.rival_address not in ("", former):
            _LOG.warning(
                "this agent's services stay out of the catalog while %s is alive at %s. If this host has moved from "
                "there, that ends within seconds; otherwise give it another node name",
                own.node,
                address,
            )
        return bool(self.rival_address)

    async def _read(self) -> _CatalogCache:
        node = self._node()
        if self._last_known is not None and await self._is_unchanged(node.node):
            return self._last_known
        options, self._read_digest, self._must_read = ReadOptions(), b"", False
        services = await self._backend.read(GetNodeServices(node.node), options)
        checks = await self._backend.read(ListNodeChecks(node.node), options)
        if self._reconnection.is_paced:
            self._read_digest = catalog_digest(services.value, checks.value)
        self._note_unconfirmed(checks.value)
        return _CatalogCache(services.value, checks.value)

    async def _is_unchanged(self, node: str) -> bool:
        """Return whether a server confirms that the catalog is as it was last read."""
        if self._ask_digest is None or not self._read_digest or self.rival_address:
            return False
        return await self._ask_digest(NodeDigestCall(node=node)) == self._read_digest and not self._must_read

    def _take_over(self, known: _CatalogCache) -> None:
        """Start a full sync: queue every service for comparison with `known`, this node's entries in the catalog.

        Two things are first copied from the catalog into the local state: the results of checks that have not run since
        the agent restarted, and externally changed tags of services with `enable_tag_override`.
        """
        self._state.adopt_results(check for checks in known.checks.values() for check in checks.values())
        catalog_services = self._catalog_services or {}
        for key, service in tuple(catalog_services.items()):
            row, now = known.services.get(key), self._state.service(key)
            if now is None:
                del catalog_services[key]
            elif now is service and row is not None and row.tags != now.tags:
                self._state.adopt_tags(key, row.tags)
                self._record_catalog_tags(self._state.service(key))
        keys = dict.fromkeys(("", *known.services, *self._state.keys()))
        self._agreed = {key: self._agreed[key] for key in keys if key in self._agreed}
        self._unread = keys
        services = {fold(one.service_id): one for one in self._state.services() if _is_for_catalog(one)}
        listable = {key: service for key, service in services.items() if key not in self._denied}
        self._updates.update(dict.fromkeys(self._handover.begin(listable, known.services)))

    def _rows(self, known: _CatalogCache, key: str) -> _Rows:
        """Return a snapshot of the service with the ID `key`, used to detect changes since the last full sync.

        The snapshot holds the local service, its local checks, and the modify indexes of both in the catalog.
        """
        row = known.services.get(key)
        indexes = tuple(check.modify_index for check in known.checks.get(key, {}).values())
        index = row.modify_index if row else -1  # a row that this agent has just written has the index 0
        return self._state.service(key), self._state.checks_of(key), index, indexes

    def _record_catalog_tags(self, service: Service | None) -> None:
        if service is not None and service.enable_tag_override and self._catalog_services is not None:
            self._catalog_services[fold(service.service_id)] = service

    async def _write_round(self, known: _CatalogCache) -> None:
        """Write all pending local changes to the catalog, then compare and write the next services of a full sync.

        Raises MeshError if a request to the servers fails.
        """
        self._round_over, self._next_round_over = self._next_round_over, trio.Event()
        try:
            updates = list(self._updates)
            self._updates.clear()
            for start in range(0, len(updates), BATCH_SERVICES):
                await self._write(known, updates[start : start + BATCH_SERVICES])
            rows: dict[str, _Rows] = {}
            turn = Turn()
            for key in tuple(self._unread):
                del self._unread[key]
                compared = self._rows(known, key)
                if self._agreed.get(key) != compared:
                    rows[key] = compared
                if len(rows) == BATCH_SERVICES:
                    break
                await turn.share()
            if not await self._write(known, tuple(rows)):
                self._agreed |= rows
        finally:
            self._round_over.set()

    async def _write(self, known: _CatalogCache, keys: Sequence[str]) -> int:
        """Make the catalog match the local services whose IDs are in `keys`, and return the number of writes needed.

        Raises MeshError if a request to the servers fails.
        """
        keys = [key for key in keys if key not in self._handover.withheld]
        found = {key: service for key in keys if (service := self._state.service(key)) is not None}
        reserved = {key for key, service in found.items() if not _is_for_catalog(service)}
        services = [service for key, service in found.items() if key not in reserved]
        checks = [check for key in keys if key not in reserved for check in self._state.checks_of(key)]
        deferred = self._defer(known, checks)
        if any(map(has_sole_role, services)):
            self._has_had_role.set()
        commands = plan(
            map(with_authorization, map(self.published, services)),
            checks,
            [known.services[key] for key in keys if key in known.services],
            [check for key in keys for check in known.checks.get(key, {}).values()],
            self._node(),
            catalog_node=known.node,
            deferred_checks=deferred,
        )
        # Callers must learn of a workload's successor before they lose the workload.
        for _, together in itertools.groupby(sorted(commands, key=known.removes_workload), command_stage):
            await self._apply_all(known, tuple(together))
        for service in services:
            self._record_catalog_tags(service)
        await trio.lowlevel.checkpoint()  # yield, since thousands of services may need no write
        return len(commands)

    async def _apply_all(self, known: _CatalogCache, commands: Sequence[Command]) -> None:
        """Send the catalog writes in `commands` to the servers concurrently. Raises the first MeshError that occurs."""
        errors: list[MeshError] = []
        waiting = iter(commands)

        async def apply_next() -> None:
            for command in waiting:
                try:
                    await self._apply(known, command)
                except MeshError as error:
                    errors.append(error)
                if errors:
                    return

        async with trio.open_nursery() as nursery:
            for _ in commands[:WRITES_MAX]:
                nursery.start_soon(apply_next)
        if errors:
            raise errors[0]

    async def _apply(self, known: _CatalogCache, command: Command) -> None:
        self._read_digest = b""
        service = command.service if isinstance(command, Register) else None
        if service is not None and gains_authorization(service, known.services.get(fold(service.service_id))):
            assert isinstance(command, Register)
            if await self._authorize_gateway(command, service):
                known.take(command)
                return
            service = with_authorization(service, authorized=False)  # the next change or full sync tries again
            command = replace(command, service=service)
        try:
            result = await self._apply_as_owner(command, service)
        except (PermissionDenied, TooNew, UnknownToken) as error:
            if service is not None and not isinstance(error, TooNew):
                self._record_denial(service, str(error))  # its checks were not written either
                return
            result = Rejected(0, str(error))
        if service is not None and self._denied.pop(fold(service.service_id), None) is not None:
            self.denials.tell(fold(service.service_id))
        if isinstance(result, Rejected):
            if isinstance(command, Register) and command.service is None and len(command.checks) > 1:
                for check in command.checks:  # retry singly, so that one bad check does not block the rest
                    await self._apply(known, replace(command, checks=(check,)))
                return
            # Treat it as written until the next full sync, since an immediate retry would be rejected again.
            _LOG.error("the catalog rejected a registration of this agent: %s", result.reason)
        known.take(command)

    async def _authorize_gateway(self, command: Register, service: Service) -> bool:
        """Register a mesh gateway as authorized, and return whether that succeeded.

        Only the token that registered the gateway counts, because the agent's own may have more permissions.
        """
        try:
            result = await self._backend.on_behalf(self._state.token_of(service.service_id)).apply(command)
        except (PermissionDenied, TooNew, UnknownToken) as error:
            _LOG.debug("mesh gateway %s is not authorized: %s", service.service_id, error)
            return False
        self._denied.pop(fold(service.service_id), None)
        return not isinstance(result, Rejected)

    def _record_denial(self, service: Service, reason: str) -> None:
        """Log a denied registration and schedule a retry, since the permission may be granted later."""
        key = fold(service.service_id)
        if self._state.service(key) is None:
            return  # deregistered during the write, and its token went with it
        former = self._denied.get(key)
        denials = former.denials + 1 if former is not None and former.reason == reason else 1
        if denials == 1:
            _LOG.error("service %s is not in the catalog: %s", service.service_id, reason)
        retry_at = self._runtime.now() + denial_backoff_s(denials, rng=self._rng, first_s=DENIED_RETRY_S)
        self._denied[key] = _Denial(reason, retry_at, denials)
        self.denials.tell(key)

    async def _apply_as_owner(self, command: Command, service: Service | None) -> CommandResult:
        """Send a catalog write to the servers as this agent, and return the result.

        If the agent is denied permission, retry with the ACL token that registered `service`. That token is needed for
        a service that is not in the catalog yet.
        """
        try:
            return await self._backend.apply(command)
        except PermissionDenied:
            if service is None:
                raise
            return await self._backend.on_behalf(self._state.token_of(service.service_id)).apply(command)

    def _defer(self, known: _CatalogCache, checks: Iterable[Check]) -> list[str]:
        """Return the IDs of the checks whose catalog update should wait, because only their output has changed.

        Also records when each delayed update is due.
        """
        now, interval_s = self._runtime.now(), self._check_update_interval_s
        deferred: list[str] = []
        for check in checks if interval_s > 0 else ():
            until = self._deferred_until.pop(check.check_id, None)
            held = known.checks.get(fold(check.service_id), {}).get(fold(check.check_id))
            if held is None or held.output == check.output or not same_check(check, held, ignore_output=True):
                continue
            if not held.output and check.status != "passing":
                continue  # do not defer the first output of a failing check
            service = self._state.service(check.service_id) if check.status != "passing" else None
            if service is not None and KIND_KEY in service.meta:
                continue  # a workload is stopped, then starts, and then may have a wrong port
            if check.name == GATEWAY_CHECK:
                continue  # status conditions and ACME orders depend on its output
            if until is None:
                until = now + interval_s / 2 + self._rng.uniform(0.0, interval_s)
            if now < until:
                self._deferred_until[check.check_id] = until
                deferred.append(check.check_id)
        return deferred


@dataclass
class _Denial:
    """A service registration that ACLs denied, with the time of the next retry."""

    reason: str
    retry_at: float
    denials: int


_Rows = tuple[Service | None, tuple[Check, ...], int, tuple[int, ...]]


class _CatalogCache:
    """The agent's cached copy of its node, services and checks in the catalog, updated after each write.

    Checks are grouped by service ID, with node checks under the empty ID.
    """

    def __init__(self, services: NodeServices | None, checks: tuple[Check, ...]) -> None:
        self.node = services.node if services is not None else None
        rows: tuple[Service, ...] = services.services if services is not None else ()
        self.services = {fold(service.service_id): service for service in rows}
        self.checks: dict[str, dict[str, Check]] = {}
        self._owners: dict[str, str] = {}
        for check in checks:
            if not is_unconfirmed_role(check.check_id):  # it is not the agent's, and must outlast the first writes
                self._put(check)

    def removes_workload(self, command: Command) -> bool:
        service = self.services.get(fold(command.service_id)) if isinstance(command, Deregister) else None
        return service is not None and KIND_KEY in service.meta

    def take(self, command: Command) -> None:
        """Update this cached copy of the catalog with a Register or Deregister command that was sent to the servers."""
        match command:
            case Register(node, service, checks, skip_node_update):
                if self.node is None or not skip_node_update:
                    self.node = node
                if service is not None:
                    self.services[fold(service.service_id)] = service
                for check in checks:
                    self._put(check)
            case Deregister(_, service_id, _) if service_id:
                self.services.pop(fold(service_id), None)
                for key in self.checks.pop(fold(service_id), {}):
                    del self._owners[key]
            case Deregister(_, _, check_id):
                self._drop(fold(check_id))
            case _:
                raise AssertionError(f"anti-entropy does not write {type(command).__name__}")

    def _put(self, check: Check) -> None:
        key, owner = fold(check.check_id), fold(check.service_id)
        if self._owners.get(key) != owner:
            self._drop(key)
            self._owners[key] = owner
        self.checks.setdefault(owner, {})[key] = check

    def _drop(self, key: str) -> None:
        owner = self._owners.pop(key, None)
        if owner is not None:
            del self.checks[owner][key]
