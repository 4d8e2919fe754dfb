"""The leader's task that keeps the catalog in line with gossip membership.

It registers each member as a node and each server as an instance of the `consul` service, and sets the serfHealth check
of a failed member to critical. It also deletes the ACL tokens of nodes that are gone, and those of their gateways.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import PIN_TAG, parse_server
from agent.server.ca.node_names import is_revoked
from agent.system.tasks.gate import Gate
from agent.system.tasks.ticks import poll_on_ticks, tick_after
from agent.system.tasks.turn import Turn
from mesh.acl.gateway_tokens import gateway_tokens, tokens_of_node
from mesh.acl.host_addresses import contests_address, has_discovered_port
from mesh.acl.host_tokens import host_tokens, is_pod, tokens_of_host
from mesh.errors import MeshError, NotLeader, OutcomeUnknown
from mesh.gossip.config import LAN
from mesh.gossip.events import GossipEvent, MemberFailed, MemberJoined, MemberLeft, MemberReaped, MemberUpdated
from mesh.gossip.members import Member
from mesh.health.unconfirmed_roles import TAKEN_OVER, has_sole_role, unconfirmed_role_check
from mesh.model.addresses.discovered import proof_for, proof_in
from mesh.model.catalog import Node, Service
from mesh.model.check import SERF_HEALTH_ID, SERF_HEALTH_NAME, Check, CheckStatus
from mesh.model.command import AclDelete, Command, Deregister, Register
from mesh.model.kubernetes_services import is_from_kubernetes
from mesh.model.query import GetNodeServices, ListNodeChecks, ListNodes, ListServiceHealth
from mesh.model.security.acl import AclToken
from mesh.names import fold
from mesh.state import queries
from mesh.state.anti_entropy import same_service
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.leader")

RECONCILE_INTERVAL_S = 60.0  # as in Consul
RETRY_INTERVAL_S = 1.0
PROOF_PINGS_MAX = 3  # of a host between two full passes
PROOF_INTERVAL_S = 2.0  # until routes apply to the first discovered address of a host
# A catalog node that is missing from gossip was either reaped while there was no leader, or is not yet known to a
# leader that just started. Only the first kind may be deregistered, so the grace period exceeds any startup time.
UNKNOWN_NODE_GRACE_S = 300.0
# After this long, a server knows all gossip members. A node that is not among them (as after a restore) is down.
SETTLED_S = 60.0
# A node that gossip forgot without a leave may be behind a partition, or not have joined a rebuilt cluster yet. Its
# services would not recover without their tokens. Those that a host has created for names that it owns stay for good:
# they are valid only while it owns the names, and it could create them again.
LOST_NODE_TOKENS_S = 90 * 86400.0
UNNEEDED_TOKENS_S = 72 * 3600.0  # a lost pod never returns, and a host obtains its own token again
TOKENS_AT_ONCE_MAX = 256
CONCURRENT_UPDATES_MAX = 32  # their writes share a disk sync and a round trip to the followers

ALIVE_OUTPUT = "Agent alive and reachable"  # Consul's texts, which clients and dashboards match
FAILED_OUTPUT = "Agent not live or unreachable"
SERVER_SERVICE = "consul"

_NamesById = Callable[[], Mapping[str, Sequence[str]]]
_UPDATES = Gate()


def serf_health(node: str, status: CheckStatus) -> Check:
    """Build the node's serfHealth check, which reports whether it is alive in gossip."""
    return Check(
        node=node,
        check_id=SERF_HEALTH_ID,
        name=SERF_HEALTH_NAME,
        status=status,
        output=ALIVE_OUTPUT if status == "passing" else FAILED_OUTPUT,
    )


async def _update_each(members: Mapping[str, Member | None], update: Callable[[str], Awaitable[None]]) -> None:
    """Call `update` concurrently with each member's name, and raise the first MeshError.

    Members with the same node ID or folded name concern the same node, so the later ones are updated afterwards.
    """
    seen: set[str] = set()
    independent: list[str] = []
    dependent: list[str] = []
    turn = Turn()
    for name, member in members.items():
        keys = fold(name), (member.tags.get("id") if member else "") or name
        (independent if seen.isdisjoint(keys) else dependent).append(name)
        seen.update(keys)
        await turn.share()
    errors: list[MeshError] = []

    async def work(names: Iterator[str]) -> None:
        try:
            while not errors and (name := next(names, None)) is not None:
                await _UPDATES.enter()
                await update(name)
        except MeshError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        shared = iter(independent)
        for _ in range(min(len(independent), CONCURRENT_UPDATES_MAX)):
            nursery.start_soon(work, shared)
    await work(iter(dependent))
    if errors:
        raise errors[0]


