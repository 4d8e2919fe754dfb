"""Builders of both ends of the server port, as in a cluster that has no agent CA yet."""

import random

from agent.cluster.ca.agent_certificate import first_shown, load_identity
from agent.common.rpc import RpcServer
from agent.common.rpc.intake import PatientQueue
from agent.common.rpc.port_tls import PortTls
from agent.server.raft.transport import RaftTransport
from mesh.errors import ProtocolError
from mesh.model.security.agent_tls import AgentTrust


def port_tls(node: str = "s1") -> PortTls:
    """Return the TLS settings of an agent with a self-signed certificate, which trusts no CA."""
    shown = first_shown(load_identity(None), node, 0.0)
    return PortTls(shown, AgentTrust(), datacenter="dc1", unix_time_s=float, find=lambda _: None)


async def _reject_subscriber(*_) -> None:
    raise ProtocolError("this server does not serve subscriptions")


def rpc_server(handler, *, receive_raft, **options) -> RpcServer:
    defaults = {
        "tls": options.get("tls") or port_tls(),
        "unix_time_s": float,
        "host_time_s": float,
        "name_of": lambda _: "",
        "is_server_host": lambda _: False,
        "serve_subscriptions": _reject_subscriber,
        "patient": PatientQueue(),
    }
    return RpcServer(handler, receive_raft=receive_raft, **defaults | options)


def raft_transport(resolve) -> RaftTransport:
    """Return the transport of the server s1."""
    return RaftTransport("s1", resolve, random.Random(1), tls=port_tls())
