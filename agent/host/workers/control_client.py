"""The agent's client for the control socket of a proxy worker process. Replies arrive in request order."""

import contextlib
import os
import signal
import socket
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from agent.dataplane.control import (
    REPLIES,
    Adopt,
    Ask,
    CallsAdmitted,
    CloseConnections,
    Configure,
    Demand,
    Drain,
    FrameReader,
    HandoverReply,
    ListConnections,
    Nack,
    Ping,
    Reconfigure,
    Reply,
    Request,
    SilentPeers,
    frame,
)
from agent.dataplane.descriptors import DescriptorStream
from agent.system.net.unix_peers import peer_of
from agent.system.progress import move_on_unless_starved
from agent.system.syscalls import pidfd_open, pidfd_send_signal
from mesh.errors import LimitExceeded, ProtocolError, Unreachable
from mesh.proxy.workers.scaling import Load

CONNECT_TIMEOUT_S = 2.0
CALLS_MAX = 64  # calls awaiting a reply; the agent normally has only a few

# Only a few tasks send these, one call at a time.
_UNLIMITED = (Ping, Adopt, Configure, Reconfigure, Drain, ListConnections, CloseConnections)


class _Call:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.reply: Reply | None = None
        self.abandoned = False
        self.sockets: tuple[socket.socket, ...] = ()


