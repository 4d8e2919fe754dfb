"""Gossip exchanges over TCP. Each connection carries one request and one reply, with time and memory limits."""

import os
import socket
from collections.abc import Callable

import trio

from agent.system.net.addresses import Address
from agent.system.net.reasons import reason_of
from mesh.errors import Unreachable
from mesh.gossip.stream import StreamDecoder, StreamMessage
from mesh.gossip.wire_error import WireError

# Memory limit for all incomplete stream messages together, so that senders that never finish cannot exhaust memory. It
# fits three push-pull states of the maximum size.
STREAM_BUFFER_BYTES_MAX = 64 * 1024 * 1024
_READ_BYTES = 65_536
# Parsing more than this takes milliseconds, so a worker thread does it.
_INLINE_PARSE_BYTES = 256 * 1024


class TruncatedStream(Unreachable):
    """The peer accepted the connection but closed it before a complete message arrived."""


class GossipStreams:
    """One agent's sender and reader of gossip messages over TCP.

    Partly received messages on all connections may use 64 MiB of memory in total.
    """

    def __init__(self, make_decoder: Callable[[], StreamDecoder]) -> None:
        self._make_decoder = make_decoder
        self._parse_limiter = trio.CapacityLimiter(1)
        self.buffered_bytes = 0

    async def exchange(self, endpoint: Address, request: bytes, timeout_s: float) -> StreamMessage:
        """Open a TCP connection to `endpoint`, send `request`, and return the decoded reply.

        Raises Unreachable if the connection fails or the exchange takes longer than `timeout_s`. Raises WireError if
        the reply is invalid or the receive buffer is full.
        """
        host, port = endpoint
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with trio.fail_after(timeout_s), trio.socket.socket(family, socket.SOCK_STREAM) as raw:
                await raw.connect((host, port))
                stream = trio.SocketStream(raw)
                await stream.send_all(request)
                return await self.read_message(stream)
        except trio.TooSlowError as error:
            raise Unreachable(f"no answer within {timeout_s:g} s") from error
        except trio.BrokenResourceError as error:
            raise TruncatedStream(f"the connection broke: {reason_of(error.__cause__ or error)}") from error
        except OSError as error:
            raise Unreachable(os.strerror(error.errno) if error.errno else str(error)) from error

    async def read_message(self, stream: trio.SocketStream) -> StreamMessage:
        """Read and decode one complete gossip message from `stream`.

        Raises WireError if the message is invalid or the receive buffer is full, and Unreachable if the stream ends
        early.
        """
        decoder = self._make_decoder()
        held = 0
        try:
            while True:
                data = await stream.receive_some(_READ_BYTES)
                if not data:
                    raise TruncatedStream("the peer closed the connection before its message was complete")
                held += len(data)
                self.buffered_bytes += len(data)
                if self.buffered_bytes > STREAM_BUFFER_BYTES_MAX:
                    raise WireError(
                        "stream-memory", "the buffer for incomplete gossip messages is full; try again later"
                    )
                if decoder.received_bytes + len(data) > _INLINE_PARSE_BYTES:
                    message = await trio.to_thread.run_sync(decoder.feed, bytes(data), limiter=self._parse_limiter)
                else:
                    message = decoder.feed(bytes(data))
                if message is not None:
                    return message
        finally:
            self.buffered_bytes -= held
