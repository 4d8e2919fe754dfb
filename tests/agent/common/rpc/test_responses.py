"""Calls that are answered: many on one connection, errors as their class, large answers, and over TLS."""

import random

import pytest
import trio

from agent.common.rpc import RpcPool
from agent.system.net.addresses import Address
from mesh.errors import MeshError, NoLeader, NotLeader, Refused
from tests.agent.common.rpc.rpc_pair import Service, listen, running
from tests.support.agents.clusters import until
from tests.support.agents.rpc import port_tls, raft_transport, rpc_server
from tests.support.host.deadlines import DEADLINE_S


async def test_a_response_carries_the_servers_time():
    received: list[tuple[Address, float]] = []
    service = Service()
    server = rpc_server(service.handle, receive_raft=service.receive_raft, unix_time_s=lambda: 1234.5)
    listeners, address = await listen()
    pool = RpcPool(random.Random(1), on_time=lambda *said: received.append(said))
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve, listeners)
        await nursery.start(pool.run)
        await pool.call(address, b"echo x", timeout_s=DEADLINE_S)
        assert received == [(address, 1234.5)]
        nursery.cancel_scope.cancel()


async def test_calls_share_a_connection_and_responses_come_in_any_order():
    async with running() as (service, server, pool, address):
        responses = {}

        async def call(body: bytes) -> None:
            responses[body] = await pool.call(address, body, timeout_s=DEADLINE_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, b"wait")
            await until(lambda: service.waiting == 1)
            for number in range(50):
                await call(b"echo %d" % number)
            service.release.set()
        assert responses == {b"wait": b"released", **{b"echo %d" % n: b"%d" % n for n in range(50)}}
        assert server.counters["connections_accepted"] == 1


async def test_a_large_response_arrives_whole():
    async with running() as (_, _, pool, address):
        assert len(await pool.call(address, b"big 20000000", timeout_s=DEADLINE_S)) == 20_000_000


async def test_errors_cross_the_wire_as_their_class():
    async with running() as (_, server, pool, address):
        with pytest.raises(NotLeader) as caught:
            await pool.call(address, b"not-leader", timeout_s=5)
        assert caught.value.leader_id == "s2"
        with pytest.raises(NoLeader, match="No cluster leader"):
            await pool.call(address, b"no-leader", timeout_s=5)
        with pytest.raises(Refused, match="policy says no"):
            await pool.call(address, b"refused", timeout_s=5)
        with pytest.raises(Exception, match="internal error"):
            await pool.call(address, b"bug", timeout_s=5)
        assert await pool.call(address, b"echo still here", timeout_s=DEADLINE_S) == b"still here"
        assert server.connection_count == 1


async def test_an_unknown_call_names_the_server_to_upgrade():
    async with running() as (_service, _server, pool, address):
        with pytest.raises(
            MeshError, match=rf"server at 127.0.0.1:{address[1]} runs an older version.*upgrade it"
        ) as error:
            await pool.call(address, b"new", timeout_s=DEADLINE_S)
        assert type(error.value) is MeshError  # as which callers that can do without an answer know it


async def test_calls_and_raft_messages_pass_over_tls(nursery):
    tls = port_tls()
    service = Service()
    server = rpc_server(service.handle, receive_raft=service.receive_raft, tls=tls)
    listeners, address = await listen()
    pool = RpcPool(random.Random(1), tls=port_tls())
    transport = raft_transport(lambda peer_id: address)
    await nursery.start(server.serve, listeners)
    for part in (pool, transport):
        await nursery.start(part.run)
    assert await pool.call(address, b"echo secret", timeout_s=DEADLINE_S) == b"secret"
    assert len(await pool.call(address, b"big 3000000", timeout_s=DEADLINE_S)) == 3_000_000
    for number in range(20):
        transport.send("s2", b"%d" % number)
    await until(lambda: len(service.raft) == 20)
    assert tls.context.session_stats()["accept"] == server.counters["connections_accepted"]
