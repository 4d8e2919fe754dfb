"""The sending side of a subscription stream on a server.

One change is sent to thousands of streams. Each batch is therefore written straight to the socket, and a task is
started only for a subscriber that does not keep up.
"""

import os
from collections import deque

import trio

from agent.common.rpc.frames import frame, send_all
from agent.system.net.tls_stream import TlsStream

QUEUED_BYTES_MAX = 4 * 1024 * 1024  # of one stream, behind the batch that is being written
ALL_QUEUED_BYTES_MAX = 256 * 1024 * 1024


class QueuedBytes:
    """The bytes that wait in all outboxes of a server."""

    def __init__(self) -> None:
        self.total = 0


class Outbox:
    """A bounded queue of frames for one connection. Cancels the connection's nursery if the subscriber is too slow."""

    def __init__(
        self, stream: trio.abc.Stream, plain: trio.SocketStream, nursery: trio.Nursery, shared: QueuedBytes
    ) -> None:
        """Create the outbox for `stream`, which is the TCP stream `plain` or TLS on top of it."""
        self._tls = stream if isinstance(stream, TlsStream) else None
        self._plain = plain
        self._nursery = nursery
        self._shared = shared
        self._queue: deque[bytes] = deque()  # the first item is being written
        self._queued_bytes = 0
        self._is_closed = False
        self.has_overflowed = False

    def send(self, payload: bytes) -> None:
        """Send one frame without waiting."""
        if self._is_closed or self._nursery.cancel_scope.cancel_called:
            return
        data = frame(payload) if self._tls is None else self._tls.encrypt(frame(payload))
        if not self._queue:
            try:
                data = data[os.write(self._plain.socket.fileno(), data) :]
            except BlockingIOError:
                pass
            except OSError:
                self._nursery.cancel_scope.cancel()
                return
        if data:
            self._enqueue(data)

    def _enqueue(self, data: bytes) -> None:
        self._queue.append(data)
        self._queued_bytes += len(data)
        self._shared.total += len(data)
        if self._queued_bytes - len(self._queue[0]) > QUEUED_BYTES_MAX or self._shared.total > ALL_QUEUED_BYTES_MAX:
            self.has_overflowed = True
            self.close()
        elif len(self._queue) == 1:
            self._nursery.start_soon(self._write_queued)

    async def _write_queued(self) -> None:
        while self._queue:
            await send_all(self._plain, self._queue[0])
            if self._queue:
                size = len(self._queue.popleft())
                self._queued_bytes -= size
                self._shared.total -= size

    def close(self) -> None:
        """Discard the queue and end the connection."""
        self._is_closed = True
        self._shared.total -= self._queued_bytes
        self._queued_bytes = 0
        self._queue.clear()
        self._nursery.cancel_scope.cancel()
