"""A single HTTP/1.1 request and response on a dedicated connection."""

import trio

from agent.system.commands import Tail
from mesh.errors import ProtocolError
from mesh.http.events import EndOfMessage, Rejected
from mesh.http.h1 import ClientConnection
from mesh.http.head import RequestHead, ResponseHead

READ_BYTES = 65536


async def exchange(stream: trio.abc.Stream, head: RequestHead, body: bytes, output: Tail) -> ResponseHead:
    """Send one HTTP/1.1 request, read the whole response, and return the response's status line and headers.

    The response body is written to `output` without decompression, which prevents compression bombs. The caller sets
    the timeout. Raises ProtocolError if the request is invalid or the response is invalid or incomplete, and
    trio.BrokenResourceError if the connection breaks.
    """
    codec = ClientConnection()
    try:
        await stream.send_all(codec.send_request(head) + codec.send_body(body) + codec.end())
        response: ResponseHead | None = None
        while True:
            try:
                data = await stream.receive_some(READ_BYTES)
            except trio.BrokenResourceError:
                if response is None:
                    raise
                data = b""  # Docker ends a close-delimited body with a reset; the codec detects truncation
            for event in codec.receive_data(bytes(data)) if data else codec.receive_eof():
                match event:
                    case ResponseHead() if event.status >= 200:
                        response = event
                    case bytes():
                        output.add(event)
                    case EndOfMessage() if response is not None:
                        return response
                    case Rejected():
                        raise ProtocolError(f"malformed HTTP response: {event.reason}")
            if not data:
                raise ProtocolError("the connection was closed before the response was complete")
    finally:
        codec.release()
