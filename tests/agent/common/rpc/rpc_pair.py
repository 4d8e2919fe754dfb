"""A server that does what calls ask of it and a pool that calls it, on loopback."""

import random
from contextlib import asynccontextmanager

import trio

from agent.common.rpc import RpcPool
from agent.common.rpc.caller import UNKNOWN, Caller
from agent.system.net.addresses import Address
from mesh.errors import NoLeader, NotLeader, ProtocolError, Refused
from tests.support.agents.rpc import rpc_server


class Service:
    """A handler that does what the call's body says."""

    def __init__(self):
        self.waiting = 0
        self.release = trio.Event()
        self.raft: list[tuple[str, bytes]] = []

    async def handle(self, body: bytes, caller: Caller = UNKNOWN) -> bytes:
        match body.split(b" ", 1):
            case [b"echo", rest]:
                return rest
            case [b"big", size]:
                return b"x" * int(size)
            case [b"wait" | b"write"]:
                self.waiting += 1
                try:
                    await self.release.wait()
                finally:
                    self.waiting -= 1
                return b"released"
            case [b"not-leader"]:
                raise NotLeader("s2")
            case [b"no-leader"]:
                raise NoLeader("No cluster leader")
            case [b"refused"]:
                raise Refused("policy says no")
            case [b"new"]:
                raise ProtocolError("undecodable message of 3 bytes")
            case [b"bug"]:
                raise ZeroDivisionError
        raise AssertionError(body)

    def receive_raft(self, sender_id: str, data: bytes) -> None:
        self.raft.append((sender_id, data))


async def listen() -> tuple[list[trio.SocketListener], Address]:
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    return listeners, ("127.0.0.1", listeners[0].socket.getsockname()[1])


@asynccontextmanager
async def running(**limits: int):
    service = Service()
    server = rpc_server(service.handle, receive_raft=service.receive_raft, **limits)
    listeners, address = await listen()
    pool = RpcPool(random.Random(1))
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve, listeners)
        await nursery.start(pool.run)
        yield service, server, pool, address
        nursery.cancel_scope.cancel()
