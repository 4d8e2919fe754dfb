"""A host that is not admitted tries every RPC call, gossip message and port. It learns only the servers' addresses."""

import json
import random
import socket
import subprocess
import typing
from contextlib import suppress

import pytest
import trio
from msgspec import inspect
from msgspec.structs import replace

from agent.common.rpc import calls, open_connection
from agent.common.rpc.frames import Purpose
from agent.common.rpc.pool import call_once
from mesh.ca import agents
from mesh.errors import Code, MeshError, Unreachable
from mesh.gossip import messages
from mesh.gossip.fields import address_of, pack
from mesh.gossip.messages import Kind, NodeState, NodeStateEntry
from mesh.gossip.serf_messages import encode_tags
from mesh.gossip.stream import Greeting, PushPull, StreamDecoder, StreamError, encode_stream
from mesh.gossip.wire_error import WireError
from tests.e2e.plain_hosts import FOUNDER, NO_FIRST_HOUR, network, tls_status, wait_until_closed
from tests.support.agents.processes import wait_until
from tests.support.agents.rpc import port_tls
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import needs_namespaces

pytestmark = needs_namespaces

RPC_PORT, LAN_PORT, WAN_PORT = 8300, 8301, 8302
NAMES = ("private-client", "private-revoked")
EMPTY = {inspect.StrType: "x", inspect.BytesType: b"x", inspect.VarTupleType: (), inspect.DictType: {}}


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with network(tmp_path_factory.mktemp("strangers"), 3) as made:
        server, client = made.start("s1", 0, *FOUNDER, NO_FIRST_HOUR), made.start(NAMES[0], 1)
        wait_until_closed(server)
        wait_until(client.members)
        server.mesh(f"mesh join {client.host.address}")
        client.wait_ready()
        server.mesh(f"mesh tls revoke {NAMES[1]}")
        yield made


def observed(net):
    """Return all that a stranger might change."""
    server = net.agents[0]
    tls = {name: value for name, value in tls_status(server).items() if name != "Waiting"}
    paths = ("/v1/kv/?recurse", "/v1/status/peers", "/v1/catalog/services", "/v1/catalog/datacenters", "/v1/event/list")
    members = [(row["Name"], row["Status"]) for agent in net.agents for row in agent.members()]
    wan = [row["Name"] for row in json.loads(server.get("/v1/agent/members?wan=1"))]
    return tls, [server.get(path) for path in paths], members, wan


@pytest.fixture
def stranger(net):
    wait_until(lambda: [row["Speaks"] for row in tls_status(net.agents[0])["Members"]] == ["certified"] * 2)
    before = observed(net)
    yield net.hosts[2]
    assert observed(net) == before


def example(kind):
    """Return a value of a msgspec type, with only the required fields."""
    match kind:
        case inspect.StructType() | inspect.NamedTupleType():
            return kind.cls(**{field.name: example(field.type) for field in kind.fields if field.required})
        case inspect.UnionType():
            return example(kind.types[0])
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.TupleType():
            return tuple(map(example, kind.item_types))
        case inspect.BoolType():
            return False
    return EMPTY.get(type(kind), 1)


def every_call():
    request = agents.request(agents.new_key(), "stranger")
    joins = [calls.JoinCall(request, "stranger", role, place="machine") for role in ("client", "server")]
    root = agents.create_authority(agents.new_key(), serial_number=1, now_s=0).certificate_pem
    meetings = [calls.MeetCall("dc9", (root,), knows_called=True, proof=proof) for proof in (b"", b"guess")]
    for call in (*(example(inspect.type_info(kind)) for kind in calls._KINDS), *joins, *meetings):
        yield call
        yield calls.ElsewhereCall("dc1", calls.CALLS.encode(call), forwarded=True)
        if isinstance(call, calls.LeaderCall):
            yield replace(call, forwarded=True)


def test_every_rpc_call_is_denied_except_those_for_the_servers_and_their_public_roots(net, stranger):
    address, results, errors, waiting = (net.hosts[0].address, RPC_PORT), {}, [], set()

    async def call_all():
        port = port_tls()
        for call in every_call():
            try:
                results[type(call)] = await call_once(call, address, port, random.Random(1), timeout_s=DEADLINE_S)
            except MeshError as error:
                errors.append(error)
                waiting.update([call.role] if error.code == Code.NEEDS_APPROVAL else [])
        for dialled in (None, port.dial(address)):
            with pytest.raises(Unreachable, match="only over TLS with a certificate"):
                await open_connection(address, Purpose.RAFT, dialled)

    with stranger.entered():
        trio.run(call_all)
    assert waiting == {"client", "server"}
    assert results.keys() == {calls.TrustCall, calls.LinkCall}
    assert [server.address for server in results[calls.LinkCall].servers] == [address[0]]
    assert not any(isinstance(error, Unreachable) for error in errors)
    assert not any(name in repr((results, errors)) for name in NAMES)


