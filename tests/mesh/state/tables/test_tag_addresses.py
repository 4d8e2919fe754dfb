"""The virtual IPs of tags, and the names that lead to them."""

from ipaddress import IPv4Address, IPv4Network

import pytest

from mesh.dns.virtual_names import virtual_address
from mesh.model.catalog import Proxy, Service, ServicePort
from mesh.model.command import Deregister, FormatsBegin, Register, VirtualIpsBegin
from mesh.model.formats import LEVEL, Level
from mesh.state.tables.tag_addresses import HELD_MAX, VACANT_MAX
from tests.mesh.state.address_log import NODE, Log, proxy
from tests.support.state.datacenters import outcome


def cluster(*commands, level=LEVEL):
    return Log(FormatsBegin(level), VirtualIpsBegin(), *commands)


def tags(log, service="pg"):
    return dict(log.fsm.store.catalog.virtual_ips.rows[service].tags)


def lookup(log, name):
    return outcome(virtual_address(name.split("."), ""), {"dc1": log.fsm.store})


def test_each_tag_gets_its_own_address_and_takes_none_from_services():
    log = cluster(proxy("pg", 1, tags=("Primary", "a=b", "no name")), proxy("pg", 2, tags=("replica",)), proxy("web"))
    assert tags(log).keys() == {"primary", "replica"}
    assert len({*tags(log).values()}) == 2
    assert all(IPv4Address(address) in IPv4Network("252.0.0.0/6") for address in tags(log).values())
    assert log.addresses() == {"pg": "240.0.0.1", "web": "240.0.0.2"}
    assert lookup(log, "primary.pg") == tags(log)["primary"]


@pytest.mark.parametrize("tag", ["primary", "rw"])
def test_a_tag_keeps_its_address_while_no_instance_has_it(tag):
    log = cluster(proxy("pg", tags=(tag,)))
    address = lookup(log, f"{tag}.pg")
    for build in range(50):
        log.apply(proxy("pg", tags=(tag, f"build-{build}")))
    log.apply(proxy("pg"))
    assert lookup(log, f"{tag}.pg") == address
    log.apply(Deregister(NODE.node, "pg-1"))
    log.apply(proxy("pg"))
    assert lookup(log, f"{tag}.pg") == address


def test_many_tags_are_limited_and_displace_no_role():
    log = cluster()
    for run in range(3):
        log.apply(proxy("pg", tags=tuple(f"build-{run}-{number}" for number in range(40))))
    log.apply(proxy("pg", 2, tags=("primary",)))
    assert len(tags(log)) == HELD_MAX + VACANT_MAX + 1
    assert lookup(log, "primary.pg")
    assert not lookup(log, "build-2-9.pg")


@pytest.mark.parametrize("network", ["10.0.0.0/30", "10.0.0.0/28"])
def test_a_small_range_gives_no_address_twice(network):
    log = cluster(proxy("pg", tags=tuple("abcdefgh")), VirtualIpsBegin(network), proxy("web"))
    addresses = [*tags(log).values(), *log.addresses().values()]
    assert len({*addresses}) == len(addresses)
    assert {*map(IPv4Address, addresses)} <= {*IPv4Network(network).hosts()}
    assert log.addresses().keys() == {"pg", "web"}


def test_the_tags_of_old_data_get_their_names_in_the_migration():
    log = cluster(proxy("pg", tags=("primary",)), proxy("api", tags=("v1",)), level=Level.ONE_SET_OF_DEFAULTS - 1)
    assert (lookup(log, "primary.pg"), lookup(log, "v1.api")) == ("", "")
    log.apply(FormatsBegin(LEVEL))
    assert (lookup(log, "primary.pg"), lookup(log, "v1.api")) == (tags(log)["primary"], tags(log, "api")["v1"])


@pytest.mark.parametrize(
    ("name", "is_service"),
    [
        ("api", True), ("grpc.api", True), ("my.bucket.api", True), ("primary.api", False), ("unmeshed.api", False),
        ("primery.pg", False), ("primary.pg", False), ("bucket.minio", True),
    ],
)  # fmt: skip
def test_a_label_that_is_no_tag_stands_for_the_service_unless_it_may_be_a_role(name, is_service):
    ports = Proxy("api", local_service_port=80, local_service_ports=(ServicePort("http", 80), ServicePort("grpc", 90)))
    log = cluster(
        Register(NODE, Service("p", "api-1", kind="connect-proxy", port=20000, proxy=ports, tags=("grpc", "v1"))),
        Register(NODE, Service("api", "api", tags=("unmeshed",))),
        proxy("pg", tags=("replica",)),
        proxy("minio", tags=("master",)),
    )
    assert lookup(log, name) == (log.addresses()[name.split(".")[-1]] if is_service else "")
