"""Raft's messages between servers: in order, and dropped rather than waited for."""

from pathlib import Path

import trio

from agent.server.raft.transport import QUEUED_MESSAGES_MAX, STANDBY_INTERVAL_S
from tests.agent.common.rpc.rpc_pair import Service, listen
from tests.support.agents.rpc import raft_transport, rpc_server
from tests.support.host.deadlines import DEADLINE_S

ESTABLISHED, KEEPALIVE_TIMER = "01", "02"  # in /proc/net/tcp


async def test_raft_messages_arrive_in_order_and_again_after_the_peer_restarts(nursery):
    listeners, address = await listen()
    transport = raft_transport(lambda peer_id: address if peer_id == "s2" else None)

    async def serve_until(service: Service, count: int, listeners) -> None:
        server = rpc_server(service.handle, receive_raft=service.receive_raft)
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, listeners)
            with trio.fail_after(DEADLINE_S):
                number = 0
                while len(service.raft) < count:
                    transport.send("s2", b"%d" % number)
                    number += 1
                    await trio.sleep(0.005)
            nursery.cancel_scope.cancel()

    await nursery.start(transport.run)
    first = Service()
    await serve_until(first, 20, listeners)
    senders, messages = zip(*first.raft, strict=True)
    assert set(senders) == {"s1"}
    assert list(map(int, messages)) == sorted(map(int, messages))
    second = Service()
    listeners = await trio.open_tcp_listeners(address[1], host="127.0.0.1")
    await serve_until(second, 20, listeners)
    transport.send("nobody", b"x")  # no address: dropped


async def test_raft_messages_follow_a_peer_whose_address_was_reused(nursery):
    other, peer = Service(), Service()
    addresses = []
    for node_id, service in (("s3", other), ("s2", peer)):
        listeners, address = await listen()
        server = rpc_server(service.handle, receive_raft=service.receive_raft, node_id=node_id)
        await nursery.start(server.serve, listeners)
        addresses.append(address)
    told = iter(addresses)  # the old one at first
    transport = raft_transport(lambda peer_id: next(told, address))
    await nursery.start(transport.run)
    with trio.fail_after(20):
        while not (peer.raft or other.raft):
            transport.send("s2", b"x")
            await trio.sleep(0.005)
    assert (peer.raft[:1], other.raft) == ([("s1", b"x")], [])


async def test_raft_messages_to_an_unreachable_peer_are_dropped_not_waited_for(nursery):
    transport = raft_transport(lambda peer_id: ("127.0.0.1", 1))
    await nursery.start(transport.run)
    for _ in range(QUEUED_MESSAGES_MAX + 50):
        transport.send("s2", b"x")
    assert transport.counters["raft_messages_dropped"] == 50


async def test_a_voter_connects_to_other_voters_before_it_has_a_message(nursery, mock_clock):
    service, voters = Service(), ["s2"]
    listeners, address = await listen()
    server = rpc_server(service.handle, receive_raft=service.receive_raft)
    await nursery.start(server.serve, listeners)
    transport = raft_transport(lambda _: address)
    await nursery.start(transport.run)
    nursery.start_soon(transport.stay_connected, lambda: voters)
    mock_clock.autojump_threshold = 0
    await trio.sleep(1.5 * STANDBY_INTERVAL_S)
    assert server.connection_count == 0  # a non-voter never campaigns
    voters.append("s1")
    await trio.sleep(3 * STANDBY_INTERVAL_S)
    assert (server.connection_count, service.raft) == (1, [])
    transport.send("s2", b"vote")
    await trio.sleep(1)
    assert (server.counters["connections_accepted"], service.raft) == (1, [("s1", b"vote")])


async def test_both_ends_probe_an_idle_raft_connection(nursery):
    service = Service()
    listeners, address = await listen()
    await nursery.start(rpc_server(service.handle, receive_raft=service.receive_raft).serve, listeners)
    transport = raft_transport(lambda _: address)
    await nursery.start(transport.run)
    transport.send("s2", b"vote")

    def timers() -> list[str]:
        rows = (line.split() for line in Path("/proc/self/net/tcp").read_text().splitlines())
        return [row[5][:2] for row in rows if f"0100007F:{address[1]:04X}" in row[1:3] and row[3] == ESTABLISHED]

    with trio.fail_after(DEADLINE_S):
        while timers() != [KEEPALIVE_TIMER] * 2:
            await trio.sleep(0.005)
