"""Servers on real ports that answer calls badly, and how gossip would show them."""

import trio

from agent.common.rpc.caller import UNKNOWN, Caller
from agent.common.rpc.calls import CALLS, ApplyCall, ElsewhereCall, encode_read_response
from mesh.errors import LimitExceeded, NoLeader, OutcomeUnknown, Throttled
from mesh.gossip.members import Member
from mesh.model.command import RESULT_CODEC, Applied
from mesh.model.query import GetKv, IndexedResult, ReadMeta
from tests.support.agents.rpc import rpc_server


def member(name: str, port: int = 8300, status: str = "alive", node_id: str = "", dc: str = "dc1") -> Member:
    tags = {"role": "consul", "dc": dc, "id": node_id or f"id-{name}", "port": str(port), "expect": "3"}
    return Member(name, "127.0.0.1", 8301, tags, status, 1, 5, 2, 2, 5, 4)


class FlakyServer:
    """Answers calls as its `behaviour` says, on a real port."""

    def __init__(self, behaviour: str) -> None:
        self.behaviour = behaviour
        self.calls: list[object] = []
        self.port = 0
        self.scope = trio.CancelScope()

    async def handle(self, body: bytes, caller: Caller = UNKNOWN) -> bytes:
        call = CALLS.decode(body)
        if isinstance(call, ElsewhereCall):
            call = CALLS.decode(call.body)
        self.calls.append(call)
        match self.behaviour:
            case "die":
                self.scope.cancel()
                await trio.sleep_forever()
            case "no leader":
                raise NoLeader("No cluster leader")
            case "leader died":
                raise OutcomeUnknown("the connection to the leader broke")
            case "throttled":
                raise Throttled
            case "busy":
                raise LimitExceeded("too much")
        if isinstance(call, ApplyCall):
            return RESULT_CODEC.encode(Applied(7))
        return encode_read_response(GetKv("k"), IndexedResult(None, ReadMeta(7)))

    async def run(self, *, task_status) -> None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.port = listeners[0].socket.getsockname()[1]
        server = rpc_server(self.handle, receive_raft=lambda sender, data: None)
        with self.scope:
            await server.serve(listeners, task_status=task_status)
        await listeners[0].aclose()
