"""The TLS stream of the server port and the peering port, against a peer that ends TLS properly."""

import ssl

import pytest
import trio

from agent.system.net.tls_stream import TlsStream
from tests.agent.common.rpc.tls_contexts import tls_contexts


@pytest.mark.parametrize("last", [b"", b"goodbye"])
@pytest.mark.parametrize("trailing", [b"", b"not TLS"])
async def test_a_close_notify_that_arrives_with_other_bytes_ends_the_stream(last, trailing):
    server_context, client_context = tls_contexts()
    near, far = map(trio.SocketStream, trio.socket.socketpair())
    async with near, far:
        server = TlsStream(near, server_context, server_side=True)
        client = TlsStream(far, client_context)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.do_handshake)
            nursery.start_soon(client.do_handshake)
        records = client.encrypt(last)
        with pytest.raises(ssl.SSLWantReadError):
            client._tls.unwrap()  # writes the alert, which TlsStream itself never sends
        await far.send_all(records + client._outgoing.read() + trailing)
        assert b"".join([data async for data in server]) == last
