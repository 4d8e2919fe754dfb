"""The Backend of a server, which uses the local state and forwards calls to the leader when necessary."""

import time
from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from typing import Any, NamedTuple, Self, cast

import trio
from msgspec.structs import replace

from agent.cluster.acl.traffic import (
    visible_listeners,
    visible_nodes,
    visible_outdated,
    visible_reports,
    visible_routes,
)
from agent.cluster.state.backends.remote import RemoteDatacenterBackend
from agent.cluster.state.backends.server_calls import Datacenter, RpcBackend
from agent.cluster.state.guard import OPEN, Guard
from agent.cluster.state.open_requests import OpenRequests
from agent.cluster.state.overload import OverloadProtection
from agent.cluster.state.request_limits import RequestLimits
from agent.cluster.state.server_only import is_from_server
from agent.cluster.state.usage_reports import UsageCollector
from agent.common.config.interfaces import place_of_peer
from agent.common.rpc.caller import UNKNOWN, Caller
from agent.common.rpc.calls import (
    CALLS,
    IS_PROBE,
    OWN,
    RPC_TIMEOUT_S,
    ApplyCall,
    BootstrapCall,
    Call,
    ConfigureCaCall,
    ConfirmCall,
    EdgesGatherCall,
    EdgesGathered,
    EdgesPollCall,
    ElsewhereCall,
    EventCall,
    JoinCall,
    KeyringCall,
    LeaderCall,
    LinkCall,
    LinkRelayCall,
    LoginStateCall,
    MeetCall,
    Part,
    PlacesCall,
    Principal,
    PrivateKeyCall,
    ReadCall,
    RejoinCall,
    ReportPairsCall,
    SignLeafCall,
    StatusCall,
    StatusResponse,
    TrustCall,
    UsageGatherCall,
    UsageReportCall,
    WantImportsCall,
    encode_read,
    encode_result,
)
from agent.common.rpc.result_parts import ResultReceiver, ResultSender, missing_part_error
from agent.common.rpc.roles import require_role
from agent.common.telemetry import Metrics
from agent.server.state.edge_board import EdgeCollector
from agent.server.state.leader_calls import LeaderCalls
from agent.server.state.pools import Pools
from agent.server.state.reads import WAIT_S_MAX, LocalReads
from agent.server.state.remote_servers import RemoteServers
from agent.server.state.writes import LocalWrites
from agent.system.tasks.backoff import WAIT_JITTER_SHARE
from mesh.acl.agents import ANY_NODE, REMOTE_DATACENTER
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer, only_in
from mesh.acl.commands import writer_of
from mesh.errors import LimitExceeded, MeshError, NotLeader, PermissionDenied, Refused, UnknownDatacenter
from mesh.model.catalog import Service
from mesh.model.command import Applied, Command, CommandResult, ConfigEntryDelete, ConfigEntrySet
from mesh.model.query import (
    GetNodeServices,
    IndexedResult,
    ListKv,
    ListKvKeys,
    ListServiceHealth,
    ReadOptions,
    ReadPeer,
    ReadQuery,
)
from mesh.model.security.acl import AclMode
from mesh.rules.gateways.resource_access import depends_on_other_entries

# Timeout for relaying to another datacenter. It is generous, because the caller's own timeout cancels the call.
REMOTE_DATACENTER_S = WAIT_S_MAX * (1 + WAIT_JITTER_SHARE) + 2 * RPC_TIMEOUT_S

WRITE_ATTEMPTS_MAX = 16  # a write is authorized again if the entry that it replaces has changed

TOKENS_MAX = 4096  # size of the cache of per-token backends

KNOWN_S = 0.1  # time for which cached permissions skip the token expiry check
type _Known = tuple[int, float, AclAuthorizer] | None  # (ACL index, valid until, permissions)