def test_a_subscription_stream_is_closed_without_data(net, stranger):
    address = (net.hosts[0].address, RPC_PORT)

    async def subscribe():
        with trio.fail_after(DEADLINE_S):
            stream = (await open_connection(address, Purpose.SUBSCRIPTIONS, port_tls().dial(address))).stream
            async with stream:
                return await stream.receive_some()

    with stranger.entered():
        assert trio.run(subscribe) == b""
    net.agents[0].wait_for_log("denied a subscription stream")


def gossip_messages(stranger):
    """Return a valid message of each kind, as datagrams and as streams. They lie about the server and the stranger."""
    own = address_of(stranger.address)
    tags = encode_tags({"role": "consul", "dc": "dc9", "id": "stranger", "port": str(RPC_PORT)})
    event = b"\x03" + pack({"LTime": 99, "Name": "consul:event:deploy", "Payload": pack({"ID": "1", "Name": "deploy"})})
    datagrams = [
        messages.Ping(1, ""),
        messages.IndirectPing(sequence=1, target=own, port=LAN_PORT, node="stranger", nack=True),
        messages.Ack(1),
        messages.Nack(1),
        messages.Alive(2**31, "stranger", own, LAN_PORT, tags, messages.VERSIONS),
        messages.Suspect(2**32 - 2, NAMES[0], "stranger"),
        messages.Dead(2**32 - 2, NAMES[0], NAMES[0]),
        messages.User(event),
    ]
    assert set(map(type, datagrams)) == set(typing.get_args(messages.Message))
    entry = NodeStateEntry("stranger", own, LAN_PORT, tags, 1, NodeState.ALIVE, messages.VERSIONS)
    streams = [PushPull(join, (entry,), b"") for join in (True, False)]
    streams += [messages.Ping(1, ""), messages.Ack(1), StreamError("x")]
    streams.append(Greeting(pool="dc1", servers=(f"{stranger.address}:{RPC_PORT}",)))
    user = bytes((Kind.USER,)) + pack({"UserMsgLen": len(event)}) + event
    encoded = [encode_stream(message, keyring=None, label="") for message in streams]
    return [*map(messages.encode, datagrams), *(bytes((kind,)) + pack({}) for kind in Kind)], [*encoded, user]


@pytest.mark.parametrize(("number", "port"), [(0, LAN_PORT), (1, LAN_PORT), (0, WAN_PORT)])
def test_every_gossip_message_is_ignored_and_a_greeting_returns_the_servers(net, stranger, number, port):
    address, replies = (net.hosts[number].address, port), []
    datagrams, streams = gossip_messages(stranger)
    with stranger.entered(), socket.socket(type=socket.SOCK_DGRAM) as udp:
        for data in datagrams:
            udp.sendto(data, address)
        for data in streams:
            with socket.create_connection(address, DEADLINE_S) as tcp, suppress(WireError):  # an encrypted rejection
                tcp.sendall(data)
                replies.append(StreamDecoder(keyring=None, label="").feed(tcp.makefile("rb").read()))
        with pytest.raises(BlockingIOError):
            udp.recv(65_536, socket.MSG_DONTWAIT)
    servers = (f"{net.hosts[0].address}:{RPC_PORT}",)
    expected = Greeting(pool="*") if port == WAN_PORT else Greeting(pool="dc1", servers=servers)
    assert [reply for reply in replies if not isinstance(reply, StreamError)] == [expected]


def test_no_other_port_is_reachable(net):
    for host, expected in zip(net.hosts, ({RPC_PORT, LAN_PORT, WAN_PORT}, {LAN_PORT}), strict=False):
        with host.entered():
            listed = subprocess.run(["ss", "-Hlntu"], capture_output=True, text=True, check=True).stdout
        bound = [line.split()[4].rpartition(":") for line in listed.splitlines()]
        assert {int(port) for address, _, port in bound if address != "127.0.0.1"} == expected
