"""The RPC server: handles calls and receives Raft messages on the server port."""

import logging
import math
import os
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

import trio

from agent.common.rpc.caller import OUTSIDER, UNKNOWN, Caller
from agent.common.rpc.calls import CALLS
from agent.common.rpc.connection import (
    IN_FLIGHT_MAX,
    PING_INTERVAL_S_MAX,
    QUIET_PING_INTERVAL_S,
    enable_keepalive,
    is_closed_by_peer,
    leaves_of,
    tune_socket,
)
from agent.common.rpc.failures import error_to_failure
from agent.common.rpc.frames import (
    CALL_BYTES_MAX,
    CLIENT_MESSAGES,
    HELLO,
    HELLO_BYTES_MAX,
    PREFACE_BYTES,
    RAFT_BYTES_MAX,
    Call,
    Cancel,
    FrameStream,
    Ping,
    Pong,
    Purpose,
    Reply,
    UnfinishedBytes,
    close_quietly,
    encode_rejection,
    message_frame,
    parse_preface,
    preface,
    receive_exactly,
)
from agent.common.rpc.intake import (
    HELLO_READ_BYTES,
    OPENING_AND_CLOSING,
    ConnectionLimits,
    HandshakePace,
    Overloaded,
    PatientQueue,
    Room,
    Starting,
)
from agent.common.rpc.port_tls import TLS_RECORD, PortTls
from agent.common.rpc.roles import is_self_authenticating
from agent.system.logs.repeats import RepeatedLog
from agent.system.net.batch_listener import BatchListener
from agent.system.net.spare_descriptors import KEPT_BY_RPC, refill_spares
from agent.system.net.tls_stream import PeerCertificate, TlsStream
from agent.system.tasks.gate import BATCH_MAX, REQUESTS, WAKE_UPS
from mesh.errors import InvalidIdentity, LimitExceeded, MeshError, OutcomeUnknown, ProtocolError, Refused, Unreachable

_LOG = logging.getLogger("mesh.rpc")
Handler = Callable[[bytes, Caller], Awaitable[bytes]]
RaftReceiver = Callable[[str, bytes], None]
SubscriptionHandler = Callable[[FrameStream, trio.abc.Stream, trio.SocketStream, Caller], Awaitable[None]]
HANDSHAKE_DEADLINE_S = 5.0  # Consul's default
CONNECTIONS_PER_IP_MAX = 100  # Consul's default
PINGS_PER_S = 50  # the rate of keepalive pings that the server asks all its clients together to stay below
# From here on, pings are so rare that a late heartbeat shows a frozen server as early, and agents may leave most out.
QUIET_CONNECTIONS_MIN = 15 * PINGS_PER_S
DRAIN_POLL_S = 0.02
RETURN_S = 0.5  # grace period when mTLS becomes required: writes finish, blocking queries are retried
SERVER_IDLE_MAX_S = 60.0  # clients ping at least every 25 s, unless a Pong has allowed more
RESPONSES_BUFFERED_BYTES_MAX = 1024 * 1024
UNFINISHED_BYTES_MAX = 64 * 1024 * 1024  # budget for the incomplete frames of all calls; Raft has one of the same size


class _Opened(NamedTuple):
    """An accepted connection and the identity of its peer.

    `calls` is the object that serves the connection's RPC calls, or None if it carries something else.
    """

    peer: str
    caller: Caller
    certificate: PeerCertificate | None
    calls: _ServerConnection | None
    purpose: Purpose