class ControlClient:
    """The agent's control connection to one proxy worker process. Calls get replies only while `run` is running."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._frames = DescriptorStream(stream)
        self._process = _peer_process(stream)
        if self._process[1] >= 0:
            weakref.finalize(self, os.close, self._process[1])
        self._sending = trio.Lock()
        self._calls: deque[_Call] = deque()
        self._demanded = trio.Event()
        self.on_ask: Callable[[Ask], None] | None = None
        self.on_load: Callable[[Load], None] = lambda _: None
        self.on_admitted: Callable[[], None] = lambda: None
        self.on_silent_peers: Callable[[SilentPeers], None] = lambda _: None
        self.over = trio.Event()  # set when the connection closes; further calls raise Unreachable

    @property
    def pid(self) -> int:
        """The worker's process ID, or 0 on systems other than Linux."""
        return self._process[0]

    def kill(self) -> None:
        """Send SIGKILL to the worker and close the connection. Uses a pidfd if possible, to be safe from PID reuse."""
        pid, handle = self._process
        with contextlib.suppress(OSError):
            if handle >= 0:
                pidfd_send_signal(handle, signal.SIGKILL)
            elif pid > 0:
                os.kill(pid, signal.SIGKILL)
        self.close()

    async def wait_exit(self) -> None:
        """Wait until the worker has exited, and so has closed its sockets. Return immediately without a pidfd."""
        if (handle := self._process[1]) >= 0:
            await trio.lowlevel.wait_readable(handle)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Read the worker's replies and pass each to the waiting call, until the connection closes.

        If the worker sends an invalid or unrequested reply, this method closes the connection and returns normally.
        """
        reader = FrameReader(self._frames)
        task_status.started()
        try:
            while (data := await reader.read()) is not None:
                reply = REPLIES.decode(data)
                if isinstance(reply, Demand):
                    self._demanded.set()
                    continue
                if isinstance(reply, Load):
                    self.on_load(reply)
                    continue
                if isinstance(reply, CallsAdmitted):
                    self.on_admitted()
                    continue
                if isinstance(reply, SilentPeers):
                    self.on_silent_peers(reply)
                    continue
                if isinstance(reply, Ask):
                    if self.on_ask is not None:
                        self.on_ask(reply)
                    continue
                if not self._calls:
                    break  # an unsolicited reply: the peer is not a valid worker
                call = self._calls.popleft()
                if isinstance(reply, HandoverReply):
                    call.sockets = self._frames.take(len(reply.keys))
                if call.abandoned:
                    _close_all(call.sockets)
                call.reply = reply
                call.done.set()
        except ProtocolError, Unreachable:
            pass
        finally:
            self.close()

    async def wait_demand(self) -> None:
        """Wait until the worker has sent `Demand` since the last such wait, or the connection has closed."""
        await self._demanded.wait()
        if not self.over.is_set():
            self._demanded = trio.Event()

    def close(self) -> None:
        """Close the connection and fail all pending calls."""
        if not self.over.is_set():
            self.over.set()
            self._demanded.set()
            self._stream.socket.close()
            self._frames.discard()
        while self._calls:
            self._calls.popleft().done.set()

    async def call(self, request: Request, *, timeout_s: float, sockets: Sequence[socket.socket] = ()) -> Reply:
        """Send a request to the worker process, passing it copies of `sockets`, and return its reply.

        Raises Unreachable if the connection closes, the call times out, or the worker reports a failed query. The
        worker may still act on a call that timed out. Time that it spends waiting for a CPU does not count towards the
        timeout. A query raises LimitExceeded if 64 calls are already pending.
        """
        return (await self._call(request, timeout_s, sockets))[0]

    async def call_for_sockets(self, request: Request, *, timeout_s: float) -> tuple[Reply, tuple[socket.socket, ...]]:
        """Send a request to the worker, and return its reply and the sockets that it passed with the reply.

        The caller must close the sockets. Raises the same errors as `call`.
        """
        return await self._call(request, timeout_s, ())

    async def _call(
        self, request: Request, timeout_s: float, sockets: Sequence[socket.socket]
    ) -> tuple[Reply, tuple[socket.socket, ...]]:
        if len(self._calls) >= CALLS_MAX and not isinstance(request, _UNLIMITED):
            raise LimitExceeded(f"more than {CALLS_MAX} calls wait for the worker's reply")
        data = frame(request)
        call = _Call()
        sending = trio.CancelScope(shield=True)
        try:
            with move_on_unless_starved(timeout_s, self.pid, sending):
                async with self._sending:
                    if self.over.is_set():
                        raise Unreachable("the control connection to the worker has ended")
                    # Cancelling a send closes the connection, which one caller must not do to the others.
                    with sending:
                        await self._send(data, call, sockets)
                await call.done.wait()  # if cancelled here, the reply is dropped when it arrives
            if isinstance(call.reply, Nack) and call.reply.has_failed:
                raise Unreachable(f"the worker cannot reply to {type(request).__name__}: {call.reply.error}")
            if call.reply is not None:
                return call.reply, call.sockets
            if call.done.is_set():
                name = type(request).__name__
                raise Unreachable(f"the worker's control connection closed before it replied to {name}")
        except trio.Cancelled:
            call.abandoned = True
            _close_all(call.sockets)
            raise
        call.abandoned = True
        raise Unreachable(f"the worker did not reply to {type(request).__name__} within {timeout_s:g} s")

    async def _send(self, data: bytes, call: _Call, sockets: Sequence[socket.socket]) -> None:
        self._calls.append(call)
        sent = False
        try:
            await self._frames.send(data, sockets)
            sent = True
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise Unreachable(f"the control connection to the worker broke: {error}") from error
        finally:
            if not sent:
                self.close()  # also on a timeout: part of the request may have been sent


def _close_all(sockets: Sequence[socket.socket]) -> None:
    for sock in sockets:
        sock.close()


def _peer_process(stream: trio.SocketStream) -> tuple[int, int]:
    """Return the process ID and a pidfd of the process at the other end of a Unix socket.

    The process ID is 0 if the system does not report it. The pidfd is -1 if it cannot be opened.
    """
    if not hasattr(socket, "SO_PEERCRED"):
        return 0, -1
    pid = peer_of(stream.socket).pid
    try:
        return pid, pidfd_open(pid)
    except OSError:
        return pid, -1  # the process exited, or the kernel lacks pidfd


async def connect(path: Path) -> ControlClient:
    """Connect to the worker's control socket. Raises Unreachable on failure."""
    sock = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
    try:
        with move_on_unless_starved(CONNECT_TIMEOUT_S, os.getpid()) as connecting:
            await sock.connect(str(path))
        if connecting.cancelled_caught:
            raise trio.TooSlowError
    except (OSError, trio.TooSlowError) as error:
        sock.close()
        raise Unreachable(f"cannot connect to a worker at {path}: {error}") from error
    except BaseException:
        sock.close()
        raise
    return ControlClient(trio.SocketStream(sock))
