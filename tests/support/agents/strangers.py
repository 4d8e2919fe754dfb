"""Every RPC call, as a host without a certificate can send it."""

import random
from collections.abc import Iterator

from msgspec import inspect
from msgspec.structs import replace

from agent.common.rpc import calls
from agent.common.rpc.pool import call_once
from mesh.ca import agents
from mesh.errors import MeshError
from tests.support.agents.rpc import port_tls
from tests.support.host.deadlines import DEADLINE_S

RPC_PORT = 8300
PUBLIC_CALLS = {calls.TrustCall, calls.LinkCall}  # they return the servers' addresses and their public roots
_EMPTY = {inspect.BytesType: b"x", inspect.VarTupleType: (), inspect.DictType: {}, inspect.BoolType: False}


def _example(kind: inspect.Type, name: str) -> object:
    """Return a value of a msgspec type, with only the required fields. Each string is `name`."""
    match kind:
        case inspect.StructType() | inspect.NamedTupleType():
            return kind.cls(**{field.name: _example(field.type, name) for field in kind.fields if field.required})
        case inspect.UnionType():
            return _example(kind.types[0], name)
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.TupleType():
            return tuple(_example(item, name) for item in kind.item_types)
        case inspect.StrType():
            return name
    return _EMPTY.get(type(kind), 1)


def _every_call(name: str, claimed_address: str) -> Iterator[calls.Call]:
    request = agents.request(agents.new_key(), name)
    joins = [
        calls.JoinCall(request, name, role, source=claimed_address, place=place)
        for role in ("client", "server")
        for place in ("machine", "private")
    ]
    root = agents.create_authority(agents.new_key(), serial_number=1, now_s=0).certificate_pem
    meetings = [calls.MeetCall("dc9", (root,), knows_called=True, proof=proof) for proof in (b"", b"guess")]
    for call in (*(_example(inspect.type_info(kind), name) for kind in calls._KINDS), *joins, *meetings):
        yield call
        yield calls.ElsewhereCall("dc1", calls.CALLS.encode(call), forwarded=True)
        if isinstance(call, calls.LeaderCall):
            yield replace(call, forwarded=True)


async def send_every_call(
    server: str, name: str, claimed_address: str = ""
) -> tuple[dict[type, object], list[tuple[calls.Call, MeshError]]]:
    """Call a server under a name. Return the results by the kind of call, and each call that failed with its error."""
    port, results, errors = port_tls(name), {}, []
    for call in _every_call(name, claimed_address):
        try:
            results[type(call)] = await call_once(
                call, (server, RPC_PORT), port, random.Random(1), timeout_s=DEADLINE_S
            )
        except MeshError as error:
            errors.append((call, error))
    return results, errors