class RpcServer:
    """The server for RPC calls and Raft messages on the server port.

    A connection that violates the protocol is closed, counted and logged, without affecting other connections.
    """

    def __init__(
        self,
        handler: Handler,
        *,
        receive_raft: RaftReceiver,
        connections_per_ip_max: int = CONNECTIONS_PER_IP_MAX,
        handshake_s: float = HANDSHAKE_DEADLINE_S,
        unix_time_s: Callable[[], float],
        tls: PortTls,
        name_of: Callable[[str], str],
        node_id: str = "",
        connections_max: int | None = None,
        is_server_host: Callable[[str], bool],
        serve_subscriptions: SubscriptionHandler,
        host_time_s: Callable[[], float],
        is_exposed: bool = False,
        patient: PatientQueue,
    ) -> None:
        """Create the server.

        - `handler(body, caller)` returns a call's response or raises a MeshError.
        - `receive_raft(sender_id, message)` is called with each Raft message and must not block.
        - `connections_per_ip_max` limits the connections from one IP address (0 means no limit). It may be changed
          later.
        - `unix_time_s` and `host_time_s` return the times that the server reports in a `Pong`.
        - Both TLS and plaintext are accepted. `tls` authenticates the peers that use TLS.
        - `name_of` maps a server ID to its node name, or to "" if that is unknown.
        - `node_id` is this server's ID. If it is set, Raft connections addressed to another server are rejected.
        - `connections_max` limits all connections together. By default it follows from the host's resources.
        - `is_server_host` returns True for the IP address of a server, which may connect beyond the limits.
        - `serve_subscriptions(frames, stream, tcp_stream, caller)` serves a subscription stream to its end.
        - If `is_exposed`, only servers' hosts can do without a certificate while mTLS is optional. They need that to
          found the cluster, which then creates the CA.
        - `patient` admits the agents of a large cluster when they reconnect.
        """
        self.patient = patient
        self._is_outsider: Callable[[str], bool] = lambda host: is_exposed and not is_server_host(host)
        self._serve_subscriptions = serve_subscriptions
        self._unix_time_s = unix_time_s
        self._host_time_s = host_time_s
        self._handshake_s = handshake_s
        self._handler = handler
        self._receive_raft = receive_raft
        self._tls = tls
        self._name_of = name_of
        self._node_id = node_id
        self._open: dict[trio.CancelScope, _Opened] = {}
        self._requires_mtls = tls.is_closed
        tls.subscribe(self._recheck_connections)
        self._limits = ConnectionLimits(connections_per_ip_max, connections_max, is_server_host)
        self._callers: set[_ServerConnection] = set()
        self._is_draining = False
        self._unfinished = UnfinishedBytes(UNFINISHED_BYTES_MAX)
        self._unfinished_raft = UnfinishedBytes(UNFINISHED_BYTES_MAX)
        self._repeats = RepeatedLog(_LOG)
        self.counters: Counter[str] = Counter()

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return self._limits.total

    @property
    def connections_per_ip_max(self) -> int:
        """The limit on connections from one IP address, or 0 for none."""
        return self._limits.per_ip_max

    @connections_per_ip_max.setter
    def connections_per_ip_max(self, count: int) -> None:
        self._limits.per_ip_max = count

    async def serve(
        self,
        listeners: Sequence[trio.SocketListener],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve connections until cancelled."""
        # Accept in batches, so that a server's connection does not wait in the kernel behind thousands of others.
        batched = [BatchListener(socket.socket(fileno=os.dup(one.socket.fileno()))) for one in listeners]
        try:
            task_status.started()
            async with trio.open_nursery() as nursery:
                for one in batched:
                    nursery.start_soon(self._accept, one, nursery)
        finally:
            for listener in listeners:
                listener.socket.close()

    async def _accept(self, listener: BatchListener, nursery: trio.Nursery) -> None:
        async with listener:
            while True:
                stream, is_spare = await listener.accept_patiently(KEPT_BY_RPC)
                peer = _peer_host(stream)
                # A spare counts as one of the last descriptors, which are reserved for other servers.
                room, limit = self._limits.room_for(peer, sys.maxsize if is_spare else stream.socket.fileno())
                if room is Room.NONE:
                    self._log_rejected(peer, limit)
                    stream.socket.close()
                    refill_spares()
                else:
                    self._limits.count(peer, 1, is_reserved=bool(limit))
                    self.counters["connections_accepted"] += 1
                    nursery.start_soon(self._serve_connection, stream, peer, room, limit)

    async def _serve_connection(self, stream: trio.SocketStream, peer: str, room: Room, limit: str) -> None:
        # An exception here would end every other connection too, because they share one nursery.
        try:
            await self._serve_stream(stream, peer, room, limit)
        except Starting:
            self.counters["connections_refused"] += 1
            text = "refused a connection from %s: this server has not caught up with a leader; the agent will try again"
            self._repeats.warning("starting", text, peer)
        except Overloaded:
            self._log_rejected(peer, "they are waiting for their TLS handshakes; the agent will try again")
        except Exception as error:
            reasons = leaves_of(error)
            if any(isinstance(reason, ProtocolError | ssl.SSLError) for reason in reasons):
                self.counters["connections_malformed"] += 1
                # Members reject a server that is not admitted yet.
                is_rejected = isinstance(reasons[0], ssl.SSLError) and not self._tls.shown.is_certified
                level = logging.DEBUG if is_rejected else logging.WARNING
                self._repeats.log("malformed", level, "closed the connection from %s: %s", peer, reasons[0])
            elif all(isinstance(reason, Unreachable | OSError | trio.BrokenResourceError) for reason in reasons):
                _LOG.debug("the connection from %s ended: %s", peer, reasons[0])
            else:
                self.counters["connections_crashed"] += 1
                _LOG.exception("closed the connection from %s after an internal error", peer)
        finally:
            self._limits.count(peer, -1, is_reserved=bool(limit))
            await close_quietly(stream)
            refill_spares()
            await trio.lowlevel.checkpoint_if_cancelled()  # replaces an error that was grouped with the cancellation

    def _log_rejected(self, peer: str, limit: str) -> None:
        self.counters["connections_refused"] += 1
        self._repeats.warning("refused", "refused a connection from %s: too many connections (%s)", peer, limit)

    async def _serve_stream(self, plain: trio.SocketStream, peer: str, room: Room, limit: str) -> None:
        tune_socket(plain)
        with trio.move_on_after(self._handshake_s) as handshake:
            stream, certificate = await self._secure(plain, handshake, peer, is_reserved=bool(limit))
            purpose = parse_preface(await receive_exactly(stream, PREFACE_BYTES))
            if room is Room.RAFT and purpose is not Purpose.RAFT:
                self._log_rejected(peer, limit)
                return
            caller, reason = self._authenticate(certificate, purpose, peer)
            if reason:
                self.counters["connections_refused"] += 1
                self._repeats.warning("distrusted", "refused a connection from %s: %s", peer, reason)
                await stream.send_all(encode_rejection(reason))
                return
            await stream.send_all(preface(purpose))
        if handshake.cancelled_caught:
            await OPENING_AND_CLOSING.enter()  # connections that arrived together also time out together
            raise ProtocolError(f"the handshake did not finish within {self._handshake_s:g} s")
        if self._authenticate(certificate, purpose, peer) != (caller, ""):
            return  # trust changed while the preface was sent
        node = caller.node if caller.pin and not limit else ""
        with self._limits.count_by_node(peer, node) as has_room, trio.CancelScope() as scope:
            if not has_room:
                self._log_rejected(peer, f"from {caller.node}; see limits.rpc_max_conns_per_client")
                return
            opened = self._open[scope] = _Opened(peer, caller, certificate, None, purpose)
            try:
                if purpose is Purpose.RAFT:
                    enable_keepalive(plain)
                    await self._serve_raft(stream, caller)
                elif purpose is Purpose.SUBSCRIPTIONS:
                    await self._serve_subscriber(stream, plain, caller)
                else:
                    await self._serve_calls(stream, scope, opened)
            finally:
                del self._open[scope]

    async def _secure(
        self, plain: trio.SocketStream, timeout: trio.CancelScope, peer: str, *, is_reserved: bool
    ) -> tuple[trio.abc.Stream, PeerCertificate | None]:
        """Perform the TLS handshake if the peer uses TLS. Return the stream and the peer's certificate, if any."""
        await trio.lowlevel.wait_readable(plain.socket)
        await OPENING_AND_CLOSING.enter()
        if await plain.socket.recv(1, socket.MSG_PEEK) != TLS_RECORD:
            return plain, None
        context = self._tls.context
        hello = await plain.receive_some(HELLO_READ_BYTES)
        pace = HandshakePace(hello)
        if pace.is_patient and not is_reserved:  # waiting would occupy the room that is kept for Raft
            timeout.deadline = math.inf  # the queue has its own
            # Counted apart, or the queue would keep out the calls of all agents behind one NAT or load balancer.
            with self._limits.count_by_node(peer, "(queued)") as has_room:
                if not has_room:
                    raise Overloaded
                await self.patient.wait()
            timeout.deadline = trio.current_time() + self._handshake_s
        await pace.wait()
        if is_closed_by_peer(plain):
            raise Unreachable("the peer gave up before its TLS handshake")
        secure = TlsStream(plain, context, server_side=True, received=hello)
        await secure.do_handshake(pace.wait)
        return secure, secure.client_certificate()

    def _authenticate(self, certificate: PeerCertificate | None, purpose: Purpose, peer: str) -> tuple[Caller, str]:
        """Authenticate a peer. Return its identity and the reason to reject it, which is "" if it is allowed."""
        try:
            caller = OUTSIDER if certificate is None and self._is_outsider(peer) else self._tls.caller(certificate)
        except InvalidIdentity as error:
            return UNKNOWN, str(error)
        release_problem = "" if purpose is Purpose.CALLS else self._tls.release_problem(caller, peer)
        return caller, release_problem or self._tls.refusal(caller, purpose)

    def _handle_call(self, peer: str, body: bytes, caller: Caller) -> Awaitable[bytes]:
        """Serve a call. An agent that is too old may make only those by which it is admitted after its upgrade."""
        reason = self._tls.release_problem(caller, peer)
        if reason and not is_self_authenticating(CALLS.decode(body)):
            self._repeats.warning("too old", "rejected a call from %s: %s", peer, reason)
            raise Refused(reason)
        return self._handler(body, caller if caller.datacenter else caller._replace(host=peer))

    def _recheck_connections(self) -> None:
        """Close connections that the changed trust settings no longer allow.

        When mTLS becomes required, connections without a certificate get 0.5 seconds to finish their calls. Later ones
        stay, because they can only request a certificate. The calls under a withdrawn CA get the same time,
        because one of them may have withdrawn it.
        """
        required_before, self._requires_mtls = self._requires_mtls, self._tls.is_closed
        for scope, (peer, caller, certificate, calls, purpose) in list(self._open.items()):
            current, reason = self._authenticate(certificate, purpose, peer)
            is_withdrawn = calls and certificate and not self._tls.has_root_of(certificate)
            if is_withdrawn or (certificate is None and self._requires_mtls and not required_before):
                if calls is not None:
                    calls.is_draining = True
                scope.deadline = min(scope.deadline, trio.current_time() + RETURN_S)
            elif reason:
                self._repeats.warning("distrusted", "closed the connection from %s: %s", caller.node or peer, reason)
                scope.cancel()
            elif current.role != caller.role:  # gossip has reported a server at that address, or no longer does
                scope.cancel()

    async def _serve_calls(self, stream: trio.abc.Stream, scope: trio.CancelScope, opened: _Opened) -> None:
        frames = FrameStream(
            stream,
            frame_bytes_max=CALL_BYTES_MAX,
            buffered_bytes_max=RESPONSES_BUFFERED_BYTES_MAX,
            unfinished=self._unfinished,
            gate=REQUESTS,
        )
        handler = partial(self._handle_call, opened.peer)
        connection = _ServerConnection(frames, handler, self.counters, opened.peer, opened.caller, self._pong)
        connection.is_draining = self._is_draining
        self._open[scope] = opened._replace(calls=connection)
        self._callers.add(connection)
        try:
            await connection.run()
        finally:
            self._callers.discard(connection)
            frames.release()

    async def _serve_subscriber(self, stream: trio.abc.Stream, plain: trio.SocketStream, caller: Caller) -> None:
        frames = FrameStream(
            stream, frame_bytes_max=CALL_BYTES_MAX, buffered_bytes_max=0, unfinished=self._unfinished, gate=REQUESTS
        )
        try:
            await self._serve_subscriptions(frames, stream, plain, caller)
        finally:
            frames.release()

    def _pong(self, caller: Caller) -> Pong:
        interval_s = min(self._limits.total / PINGS_PER_S, PING_INTERVAL_S_MAX)
        may_be_quiet = caller.role == "client" and self._limits.total >= QUIET_CONNECTIONS_MIN
        return Pong(
            self._unix_time_s(), interval_s, self._host_time_s(), QUIET_PING_INTERVAL_S if may_be_quiet else 0.0
        )

    async def drain(
        self, timeout_s: float, *, once_s: float = 0.0, is_once: Callable[[bytes], bool] = lambda _body: False
    ) -> None:
        """Prepare for shutdown: reject new calls so that callers fail over, and wait for open calls to finish.

        Open calls get `timeout_s` seconds to finish. `is_once` is a function that returns True for an encoded call that
        is unsafe to retry, and such calls get `once_s` seconds if that is longer. Calls that do not finish in time,
        mostly blocking queries, fail with OutcomeUnknown. Raft connections are not affected.
        """
        self._is_draining = True
        for connection in self._callers:
            connection.is_draining = True
        await self._let_end(timeout_s, lambda _body: True)
        for connection in self._callers:
            connection.abandon(lambda body: not is_once(body))
        await self._let_end(once_s - timeout_s, is_once)
        for connection in self._callers:
            connection.abandon(is_once)
        await trio.sleep(DRAIN_POLL_S)  # let the last responses reach the kernel

    async def _let_end(self, timeout_s: float, which: Callable[[bytes], bool]) -> None:
        with trio.move_on_after(max(0.0, timeout_s)):
            while any(connection.has_open(which) for connection in self._callers):  # noqa: ASYNC110 — bounded, at the end
                await trio.sleep(DRAIN_POLL_S)

    async def _serve_raft(self, stream: trio.abc.Stream, caller: Caller) -> None:
        frames = FrameStream(
            stream, frame_bytes_max=RAFT_BYTES_MAX, buffered_bytes_max=0, unfinished=self._unfinished_raft
        )
        try:
            await self._take_raft_messages(frames, caller)
        finally:
            frames.release()

    async def _take_raft_messages(self, frames: FrameStream, caller: Caller) -> None:
        first = await frames.read(idle_s=self._handshake_s)
        if first is None:
            return
        hello = HELLO.decode(first, bytes_max=HELLO_BYTES_MAX)
        if self._node_id and hello.receiver_id != self._node_id:
            # The messages assume the other server's log, and one sent by this server could make it step down.
            raise ProtocolError(
                f"received raft messages for server {hello.receiver_id[:64]!r}, which no longer has this address"
            )
        sender_id = hello.node_id
        name = self._name_of(sender_id)
        if caller.node and name not in ("", caller.node):
            raise ProtocolError(f"the Raft sender claims to be server {name} but has the certificate of {caller.node}")
        # Followers do not send to each other, so a Raft connection may be idle indefinitely. TCP keepalive detects a
        # peer that has disappeared.
        while (data := await frames.read(idle_s=math.inf)) is not None:
            self.counters["raft_messages_received"] += 1
            self._receive_raft(sender_id, data)


class _ServerConnection:
    """One client's connection. Each call runs in a task that is cancelled if the client cancels or disconnects."""

    def __init__(
        self,
        frames: FrameStream,
        handler: Handler,
        counters: Counter[str],
        peer: str,
        caller: Caller,
        pong: Callable[[Caller], Pong],
    ) -> None:
        self._frames = frames
        self._handler = handler
        self._counters = counters
        self._peer = peer
        self._caller = caller
        self._pong = pong
        self._open_calls: dict[int, tuple[trio.CancelScope, bytes]] = {}
        self.is_draining = False

    def has_open(self, which: Callable[[bytes], bool]) -> bool:
        """Return whether the function `which` returns True for the encoded request of any call that is in flight."""
        return any(which(body) for _, body in self._open_calls.values())

    def abandon(self, which: Callable[[bytes], bool]) -> None:
        """Cancel each in-flight call for whose encoded request the function `which` returns True.

        If the server is shutting down, the callers get OutcomeUnknown.
        """
        for scope, body in self._open_calls.values():
            if which(body):
                scope.cancel()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._frames.run_writer)
            try:
                await self._read_calls(nursery)
            except Unreachable:
                await self._cancel_calls()
                raise
            await self._cancel_calls()
            nursery.cancel_scope.cancel()

    async def _read_calls(self, nursery: trio.Nursery) -> None:
        quiet_s = 0.0
        while (data := await self._frames.read(idle_s=SERVER_IDLE_MAX_S + quiet_s)) is not None:
            match CLIENT_MESSAGES.decode(data):
                case Call(request_id) as call:
                    await self._start(call, request_id, nursery)
                case Cancel(request_id):
                    if request_id in self._open_calls:
                        self._counters["calls_cancelled"] += 1
                        self._open_calls[request_id][0].cancel()
                case Ping():
                    pong = self._pong(self._caller)
                    quiet_s = pong.quiet_interval_s
                    await self._frames.write(message_frame(pong))

    async def _cancel_calls(self) -> None:
        """Cancel the open calls in batches, because a follower that disconnects may leave thousands behind."""
        for scope, _ in list(self._open_calls.values())[BATCH_MAX:]:
            await WAKE_UPS.enter()
            scope.cancel()

    async def _start(self, call: Call, request_id: int, nursery: trio.Nursery) -> None:
        self._counters["calls"] += 1
        if request_id in self._open_calls:
            raise ProtocolError(f"the client reused RPC request ID {request_id} while that request was still in flight")
        if len(self._open_calls) >= IN_FLIGHT_MAX:
            self._counters["calls_refused"] += 1
            full = LimitExceeded(f"{IN_FLIGHT_MAX} calls are already in flight on this connection; try again later")
            await self._frames.write(message_frame(error_to_failure(request_id, full)))
            return
        if self.is_draining:
            # Unreachable tells the caller that nothing was done, so even a write can be retried on another server.
            rejection = Unreachable("this server is stopping; ask another one")
            await self._frames.write(message_frame(error_to_failure(request_id, rejection)))
            return
        scope = trio.CancelScope()
        self._open_calls[request_id] = scope, call.body
        nursery.start_soon(self._handle_call, call, scope)

    async def _handle_call(self, call: Call, scope: trio.CancelScope) -> None:
        response: bytes | None = None
        try:
            with scope:
                await REQUESTS.enter()
                try:
                    body = await self._handler(call.body, self._caller)
                    response = message_frame(Reply(call.request_id, body))
                except MeshError as error:
                    self._counters["calls_failed"] += 1
                    response = message_frame(error_to_failure(call.request_id, error))
                except Exception:
                    self._counters["calls_crashed"] += 1
                    _LOG.exception("a call from %s failed", self._peer)
                    text = "internal error; the server's log has the details"
                    response = message_frame(error_to_failure(call.request_id, MeshError(text)))
        finally:
            del self._open_calls[call.request_id]
        if scope.cancelled_caught and self.is_draining:
            unknown = OutcomeUnknown("the server stopped before it could answer")
            response = message_frame(error_to_failure(call.request_id, unknown))
        if response is not None:
            await self._frames.write(response)


def _peer_host(stream: trio.SocketStream) -> str:
    try:
        return str(stream.socket.getpeername()[0])
    except OSError:
        return "a disconnected peer"