_LOCAL_ONLY = (
    ElsewhereCall,
    BootstrapCall,
    EdgesPollCall,
    SignLeafCall,
    ConfigureCaCall,
    ConfirmCall,
    JoinCall,
    RejoinCall,
    LinkCall,
    LinkRelayCall,
    LoginStateCall,
    PrivateKeyCall,
    ReportPairsCall,
    WantImportsCall,
)


class _Handler(NamedTuple):
    by: Callable[[Any], Awaitable[object]]
    has: Callable[[Any], bool]


class ServerBackend(RpcBackend):
    """A server's access to the replicated state, for its own components and for other agents' RPC calls."""

    def __init__(
        self,
        datacenter: str,
        *,
        reads: LocalReads,
        writes: LocalWrites,
        leader: LeaderCalls,
        remote: RemoteServers,
        pools: Pools,
        limits: RequestLimits,
        metrics: Metrics,
        guard: Guard,
        wan_addresses: bool,
        node: str,
        open_requests: OpenRequests,
        overload: OverloadProtection,
    ) -> None:
        """Create the backend.

        `limits` is the rate limiter for other agents' calls. If `wan_addresses` is true, results from remote
        datacenters contain WAN addresses. `open_requests` tracks the blocking queries that other agents forward, so
        that a query ends when its ACL token is revoked. `overload` admits the reads of other agents' callers.
        """
        self._node = node
        self._overload = overload
        self._open_requests = open_requests
        self._principal = OWN
        self._for_tokens: dict[str, Self] = {}
        self._guard = guard
        self._default_token = guard.default_token
        self._known: _Known = None
        self._datacenter = datacenter
        self._reads = reads
        self._writes = writes
        self._leader = leader
        self._sender = ResultSender()
        self._results = ResultReceiver()
        self._remote = remote
        self._pools = pools
        self._limits = limits
        self._metrics = metrics
        self._wan_addresses = wan_addresses
        self.is_closed: Callable[[], bool] = lambda: False
        """Callback that is true if agents must present a certificate."""
        self.acl_mode_in_effect: Callable[[AclMode], AclMode] = lambda stored: stored
        """Callback that keeps a new cluster from reporting ACLs as off before its leader has stored the mode."""
        self.is_in_wan_pool: Callable[[str], bool] = lambda _: False
        """Callback that is true if an IP address may introduce a datacenter without proving a gossip key."""
        self._handlers: dict[type[Call[object]], _Handler] = {}
        edges = EdgeCollector()
        leader.leadership.subscribe(edges.abandon)
        self.answer(ApplyCall, self.write)
        self.answer(StatusCall, self._status)
        self.answer(EdgesPollCall, edges.poll)
        self.answer(EdgesGatherCall, partial(self._gather_edges, edges))
        usage = UsageCollector(partial(guard.permissions_of, datacenter))
        self.answer(UsageReportCall, usage.take)
        self.answer(UsageGatherCall, usage.gather)
        self.answer(EventCall, pools.tell)
        self.answer(KeyringCall, lambda call: pools.change_keys(call, self))
        self.answer(PlacesCall, pools.places)

    def answer[CallT: Call[Any]](
        self,
        kind: type[CallT],
        by: Callable[[CallT], Awaitable[object]],
        *,
        has: Callable[[CallT], bool] = lambda _: False,
    ) -> None:
        """Register the function `by` as the handler for RPC calls of the type `kind`.

        `has` is an optional predicate on the call. If it returns True, a follower serves the call itself instead of
        forwarding it to the leader.
        """
        self._handlers[kind] = _Handler(by, has)

    async def ask[QueryResultT](self, call: Call[QueryResultT]) -> QueryResultT:
        """Send an RPC call to the datacenter's servers and return its result."""
        if self._principal is not OWN:
            call = call.said_by(self._principal)
        if isinstance(call, SignLeafCall):
            call = cast(Call[QueryResultT], replace(call, server=self._node))
        handler = self._handlers[type(call)]
        here = cast(Callable[[], Awaitable[QueryResultT]], partial(self._handle_locally, handler.by, call))
        if not isinstance(call, LeaderCall) or call.suits_any_server or handler.has(call):
            return await here()
        return await self._leader.ask(here, call)

    async def _handle_locally(self, by: Callable[[Any], Awaitable[object]], call: Call[Any]) -> object:
        if not isinstance(call, ApplyCall):
            self._guard.require_call(await self._guard.authorizer(call.asker, call), call)
        return await by(call)

    async def write(self, call: ApplyCall) -> CommandResult:
        """Authorize a caller's write and commit it. This server must be the leader."""
        authorizer = await self._guard.authorizer(call.asker, call.command)
        if not depends_on_other_entries(authorizer, call.command):
            return await self._write(authorizer, call)
        self._guard.refusal(authorizer, call.command)  # a denied write must not take a turn
        async with self._writes.exclusive_entries():
            return await self._write(await self._guard.authorizer(call.asker, call.command), call)

    async def _write(self, authorizer: AclAuthorizer, call: ApplyCall) -> CommandResult:
        for _ in range(WRITE_ATTEMPTS_MAX):
            admitted = self._guard.admit(authorizer, call.command)
            if isinstance(admitted, CommandResult):  # a read of the state, which on a new leader may be behind its log
                await self._reads.verify(ReadOptions())
                admitted = self._guard.admit(authorizer, call.command)
            if isinstance(admitted, CommandResult):
                return self._guard.seen_of_result(authorizer, admitted)
            result = await self._writes.apply(admitted)
            is_pinned = admitted is not call.command and isinstance(admitted, ConfigEntrySet | ConfigEntryDelete)
            if not (is_pinned and isinstance(result, Applied) and not result.ok):
                return self._guard.seen_of_result(authorizer, result)
            authorizer = await self._guard.authorizer(call.asker, call.command)
        raise LimitExceeded(f"other writes changed the config entry during {WRITE_ATTEMPTS_MAX} attempts; try again")

    async def _gather_edges(self, edges: EdgeCollector, call: EdgesGatherCall) -> EdgesGathered:
        """Collect traffic data from all agents, and return the parts that the caller's ACL token may read."""
        gathered = await edges.gather(call, self._pools.alive_nodes)
        if failed := self._relevant_failed_nodes(call):
            gathered = replace(gathered, missing=tuple(sorted({*gathered.missing, *failed})))
        authorizer = await self._guard.authorizer(call.asker, call)
        if authorizer is ALLOW_ALL:
            return gathered
        gathered = replace(gathered, listeners=visible_listeners(authorizer, gathered.listeners))
        if call.signals and gathered.signals and gathered.signals.routes:
            routes = visible_routes(authorizer, call.signals.service, gathered.signals.routes)
            gathered = replace(gathered, signals=replace(gathered.signals, routes=routes))
        if call.asker.token is None:  # an agent filters for its callers itself
            return gathered
        return replace(
            gathered,
            answered=visible_nodes(authorizer, gathered.answered),
            missing=visible_nodes(authorizer, gathered.missing),
            reports=visible_reports(authorizer, gathered.reports),
            outdated=gathered.outdated and visible_outdated(authorizer, gathered.outdated),
            proxies=(),  # a token reads them with ProxyStatusCall
            proxy_keys=(),
        )

    def _relevant_failed_nodes(self, call: EdgesGatherCall) -> tuple[str, ...]:
        """Return the failed agents that a verdict must name as missing. Their workers may still carry traffic."""
        failed = self._pools.failed_nodes()
        if call.towards:
            return tuple(node for node in failed if self._may_run(node, lambda one: one.may_call(call.towards)))
        if call.signals and not call.signals.egress:
            return tuple(node for node in failed if self._may_run(node, lambda one: bool(one.kind)))
        return () if call.tap or call.proxies or call.outdated else failed

    def _may_run(self, node: str, is_wanted: Callable[[Service], bool]) -> bool:
        found = self._reads.at_once(GetNodeServices(node), ReadOptions(consistency="stale"))
        return found is None or (found.value is not None and any(map(is_wanted, found.value.services)))

    async def _status(self, _: StatusCall) -> StatusResponse:
        return StatusResponse(self._leader.shown_address(), self._leader.voters(), self._pools.datacenters())

    # -- Backend

    def on_behalf(self, token: str) -> Self:
        """Return a backend whose calls are authorized and filtered with this ACL token."""
        token = token or self._default_token()
        found = self._for_tokens.get(token)
        if found is None:
            found = copy(self)
            found._principal, found._known = Principal(token), None
            if len(self._for_tokens) >= TOKENS_MAX:
                self._for_tokens.clear()
            self._for_tokens[token] = found
        return found

    def for_prepared(self, query_id: str) -> Self:
        """Return a backend whose reads use the prepared query's ACL token, if the query has one."""
        found = copy(self)
        found._principal, found._known = self._guard.of_prepared(Principal(prepared=query_id)), None
        return found

    async def apply(self, command: Command) -> CommandResult:
        """Commit a command through the leader and wait until the leader has applied it."""
        return await self._apply(ApplyCall(command))

    def apply_soon(self, command: Command, tell: Callable[[CommandResult | MeshError], None]) -> bool:
        """Start committing a command without blocking. The callback `tell` later receives the result or the error.

        Returns False if nothing was started; the caller must then await `apply` instead.
        """
        authorizer = self._cached_authorizer(command)
        try:
            if authorizer is None or self._guard.admit(authorizer, command) is not command:
                return False
        except PermissionDenied:
            return False  # the fallback to `apply` raises the error
        return self._writes.apply_soon(command, tell)

    async def _apply(self, call: ApplyCall) -> CommandResult:
        self._writes.check(call.command)
        return await self.ask(call)

    async def read[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions
    ) -> IndexedResult[QueryResultT]:
        """Run a query with the requested consistency, blocking if `options.min_index` > 0."""
        until, principal = self._reads.until(options), self._principal

        def attempt() -> Awaitable[IndexedResult[QueryResultT]]:
            if self._reads.may_answer(options):
                return self._read_locally(query, options, principal, until)
            return self._results.read(query, principal, partial(self._read_at_leader, query, options, principal, until))

        return await self._leader.hold(attempt, forwarded=False, is_blocking=options.min_index > 0)

    def read_at_once[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions
    ) -> IndexedResult[QueryResultT] | None:
        """Return a query's result if the local state can serve it now, or None if the caller must await `read`."""
        authorizer = self._cached_authorizer(query)
        result = None if authorizer is None else self._reads.at_once(query, options)
        if result is None or authorizer is None or authorizer is ALLOW_ALL:
            return result
        return None if self._guard.is_slow(authorizer, query, result) else self._guard.seen(authorizer, query, result)

    def _cached_authorizer(self, request: object) -> AclAuthorizer | None:
        """Return the caller's permissions if they are available without RPC, or else None.

        They are cached for 0.1 s or until ACLs change, because a cache hit is ten times cheaper than a token lookup.
        """
        known, index, now = self._known, self._guard.acl_index, time.monotonic()
        if known is not None and known[0] == index and now < known[1]:
            return known[2]
        authorizer = self._guard.known(self._principal, request)
        self._known = None if authorizer is None or type(request) in OPEN else (index, now + KNOWN_S, authorizer)
        return authorizer

    def tell_change(self, query: ReadQuery[object], index: int, wake: Callable[[], None]) -> Callable[[], None] | None:
        """Register the callback `wake`, to be called when the query's result may have changed since `index`.

        Returns a function that unregisters the callback, or None if the caller must use a blocking `read` instead.
        """
        return self._reads.tell_change(query, index, wake)

    async def _read_locally[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions, principal: Principal, until: float
    ) -> IndexedResult[QueryResultT]:
        authorizer, acl_index = await self._guard.authorizer(principal, query), self._guard.acl_index
        if options.min_index or isinstance(query, ListKv | ListKvKeys):
            self._guard.require_read(authorizer, query)  # deny before blocking, or before reading a large tree
        result = await self._reads.run(query, options, until)
        if isinstance(result.value, AclMode):
            result = replace(result, value=self.acl_mode_in_effect(result.value))
        if options.min_index or acl_index != self._guard.acl_index:  # permissions may have changed during the wait
            authorizer = await self._guard.authorizer(principal, query)
        return await self._guard.seen_in_slices(authorizer, query, result)

    def _read_at_leader(
        self, query: ReadQuery[object], options: ReadOptions, principal: Principal, until: float, part: Part
    ) -> Awaitable[bytes]:
        remaining_s = max(0.0, until - trio.current_time())
        consistency = "default" if options.consistency == "stale" else options.consistency
        request = ReadOptions(min_index=options.min_index, wait_s=remaining_s, consistency=consistency)
        timeout_s = RPC_TIMEOUT_S + remaining_s * (1 + WAIT_JITTER_SHARE)
        call = encode_read(query, request, forwarded=True, speaker=principal, part=part)
        return self._leader.send(call, timeout_s)

    def in_datacenter(self, name: str) -> Datacenter:
        """Return a backend for the named datacenter, which may be the local one."""
        if name == self._datacenter:
            return self
        remote_backend = RemoteDatacenterBackend(
            name, self._call_remote_datacenter, home=self, hold_s=self._leader.hold_s, wan_addresses=self._wan_addresses
        )
        return remote_backend if self._principal.token is None else remote_backend.on_behalf(self._principal.token)

    async def _call_remote_datacenter(self, call: ElsewhereCall, *, timeout_s: float, repeatable: bool) -> bytes:
        """Send a call to another datacenter. As in Consul, a local token stays here, and the caller is anonymous."""
        request = CALLS.decode(call.body)
        if not self._guard.is_local(request.asker):
            return await self._remote.call(call, timeout_s=timeout_s, repeatable=repeatable)
        call = replace(call, body=CALLS.encode(request.said_by(replace(request.asker, token=""))))
        try:
            return await self._remote.call(call, timeout_s=timeout_s, repeatable=repeatable)
        except PermissionDenied as error:
            reason = str(error).removeprefix("Permission denied: ")
            raise PermissionDenied(
                f"{only_in(self._datacenter)}, so {call.datacenter} treats the request as anonymous: {reason}"
            ) from None

    # -- calls from other agents

    async def handle(self, body: bytes, caller: Caller = UNKNOWN) -> bytes:
        """Serve one encoded RPC call from the agent `caller` and return the encoded response.

        Raises ProtocolError for a malformed call, and passes on the handler's errors. Raises NotLeader if the call was
        already forwarded and this server is not the leader, which prevents forwarding loops.
        """
        self._metrics.count("consul.rpc.request")
        call = CALLS.decode(body)
        introduces = isinstance(call, MeetCall) and not call.forwarded and self.is_in_wan_pool(caller.host)
        require_role(call, caller, datacenter=self._datacenter, is_closed=self.is_closed() and not introduces)
        if isinstance(call, ElsewhereCall):
            self._remote.require_recent_agents(call, caller.datacenter)
        if not is_from_server(call, caller, self._datacenter):
            self._guard.require_relayed(call, self._datacenter)
        if caller.role != "server" or caller.datacenter != self._datacenter:  # local servers name the caller
            call = call.said_by(replace(call.asker, agent=caller.node or ANY_NODE))
            if isinstance(call, JoinCall):
                call = replace(call, source=caller.host, place=place_of_peer(caller.host))
            elif isinstance(call, TrustCall):
                call = replace(call, is_anonymous=not caller.datacenter)
        with IS_PROBE.set(bool(call.asker.is_probe)):
            return await self._handle_call(call)

    async def _handle_call(self, call: Call[object]) -> bytes:
        if isinstance(call, ReadCall) and call.part.result_id:
            # The read was counted and authorized with its first part.
            return await self._overload.serve(call, partial(self._read_on, call, call.part))
        self._limits.check_call(call)
        match call:
            case ApplyCall(command) if writer_of(command) == "leader":
                # Only the leader validates these commands: the state machine would accept any root, even an unusable
                # one.
                raise Refused(f"only the leader may write {type(command).__name__}")
            case ApplyCall(command) if writer_of(command) == "server" and call.asker.agent not in ("", ANY_NODE):
                # The certificate names a client or a remote datacenter. Forged checksums would stop servers.
                raise Refused(f"only the servers of datacenter {self._datacenter} may write {type(command).__name__}")
            case ApplyCall():
                return encode_result(call, await self._apply(call))
            case ReadCall():
                self._metrics.count("consul.rpc.query")
                return await self._overload.serve(call, partial(self._read_for, call))
            case ElsewhereCall():
                return await self._pass_on(call)
        return encode_result(call, await self.ask(call))

    async def _read_for(self, call: ReadCall) -> bytes:
        """Run a query that another agent has sent, and return the encoded result or its first part.

        A follower relays the leader's response without decoding it. A blocking query is authorized again whenever ACLs
        change, because the calling agent may be in another datacenter.
        """
        query = cast(ReadQuery[object], call.query)  # the result type varies by query, and is only passed through here
        is_health = isinstance(query.query if isinstance(query, ReadPeer) else query, ListServiceHealth)
        principal = self._guard.of_prepared(call.asker) if is_health else call.asker

        async def read(wait_s: float) -> bytes:
            options = replace(call.options, wait_s=wait_s)
            until = self._reads.until(options)

            async def attempt() -> bytes:
                if self._reads.may_answer(options):
                    result = await self._read_locally(query, options, principal, until)
                    return await self._sender.first(query, result, call.part.known)
                if call.forwarded:
                    raise NotLeader(self._leader.leadership.leader_id)
                return await self._read_at_leader(query, options, principal, until, call.part)

            return await self._leader.hold(attempt, forwarded=call.forwarded, is_blocking=options.min_index > 0)

        if principal.token is None or not call.options.min_index:
            return await read(call.options.wait_s)
        return await self._open_requests.block(principal.token, min(call.options.wait_s, WAIT_S_MAX), read)

    async def _read_on(self, call: ReadCall, part: Part) -> bytes:
        """Return a later part of a result that this server or the leader holds. Raises NotFound if neither does."""
        response = await self._sender.following(part)
        if response is not None:
            return response
        if call.forwarded or self._leader.leadership.is_leader:
            raise missing_part_error()
        return await self._read_at_leader(cast(ReadQuery[object], call.query), call.options, call.asker, 0.0, part)

    async def _pass_on(self, call: ElsewhereCall) -> bytes:
        """Serve a cross-datacenter RPC call if it is for this datacenter, or else relay it to its destination."""
        if call.datacenter != self._datacenter:
            if call.forwarded:
                raise UnknownDatacenter(f"this is datacenter {self._datacenter}, not {call.datacenter[:64]!r}")
            request = CALLS.decode(call.body)
            if request.asker.prepared:  # the remote datacenter does not have this prepared query
                call = replace(call, body=CALLS.encode(request.said_by(self._guard.of_prepared(request.asker))))
            return await self._call_remote_datacenter(call, timeout_s=REMOTE_DATACENTER_S, repeatable=False)
        request = CALLS.decode(call.body)
        if isinstance(request, _LOCAL_ONLY):
            # In particular, a datacenter's CA signs certificates only for its own agents.
            raise Refused(f"{type(request).__name__} is for the agents of datacenter {call.datacenter} only")
        self._guard.require_relayed(request, self._datacenter)
        return await self._handle_call(request.said_by(replace(request.asker, agent=REMOTE_DATACENTER)))
