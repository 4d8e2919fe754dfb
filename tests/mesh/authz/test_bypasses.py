"""The services whose rules a caller can bypass."""

import pytest

from mesh.authz.bypasses import find_bypasses, open_ports_meta
from mesh.model.catalog import Proxy, Service, ServiceAddress, ServicePort

PLAIN = Service("DB", "db")
SIDECAR = Service("proxy", "proxy", kind="connect-proxy", proxy=Proxy("db"))


@pytest.mark.parametrize(
    ("services", "linked", "causes"),
    [
        ([PLAIN], (), ["no-sidecar"]),
        ([PLAIN, SIDECAR, Service("consul", "consul")], (), []),
        ([PLAIN, PLAIN, SIDECAR], ("*",), ["missing-sidecar"]),
        ([PLAIN], ("db",), []),
        ([PLAIN], ("*",), []),
        ([Service("db", "db", connect_native=True)], (), []),
        ([Service("db", "db", meta={"external-source": "kubernetes", "namespace": "a"})], (), ["unmeshed-pods"]),
        ([Service("db", "db", meta=open_ports_meta((), [53])), SIDECAR], (), ["open-port"]),
    ],
)
def test_each_way_around_a_sidecar_is_found(services, linked, causes):
    assert [bypass.cause for bypass in find_bypasses(services, linked).values()] == causes


def test_a_range_of_published_ports_fits_in_the_metadata():
    (value,) = open_ports_meta(range(30000, 31000), ()).values()
    assert len(value) <= 512


def advertising(tag, port, **fields):
    addresses = {"http": ServiceAddress("http://10.0.0.1:8000", 8000), tag: ServiceAddress("10.0.0.1", port)}
    return Service("db", "db", port=8000, tagged_addresses=addresses, **fields)


@pytest.mark.parametrize(("meta", "ports"), [({}, "(9000)"), (open_ports_meta([8000], ()), "(8000, 9000)")])
def test_a_second_port_in_the_tagged_addresses_is_named(meta, ports):
    assert ports in find_bypasses([advertising("grpc", 9000, meta=meta), SIDECAR])["db"].text


@pytest.mark.parametrize(
    "service",
    [
        advertising("lan_ipv4", 8000),
        advertising("grpc", 0),
        advertising("wan", 443),
        advertising("virtual", 80),
        advertising("grpc", 9000, ports=(ServicePort("http", 8000), ServicePort("grpc", 9000))),
    ],
)
def test_a_served_or_translated_port_in_the_tagged_addresses_is_no_bypass(service):
    assert find_bypasses([service, SIDECAR]) == {}
