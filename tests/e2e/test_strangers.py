"""A host that is not admitted tries every RPC call, gossip message and port. It learns only the servers' addresses.

It does so under a name of its own, and under those of live and former members.
"""

import json
import socket
import subprocess
import typing
from contextlib import suppress

import pytest
import trio

from agent.common.rpc import calls, open_connection
from agent.common.rpc.frames import Purpose
from mesh.errors import Code, Unreachable
from mesh.gossip import messages
from mesh.gossip.fields import address_of, pack
from mesh.gossip.messages import Kind, NodeState, NodeStateEntry
from mesh.gossip.serf_messages import encode_tags
from mesh.gossip.stream import Greeting, PushPull, StreamDecoder, StreamError, encode_stream
from mesh.gossip.wire_error import WireError
from tests.e2e.plain_hosts import FOUNDER, NO_FIRST_HOUR, network, tls_status, wait_until_closed
from tests.support.agents.processes import wait_until
from tests.support.agents.rpc import port_tls
from tests.support.agents.strangers import PUBLIC_CALLS, RPC_PORT, send_every_call
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import needs_namespaces

pytestmark = needs_namespaces

LAN_PORT, WAN_PORT = 8301, 8302
NAMES = LIVE, REMOVED, REVOKED = "private-client", "private-removed", "private-revoked"
under_each_name = pytest.mark.parametrize(
    "name", ["stranger", REMOVED, *(pytest.param(name, marks=pytest.mark.extended) for name in ("s1", LIVE, REVOKED))]
)


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with network(tmp_path_factory.mktemp("strangers"), 3) as made:
        server = made.start("s1", 0, *FOUNDER, NO_FIRST_HOUR)
        live, removed = made.start(LIVE, 1), made.start(REMOVED, 2)  # the stranger gets that member's address
        wait_until_closed(server)
        for client in (live, removed):
            wait_until(client.members)
            server.mesh(f"mesh join {client.host.address}")
            client.wait_ready()
        wait_until(lambda: f"host:{REMOVED}".encode() in server.get("/v1/operator/admissions"))
        removed.leave()
        server.mesh(f"mesh force-leave {REMOVED}")
        wait_until(lambda: server.living() == live.living() == {"s1", LIVE})
        server.mesh(f"mesh tls revoke {REVOKED}")
        yield made


def observed(net):
    """Return all that a stranger might change."""
    server = net.agents[0]
    tls = {name: value for name, value in tls_status(server).items() if name != "Waiting"}
    paths = ("/v1/kv/?recurse", "/v1/status/peers", "/v1/catalog/services", "/v1/catalog/datacenters", "/v1/event/list")
    paths += ("/v1/operator/admissions",)
    members = [(row["Name"], row["Addr"], row["Status"]) for agent in net.agents for row in agent.members()]
    wan = [row["Name"] for row in json.loads(server.get("/v1/agent/members?wan=1"))]
    return tls, [server.get(path) for path in paths], members, wan


@pytest.fixture
def stranger(net):
    wait_until(lambda: {row["Speaks"] for row in tls_status(net.agents[0])["Members"]} == {"certified"})
    before = observed(net)
    yield net.hosts[2]
    assert observed(net) == before


@under_each_name
def test_every_rpc_call_is_denied_except_those_for_the_servers_and_their_public_roots(net, stranger, name):
    address, owner = (net.hosts[0].address, RPC_PORT), net.hosts[0 if name == "s1" else 1]

    async def call_all():
        for dialled in (None, port_tls(name).dial(address)):
            with pytest.raises(Unreachable, match="only over TLS with a certificate"):
                await open_connection(address, Purpose.RAFT, dialled)
        return await send_every_call(address[0], name, owner.address)

    with stranger.entered():
        results, errors = trio.run(call_all)
    waiting = {call.role for call, error in errors if error.code == Code.NEEDS_APPROVAL}
    assert waiting == (set() if name == REVOKED else {"client", "server"})
    assert results.keys() == PUBLIC_CALLS
    assert [server.address for server in results[calls.LinkCall].servers] == [address[0]]
    assert not any(isinstance(error, Unreachable) for _, error in errors)
    received = repr((results, [error for _, error in errors]))
    assert [other for other in NAMES if other != name and other in received] == []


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


def gossip_messages(stranger, name):
    """Return a valid message of each kind, as datagrams and as streams. They lie about the server and the stranger."""
    own = address_of(stranger.address)
    tags = encode_tags({"role": "consul", "dc": "dc9", "id": "stranger", "port": str(RPC_PORT)})
    event = b"\x03" + pack({"LTime": 99, "Name": "consul:event:deploy", "Payload": pack({"ID": "1", "Name": "deploy"})})
    datagrams = [
        messages.Ping(1, ""),
        messages.IndirectPing(sequence=1, target=own, port=LAN_PORT, node=name, nack=True),
        messages.Ack(1),
        messages.Nack(1),
        messages.Alive(2**31, name, own, LAN_PORT, tags, messages.VERSIONS),
        messages.Suspect(2**32 - 2, LIVE, name),
        messages.Dead(2**32 - 2, LIVE, LIVE),
        messages.User(event),
    ]
    assert set(map(type, datagrams)) == set(typing.get_args(messages.Message))
    entry = NodeStateEntry(name, own, LAN_PORT, tags, 1, NodeState.ALIVE, messages.VERSIONS)
    streams = [PushPull(join, (entry,), b"") for join in (True, False)]
    streams += [messages.Ping(1, ""), messages.Ack(1), StreamError("x")]
    streams.append(Greeting(pool="dc1", servers=(f"{stranger.address}:{RPC_PORT}",)))
    user = bytes((Kind.USER,)) + pack({"UserMsgLen": len(event)}) + event
    encoded = [encode_stream(message, keyring=None, label="") for message in streams]
    return [*map(messages.encode, datagrams), *(bytes((kind,)) + pack({}) for kind in Kind)], [*encoded, user]


@under_each_name
@pytest.mark.parametrize(("number", "port"), [(0, LAN_PORT), (1, LAN_PORT), (0, WAN_PORT)])
def test_every_gossip_message_is_ignored_and_a_greeting_returns_the_servers(net, stranger, number, port, name):
    address, replies = (net.hosts[number].address, port), []
    datagrams, streams = gossip_messages(stranger, name)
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
