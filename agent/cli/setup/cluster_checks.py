"""The checks between a new host and the cluster of its join token. They change nothing on either side."""

import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import click
import trio

from agent.cluster.joining import JoinText, call_with_token
from agent.common.config.values import Ports
from agent.common.rpc.calls import Call, JoinCheck, JoinCheckCall
from agent.system.cluster_time import APART_S_MIN, describe_offset
from agent.system.net.addresses import Address, join_address
from agent.system.runtime import Runtime
from mesh.ca.agents import read_agent
from mesh.errors import InvalidIdentity, MeshError, NoLeader, NotLeader, OutcomeUnknown, Refused, Unreachable

_CONNECT_S: Final = 5.0
_PING_S, _PINGS = 1.0, 5
_PORTS: Final = Ports()
_PODS: Final = "For servers in Kubernetes whose pod IPs this host cannot reach, set nodePorts=true in the chart"
_NTP: Final = "set it, for example with `timedatectl set-ntp true`"


class Server(NamedTuple):
    """A server that responds. `local_address` is this host's address on the route to it."""

    address: Address
    datacenter: str
    local_address: str


class _NoLeaderReached(Refused):
    """A failure that another server may not have."""


def find_server(token: JoinText, now_s: float) -> Server:
    """Return the first of the token's servers that responds. Its certificate is verified later, by `check_join`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    problems = []
    for address in token.servers:
        try:
            with socket.create_connection(address, _CONNECT_S) as plain, context.wrap_socket(plain) as tls:
                identity, local_address = read_agent(tls.getpeercert(binary_form=True) or b""), tls.getsockname()[0]
        except (OSError, InvalidIdentity) as error:
            problems.append(f"{join_address(address)}: {getattr(error, 'strerror', None) or error}")
            continue
        if now_s > identity.ends_at_s:
            raise Refused(f"by this host's clock, the server's certificate has expired. If the clock is wrong, {_NTP}")
        return Server(address, identity.datacenter, local_address)
    raise Refused(
        f"no server responds ({'; '.join(problems)}). Check that the token is complete, that the servers run, and "
        f"that their TCP port is open to this host. {_PODS}"
    )


def try_servers[T](token: JoinText, attempt: Callable[[Server], T]) -> tuple[Server, T]:
    """Return the first of the token's servers through which `attempt` reaches the leader, and the attempt's result."""
    server = find_server(token, time.time())
    while True:
        try:
            return server, attempt(server)
        except _NoLeaderReached as failure:
            token = token._replace(servers=token.servers[token.servers.index(server.address) + 1 :])
            try:
                server = find_server(token, time.time())
            except Refused:
                raise failure from None


def call_leader[T](call: Call[T], token: JoinText, server: Server, renewal: str) -> T:
    """Send a call that the token authorizes. Raises Refused, with `renewal` as the way to get a new token."""
    try:
        return trio.run(partial(call_with_token, call, token, server.address, Runtime(), datacenter=server.datacenter))
    except MeshError as error:
        text = f"cannot join through {join_address(server.address)}: {error}."
        if isinstance(error, NoLeader | NotLeader | Unreachable | OutcomeUnknown):
            raise _NoLeaderReached(f"{text}\nRun `mesh check` on a server. For a new token, {renewal}.") from error
        raise Refused(f"{text}\nFor a new token, {renewal}.") from error


def check_join(call: JoinCheckCall, token: JoinText, server: Server) -> JoinCheck:
    """Have the leader validate the token, and test the clock and the ports in both directions."""
    runtime = Runtime()
    with _listening(call.address) as datagrams:
        began_at_s = runtime.unix_time_s()
        result = call_leader(call, token, server, "run `mesh join-token create -command` on a server")
        if not began_at_s - APART_S_MIN < result.unix_time_s < runtime.unix_time_s() + APART_S_MIN:
            offset = describe_offset(result.unix_time_s - runtime.unix_time_s())
            raise Refused(f"this host's clock is {offset} the cluster's; {_NTP}")
        closed = [f"{port}/tcp" for port in result.closed_ports if port != _PORTS.sidecar_min_port]
        # Before this host sends anything, after which a stateful firewall would let the leader's packets in.
        if not (result.is_linked or _receives(datagrams, call.token_id.encode())):
            closed.append(f"{_PORTS.serf_lan}/udp")
        if closed:
            raise Refused(
                f"the leader cannot reach this host at {call.address} on {' and '.join(closed)}. Open that in the "
                "firewall, where the profiles for ufw and firewalld are mesh and mesh-server, or choose another "
                "address with -address"
            )
        if not result.is_linked:
            _require_gossip_port(result, datagrams)
    if result.closed_ports:  # a firewall may rightly open it only to hosts with services
        ports = f"{_PORTS.sidecar_min_port}-{_PORTS.sidecar_max_port}/tcp"
        click.echo(f"Note: the leader cannot reach the sidecar ports here; open {ports} to calling hosts", err=True)
    return result


@contextmanager
def _listening(address: str) -> Iterator[socket.socket]:
    """Listen on an agent's ports, and yield the UDP socket."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with ExitStack() as stack:
        for port in (_PORTS.serf_lan, _PORTS.server, _PORTS.sidecar_min_port):
            stack.enter_context(socket.create_server((address, port), family=family))
        datagrams = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        datagrams.bind((address, _PORTS.serf_lan))
        yield datagrams


def _receives(datagrams: socket.socket, wanted: bytes | Address) -> bool:
    """Return whether a packet with the wanted contents, or from the wanted address, arrives soon."""
    for _ in range(100):  # other hosts may still gossip with an earlier agent here
        if not select.select([datagrams], [], [], _PING_S)[0]:
            break
        data, source = datagrams.recvfrom(2048)
        if wanted in (data, source[:2]):
            return True
    return False


def _require_gossip_port(result: JoinCheck, datagrams: socket.socket) -> None:
    leader, protocol = result.gossip_address, "tcp"
    with suppress(OSError):
        socket.create_connection(leader, _CONNECT_S, (datagrams.getsockname()[0], 0)).close()
        protocol = "udp"
        for _ in range(_PINGS):
            datagrams.sendto(result.ping, leader)
            if _receives(datagrams, leader):
                return
    raise Refused(f"this host cannot reach the leader at {leader[0]} on {leader[1]}/{protocol}; open that port")
