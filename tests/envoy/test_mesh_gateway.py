"""Calls to another datacenter and to a peer, with Envoy as every mesh gateway."""
# ruff: noqa: F401, F811 - pytest finds the imported fixture by its name

import json
import socket

import pytest

from mesh.proxyconfig.server_names import service_server_name
from tests.datacenters.test_gateway import PORT, call, is_routed, peer_through_gateways, sites
from tests.support.agents.processes import wait_until
from tests.support.gateways.gateway_listeners import browser

pytestmark = pytest.mark.usefixtures("in_envoy", "no_nacks")


@pytest.fixture(scope="module")
def in_envoy(sites, module_envoys):
    module_envoys.run((site.agent, "wan") for site in sites)


def test_both_modes_reach_every_instance_of_another_datacenter(sites):
    sites.west.backend("db")
    call(sites, "local", "db")
    for instance in ("api-1", "api-2"):
        sites.west.backend("api", instance)
        call(sites, "remote", instance)
    call(sites, "remote", "api-1")
    assert is_routed(sites.west, "api")


def test_a_peer_reaches_only_exported_services(sites):
    peer_through_gateways(sites)
    call(sites, "peer", "shop")
    assert [is_routed(sites.north, name) for name in ("shop", "private")] == [True, False]


def test_a_name_selects_no_cluster_of_the_bootstrap_and_only_local_clients_reach_other_datacenters(
    sites, module_envoys
):
    def connects(server_name: str) -> bool:
        try:
            with socket.create_connection((sites.east.addresses["wan"], PORT), 20, ("127.0.0.1", 0)) as sock:
                browser().wrap_socket(sock, server_hostname=server_name).close()
        except OSError:
            return False
        return True

    def agent_connections() -> str:
        return module_envoys.running[sites.east.agent, "wan"].admin("/stats?filter=local_agent.upstream_cx_total")

    sites.west.backend("db")
    call(sites, "local", "db")
    name = service_server_name("db", "west", json.loads(sites.west.agent.get("/v1/connect/ca/roots"))["TrustDomain"])
    wait_until(lambda: connects(name), timeout_s=60)  # db may have moved, and the call used an open connection
    before = agent_connections()
    assert not connects("local_agent")
    assert agent_connections() == before

    gateway = {"Kind": "proxy-defaults", "Name": "global", "Config": {"local_networks": ["192.0.2.0/24"]}}
    sites.east.apply(gateway)
    sites.east.wait(9102, gateway="web", until=lambda response: not response.backend)
    sites.east.apply(gateway, method="DELETE")
