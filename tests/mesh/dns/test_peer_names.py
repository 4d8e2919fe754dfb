"""DNS names of a peer's services, and of those that a prepared query fails over to."""

import random

import dns.message
import dns.rcode
import pytest

from mesh.dns.message import decode_query, encode_reply
from mesh.dns.settings import DnsSettings
from mesh.dns.zone import Zone
from mesh.model.catalog import Node, Service
from mesh.model.command import PreparedQuerySet, Register, VirtualIpsBegin
from mesh.model.prepared_query import Failover, FailoverTarget, PreparedQuery, ServiceQuery
from tests.support.state.acl_states import store_with
from tests.support.state.datacenters import outcome
from tests.support.state.imports import PEERS
from tests.support.state.peerings import sidecar

ANYWHERE = ServiceQuery("web", Failover(targets=(FailoverTarget(peer="east"),)))
LOCAL = (VirtualIpsBegin(), sidecar("n1", "web"))
STORES = {
    "dc1": store_with(*LOCAL, *PEERS, PreparedQuerySet(PreparedQuery("id", ANYWHERE, name="anywhere"))),
    "dc2": store_with(*LOCAL),
}


def ask(name, kind="A", stores=STORES, **settings):
    query = decode_query(dns.message.make_query(f"{name}.consul", kind).to_wire())
    zone = Zone(DnsSettings(**settings), "dc1", "n1")
    steps = zone.answer(query, "10.0.0.1", random.Random(1), unix_s=1.0, items_max=9)
    return dns.message.from_wire(encode_reply(query, outcome(steps, stores), bytes_max=65535, items_max=9))


def values(name, kind="A"):
    response = ask(name, kind)
    assert response.rcode() == dns.rcode.NOERROR
    return [str(value) for records in response.answer for value in records]


@pytest.mark.parametrize(
    "name",
    [
        "web.service.east.peer",
        "v1.web.service.East.peer",
        "web.connect.east.peer",
        "e1.node.east.peer",
        "anywhere.query",
    ],
)
def test_a_peers_healthy_instances_are_returned(name):
    assert values(name) == ["10.9.0.1"]


@pytest.mark.parametrize("name", ["web.service.east.peer", "_web._tcp.east.peer", "anywhere.query"])
def test_srv_records_never_name_a_local_node(name):
    assert values(name, "SRV") == ["1 1 80 0a090001.addr.dc1.consul."]
    assert [str(one.name) for one in ask(name, "SRV").additional] == [
        "0a090001.addr.dc1.consul.",
        "e1.node.east.peer.consul.",
    ]


def test_each_clusters_service_has_its_own_virtual_ip():
    assert values("web.virtual.east") == values("web.virtual.east.peer")
    assert values("web.virtual") == values("web.virtual.dc1") == values("web.virtual.dc1.dc")
    assert len({values(f"web.virtual{suffix}")[0] for suffix in ("", ".east", ".west")}) == 3


@pytest.mark.parametrize(
    "name", ["peer", "east.peer", "service.east.peer", "east", "virtual.east", "web.service.west.peer"]
)
def test_intermediate_names_and_instances_behind_a_gateway_have_no_records(name):
    assert values(name) == []


@pytest.mark.parametrize(
    "name",
    [
        "web.service.north.peer", "web.service.east", "web.service.east.peer.dc1.dc", "n1.node.east.peer", "north",
        "anywhere.query.east.peer", "web.ingress.east.peer", "web.virtual.dc2", "web.virtual.dc2.dc",
    ],
)  # fmt: skip
def test_other_names_do_not_fall_back_to_local_records(name):
    assert ask(name).rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize(
    ("name", "holder", "translates", "address"),
    [
        ("near.query", "dc2", True, "198.51.100.7"),
        ("near.query", "dc2", False, "10.0.0.7"),
        ("near.query.dc2", "dc1", True, "10.0.0.7"),
    ],
)
def test_a_query_that_fails_over_has_the_records_of_the_datacenter_with_the_instances(
    name, holder, translates, address
):
    query = PreparedQuerySet(PreparedQuery("id", ServiceQuery("db", Failover(nearest_n=1)), name="near"))
    node = Node("n7", "10.0.0.7", tagged_addresses={"lan_ipv4": "10.0.0.7", "wan_ipv4": "198.51.100.7"})
    stores = dict.fromkeys(("dc1", "dc2"), store_with(query))
    stores[holder] = store_with(Register(node, Service("db", "db", port=80)))
    assert str(ask(name, "A", stores, wan_addresses=translates).answer[0][0]) == address
    assert str(ask(name, "SRV", stores, wan_addresses=translates).answer[0][0]).endswith(f".{holder}.consul.")
