"""Only a mesh gateway that was registered with mesh:write gets calls."""

from msgspec.structs import replace

from mesh.acl.admission import command_to_append
from mesh.acl.agents import agent_authorizer
from mesh.acl.authorizer import ALLOW_ALL
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import ServiceHealth
from mesh.model.command import FormatsBegin, Register, Transaction
from mesh.model.formats import LEVEL
from mesh.model.remote.mesh_gateways import is_authorized, with_authorization
from mesh.model.remote.remotes import GatewayAddress, gateway_addresses
from mesh.model.transaction import ServiceOperation
from tests.support.state.acl_states import authorizer_with, may, store_with

NODE = Node("n1", "10.0.0.1")
PLAIN = Service("wan", "wan", "mesh-gateway", port=8443, proxy=Proxy())
MARKED = with_authorization(PLAIN)
OWNER, OPERATOR = authorizer_with("service:write:wan*"), authorizer_with("service:write:wan*", "mesh:write:")


def test_only_authorized_gateways_have_addresses() -> None:
    rows = ServiceHealth(NODE, MARKED, ()), ServiceHealth(NODE, replace(PLAIN, port=1), ())
    assert gateway_addresses(rows, wan=True) == (GatewayAddress("10.0.0.1", 8443),)


def test_the_mark_needs_mesh_write_and_an_agent_may_only_keep_it() -> None:
    plain, marked = store_with(Register(NODE, PLAIN)), store_with(Register(NODE, MARKED))
    agent, moved = agent_authorizer("n1"), Register(NODE, replace(MARKED, port=443))

    assert may(plain, OWNER, Register(NODE, PLAIN))
    assert [may(plain, who, moved) for who in (OWNER, agent, OPERATOR)] == [False, False, True]
    assert may(marked, agent, moved)
    assert not may(marked, OWNER, Register(NODE, replace(MARKED, service="wan2")))


def test_servers_mark_catalog_registrations_but_not_those_of_agents() -> None:
    store, command = store_with(FormatsBegin(LEVEL), Register(NODE)), Register(NODE, PLAIN)
    transaction = Transaction((ServiceOperation("set", "n1", PLAIN),))

    for who, expected in ((OWNER, False), (OPERATOR, True)):
        assert is_authorized(command_to_append(store, who, command).service) == expected
        assert is_authorized(command_to_append(store, who, transaction).operations[0].service) == expected
    assert not is_authorized(command_to_append(store, ALLOW_ALL, replace(command, skip_node_update=True)).service)