class CatalogReconciler:
    """A task that makes the catalog match gossip membership. It writes only where the two differ."""

    def __init__(
        self,
        *,
        store: Store,
        commit: Callable[[Command], Awaitable[object]],
        members: Callable[[], tuple[Member, ...]],
        datacenter: str,
        own_name: str,
        reconnect: Callable[[Sequence[Member]], Awaitable[set[str]]],
        reconnect_timeout_s: float = LAN.reconnect_timeout_s,
        responding: Callable[[Sequence[Member]], Awaitable[list[Member]]],
        is_unadmitted: Callable[[Member], bool] = lambda _member: False,
    ) -> None:
        self._is_unadmitted = is_unadmitted
        self._responding = responding
        self._reconnect_timeout_s = reconnect_timeout_s
        self._reconnect = reconnect
        self._store = store
        self._commit = commit
        self._members = members
        self._datacenter = datacenter
        self._own_name = own_name
        self._settled_at = trio.current_time() + SETTLED_S
        self._unknown_since: dict[str, float] = {}
        self._unlisted_since: dict[str, float] = {}  # by the folded name of a node that has tokens
        self._has_left: set[str] = set()  # those of them that have left
        self._pending: dict[str, Member | None] = {}  # member name -> latest state; None if reaped
        self._event_arrived = trio.Event()
        self._scanned_index = -1
        self._pings = Counter[str]()  # by node, since the last full pass

    def handle_event(self, event: GossipEvent) -> None:
        """Queue the gossip member that the event is about, so that its node in the catalog is updated."""
        match event:
            case MemberJoined(member) | MemberUpdated(member) | MemberFailed(member) | MemberLeft(member):
                self._pending[member.name] = member
            case MemberReaped(member):
                self._pending[member.name] = None
                if member.status == "left":  # not at the leave itself, which is also how a client agent restarts
                    self._unlisted_since[fold(member.name)] = trio.current_time()
                    self._has_left.add(fold(member.name))
            case _:
                return
        self._event_arrived.set()

    def handle_restore(self) -> None:
        """Stop waiting for gossip to list the catalog's nodes, whose health is now as old as the restored snapshot."""
        self._settled_at = -math.inf

    async def run(self) -> None:
        """Update the catalog after each gossip event, and compare it with all members every minute, until cancelled."""
        self._pending.clear()  # left from an earlier term; the first full pass covers them
        self._unlisted_since.clear()
        self._has_left.clear()
        full_pass_at = proof_at = -math.inf
        while True:
            self._event_arrived = trio.Event()
            try:
                if trio.current_time() >= full_pass_at:
                    await self.reconcile_all()
                    full_pass_at = trio.current_time() + RECONCILE_INTERVAL_S
                    self._scanned_index, self._pings = -1, Counter()
                while self._pending:
                    await self._reconcile_pending()
                if trio.current_time() >= proof_at:
                    await self.prove_addresses()
                    proof_at = tick_after(PROOF_INTERVAL_S)
            except MeshError as error:
                level = logging.DEBUG if isinstance(error, NotLeader | OutcomeUnknown) else logging.ERROR
                _LOG.log(level, "reconciling the catalog failed, trying again: %s", error)
                await trio.sleep(RETRY_INTERVAL_S)
                continue
            with trio.move_on_at(min(full_pass_at, proof_at) if self._has_unscanned_services() else full_pass_at):
                await poll_on_ticks(self._has_unscanned_services, PROOF_INTERVAL_S, self._event_arrived)

    def _has_unscanned_services(self) -> bool:
        return self._scanned_index != self._store.catalog.indexes.services

    async def prove_addresses(self) -> None:
        """Note which hosts with discovered addresses respond at their address.

        See `mesh.model.addresses.discovered`.
        """
        catalog, turn, due = self._store.catalog, Turn(), dict[str, Member]()
        if self._scanned_index == (index := catalog.indexes.services):
            return
        for member in self._members():
            await turn.share()
            lacks_proof = member.status == "alive" and self._proof(member.name) != proof_for(member.address)
            if (
                lacks_proof
                and self._pings[member.name] < PROOF_PINGS_MAX
                and has_discovered_port(self._store, member.name)
            ):
                due[member.name] = member
        self._scanned_index = -1 if due else index
        self._pings.update(due.keys())
        reached = {self._own_name, *(member.name for member in await self._responding([*due.values()]))}
        for name, member in due.items():
            if name in reached and (node := catalog.nodes.get(fold(name))):
                await self._doubt_roles(member)
                check = replace(serf_health(name, "passing"), notes=proof_for(member.address))
                await self._commit(Register(node, None, (check,), skip_node_update=True))
            elif self._pings[name] == PROOF_PINGS_MAX:
                text = "routes do not apply to calls to %s, where %s does not respond; open its gossip port for TCP"
                _LOG.warning(text, member.address, name)

    def _proof(self, node: str) -> str:
        check = self._store.catalog.checks.get((fold(node), fold(SERF_HEALTH_ID)))
        return proof_in(check) if check else ""

    async def _reconcile_pending(self) -> None:
        batch = dict(self._pending)
        revived = await self._revive(filter(None, batch.values()))
        names_by_id = cache(self._names_by_id)

        async def update(name: str) -> None:
            member = batch[name]
            if self._pending[name] is not member:
                return  # the next batch has its newer state
            if member is None:
                await self.deregister(name, "it was reaped from gossip")
            elif name not in revived:
                await self._reconcile(member, names_by_id)
            if self._pending[name] is member:
                del self._pending[name]

        await _update_each(batch, update)

    async def _revive(self, members: Iterable[Member]) -> set[str]:
        """Contact the members that are about to be marked critical, and return the names of those that are alive.

        A host that was cut off takes healthy members for failed, and may spread that or become the leader. Marking
        them critical would take their instances out of every load balancer.
        """
        failed = [
            member
            for member in members
            if member.status == "failed" and self._has_check(serf_health(member.name, "passing"))
        ]
        return await self._reconnect(failed) if failed else set()

    def _names_by_id(self) -> dict[str, list[str]]:
        """Return the names of the live members by node ID. This visits every member, so a batch shares the result."""
        names: dict[str, list[str]] = {}
        for member in self._members():
            if member.status == "alive":
                names.setdefault(member.tags.get("id", ""), []).append(member.name)
        return names

    async def reconcile_all(self) -> None:
        """Update the catalog for every gossip member, and for every agent's node that gossip no longer lists.

        Errors from the Raft writes are passed on.
        """
        members = self._members()
        revived = await self._revive(members)
        names_by_id = cache(self._names_by_id)
        batch = {member.name: member for member in members if member.name not in revived}
        await _update_each(batch, lambda name: self._reconcile(batch[name], names_by_id))
        known = {fold(member.name) for member in members}
        await self._forget_unknown(known)
        await self._delete_gateway_tokens(known)

    async def _delete_gateway_tokens(self, known: set[str]) -> None:
        """Delete the tokens, also the gateways', of the nodes that gossip has not listed for long enough."""
        now = trio.current_time()
        tokens = [(token, fold(scope.node)) for token, scope in gateway_tokens(self._store.acl)]
        tokens += [(token, fold(scope.node)) for token, scope in host_tokens(self._store.acl)]
        since = {node: self._unlisted_since.get(node, now) for _, node in tokens if node not in known}
        self._unlisted_since = since
        self._has_left &= since.keys()
        due = [
            token.accessor
            for token, node in tokens
            if node in since and now >= since[node] + self._grace_s(token, node)
        ][:TOKENS_AT_ONCE_MAX]
        if due:
            _LOG.info("deleting %d ACL tokens of nodes that are no longer members", len(due))
            await self._commit(AclDelete("token", tuple(due)))

    def _grace_s(self, token: AclToken, node: str) -> float:
        if node in self._has_left:
            return UNKNOWN_NODE_GRACE_S
        if token.gateway is None or is_pod(node):
            return UNNEEDED_TOKENS_S
        return math.inf if token.gateway.is_of_host else LOST_NODE_TOKENS_S

    async def reconcile(self, member: Member) -> None:
        """Register a live gossip member in the catalog, mark a failed one critical, or remove one that has left.

        Errors from the Raft write are passed on. If the state machine rejects the write, that is only logged.
        """
        await self._reconcile(member, self._names_by_id)

    async def _reconcile(self, member: Member, names_by_id: _NamesById) -> None:
        if member.tags.get("dc", self._datacenter) != self._datacenter or self._is_unadmitted(member):
            return
        if is_revoked(self._store, member.name, member.tags.get(PIN_TAG, "")):  # it may stay alive in gossip
            await self.deregister(member.name, "its certificate is revoked")
            return
        match member.status:
            case "alive":
                await self._register(member, names_by_id)
            case "failed":
                await self._mark_failed(member)
            case "left":
                await self.deregister(member.name, "it left")
            case "leaving":
                return  # still serving; a "left" event will follow

    async def _register(self, member: Member, names_by_id: _NamesById) -> None:
        existing = queries.run(self._store, GetNodeServices(member.name)).value
        node_id = member.tags.get("id", "")
        is_certified = fold(member.name) in self._store.agent_keys.rows
        if existing is None and member.name in self._store.agent_tls.revoked and not is_certified:
            return  # its key was forgotten when the certificate expired; a readmitted host renews that first
        if existing is not None and node_id and existing.node.node_id not in ("", node_id):
            # Names are unique among live members, so the host that the catalog has under this name is gone.
            _LOG.warning("node %s rejoined with a new ID; removing its old ID %s", member.name, existing.node.node_id)
            await self._remove(member.name, "its name belongs to another host now")  # also the leader's, in a backup
            existing = None
        node = self._desired_node(member, None if existing is None else existing.node)
        service = self._server_service(member)
        check = replace(serf_health(node.node, "passing"), notes=self._proof(node.node))
        current_services = () if existing is None else existing.services
        has_service = service is None or any(same_service(service, other) for other in current_services)
        if existing is not None and existing.node == node and has_service and self._has_check(check):
            return
        if self._is_taken(node, names_by_id):
            return
        if contests_address(self._store, node) and not await self._responding((member,)):
            text = (
                "%s does not get the address %s, which is in use: correct its advertise_addr, or open its gossip port"
            )
            _LOG.error(text, node.node, node.address)
            return
        await self._doubt_roles(member)
        # The agent owns the rest of its node's row (meta, tagged addresses) and may register it while this write is in
        # flight. skip_node_update creates a missing row but does not overwrite an existing one.
        skip = existing is None or existing.node == node
        await self._commit(Register(node, None if has_service else service, (check,), skip_node_update=skip))
        if existing is None:
            _LOG.info("member %s joined, registering it in the catalog", member.name)

    async def _doubt_roles(self, member: Member) -> None:
        """Keep the primaries of a member that had failed out of service."""
        if not self._has_check(serf_health(member.name, "critical")):
            return
        if (found := queries.run(self._store, GetNodeServices(member.name)).value) is None:
            return
        checks = queries.run(self._store, ListNodeChecks(member.name)).value
        failed_index = next(check.modify_index for check in checks if check.check_id == SERF_HEALTH_ID)
        taken_over = {check.service_id for check in checks if check.name == TAKEN_OVER}  # in an earlier failure
        doubted = [one for one in found.services if has_sole_role(one) and one.service_id not in taken_over]
        for service in doubted:  # singly, since one may deregister
            rows = queries.run(self._store, ListServiceHealth(service.service)).value
            check = unconfirmed_role_check(member.name, service, rows, failed_index)
            await self._commit(Register(found.node, None, (check,), skip_node_update=True))

    def _is_taken(self, node: Node, names_by_id: _NamesById) -> bool:
        """Return whether another live member has the same node ID, and log an error if so.

        Registering both would rename the catalog's node back and forth.
        """
        if not node.node_id:
            return False
        twins = [name for name in names_by_id().get(node.node_id, ()) if name != node.node]
        if twins:
            _LOG.error(
                "nodes %s and %s have the same ID %s (a cloned disk?): remove node-id from the data directory of one "
                "and restart it; %s is not registered until then",
                node.node,
                twins[0],
                node.node_id,
                node.node,
            )
        return bool(twins)

    def _desired_node(self, member: Member, existing: Node | None) -> Node:
        node_id = member.tags.get("id", "")
        if existing is None:
            return Node(node=member.name, address=member.address, node_id=node_id, datacenter=self._datacenter)
        return replace(existing, address=member.address, node_id=node_id or existing.node_id)

    def _server_service(self, member: Member) -> Service | None:
        server = parse_server(member, self._datacenter)
        if server is None:
            return None
        return Service(
            service=SERVER_SERVICE,
            service_id=SERVER_SERVICE,
            port=server.address[1],
            meta={
                "non_voter": "false",
                "raft_version": member.tags.get("raft_vsn", "3"),
                "serf_protocol_current": str(member.protocol_current),
                "serf_protocol_max": str(member.protocol_max),
                "serf_protocol_min": str(member.protocol_min),
                "version": member.tags.get("build", "").partition(":")[0],
            },
        )

    def _has_check(self, wanted: Check) -> bool:
        checks = queries.run(self._store, ListNodeChecks(wanted.node)).value
        return any(
            check.check_id == wanted.check_id and (check.status, check.output) == (wanted.status, wanted.output)
            for check in checks
        )

    async def _mark_failed(self, member: Member) -> None:
        existing = queries.run(self._store, GetNodeServices(member.name)).value
        if existing is None:
            return  # never registered, so there is no check to update
        node_id = member.tags.get("id", "")
        if node_id and existing.node.node_id not in ("", node_id):
            return  # the failed member is a previous holder of the name
        await self._mark_critical(existing.node, "member %s failed, marking it critical")

    async def _mark_critical(self, node: Node, reason: str) -> None:
        check = replace(serf_health(node.node, "critical"), notes=self._proof(node.node))
        if not self._has_check(check):
            _LOG.info(reason, node.node)
            await self._commit(Register(node, None, (check,), skip_node_update=True))

    async def deregister(self, name: str, reason: str) -> None:
        """Remove a node with its services and checks. The leader never removes its own node; the next leader does."""
        if fold(name) != fold(self._own_name):
            await self._remove(name, reason)

    async def _remove(self, name: str, reason: str) -> None:
        if queries.run(self._store, GetNodeServices(name)).value is None:
            return
        _LOG.info("deregistering node %s: %s", name, reason)
        await self._commit(Deregister(name))
        if tokens := tokens_of_host(self._store.acl, name):  # a host that returns obtains another
            await self._commit(AclDelete("token", tokens))

    async def remove_unknown(self, name: str) -> bool:
        """Remove an agent's node that gossip does not list, and return whether it was in the catalog or has tokens."""
        if any(fold(member.name) == fold(name) for member in self._members()):
            return False
        if has_tokens := bool(tokens_of_node(self._store.acl, name)):
            self._has_left.add(fold(name))
        if self._is_external(name):
            return has_tokens
        await self.deregister(name, "it was forced to leave")
        return True

    def _is_external(self, node: str) -> bool:
        """Return whether gossip does not manage the node, as for one from `/v1/catalog/register`."""
        return all(check.check_id != SERF_HEALTH_ID for check in queries.run(self._store, ListNodeChecks(node)).value)

    async def _forget_unknown(self, known: set[str]) -> None:
        now = trio.current_time()
        unknown: dict[str, float] = {}
        turn = Turn()
        for node in queries.run(self._store, ListNodes()).value:
            await turn.share()
            if fold(node.node) in known or self._is_external(node.node):
                continue
            since = unknown[node.node] = self._unknown_since.get(node.node, now)
            if is_revoked(self._store, node.node):
                await self.deregister(node.node, "its certificate is revoked")
            elif now - since >= self._unknown_grace_s(node.node):
                await self.deregister(node.node, "it has been missing from gossip for too long")
            elif now >= self._settled_at:
                await self._mark_critical(node, "node %s is missing from gossip, marking it critical")
        self._unknown_since = unknown

    def _unknown_grace_s(self, node: str) -> float:
        """Return how long a node stays in the catalog while gossip does not list it.

        Servers that have restarted do not know the members that had already failed. The proxies of such a node are a
        last resort, so it stays for as long as a failed member does. A lost pod never returns.
        """
        found = queries.run(self._store, GetNodeServices(node)).value
        has_proxy = found is not None and any(one.kind and not is_from_kubernetes(one) for one in found.services)
        return max(UNKNOWN_NODE_GRACE_S, self._reconnect_timeout_s if has_proxy else 0.0)
