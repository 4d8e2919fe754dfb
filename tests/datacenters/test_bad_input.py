"""A datacenter that cannot take part in calls, because it has another's name."""

import pytest

from tests.datacenters.network import wide_area_network
from tests.datacenters.sites import Caller, Site, federate, start_gateways, traffic, wait_gateways_known
from tests.support.host.namespaces import needs_namespaces

pytestmark = needs_namespaces


@pytest.fixture(scope="module")
def wan():
    with wide_area_network() as network:
        yield network


@pytest.fixture(scope="module")
def east(wan, tmp_path_factory):
    site = Site(wan, tmp_path_factory.mktemp("east"), "east")
    start_gateways(site)
    site.allow("api", {"Name": "web"})
    site.add_instance("api", "east-1")
    return site


@pytest.fixture(scope="module")
def at_home(east):
    caller = Caller(east.server, "api", mode="local")
    caller.wait("east-1")
    return caller


def test_a_second_datacenter_with_the_same_name_is_reported_and_gains_no_access(wan, tmp_path, east, at_home):
    west, namesake = Site(wan, tmp_path, "west"), Site(wan, tmp_path, "west", node="other")
    start_gateways(west, namesake)
    federate(east, west)
    allowed, other = (Caller(site.server, "api", mode="local", Datacenter="east") for site in (west, namesake))
    allowed.wait("east-1")

    with traffic(at_home, allowed, requests_per_s=10) as load:
        federate(east, namesake)
        east.wait_finding("other-server1.west and west-server1.west belong to different clusters")
        west.wait_finding("another cluster has this datacenter's name")
        wait_gateways_known([other], [namesake, east])
        assert {other.call() for _ in range(4)} == {503}
        load.proceed(5)
    assert not load.failures
