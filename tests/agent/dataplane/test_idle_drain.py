"""An idle inbound connection during a drain, on a mock clock."""

import pytest
import trio

from agent.dataplane.tls.contexts import client_context
from tests.agent.dataplane.own_sidecars import AUTHORITY, until_end


async def test_an_established_inbound_connection_closes_after_the_idle_time(autojump_clock, world_of):
    world = world_of()
    context = client_context(*AUTHORITY.leaf("web"), (AUTHORITY.root.root_cert_pem,))
    client = trio.SSLStream(await world.connect(21000), context)
    await client.send_all(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
    app = await world.app()
    await app.receive_some()
    await app.send_all(b"HTTP/1.1 204 No Content\r\n\r\n")
    assert (await client.receive_some()).startswith(b"HTTP/1.1 204")
    began = trio.current_time()

    world.tables.drain(idle_s=5.0, inbound_only=True)

    assert await until_end(client) == (b"", pytest.approx(began + 5.0, abs=0.1))
