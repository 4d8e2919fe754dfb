"""The registrations of `mesh connect envoy -register`, whose checks must reach a port that Envoy opens."""

import pytest

from agent.cli.service_mesh.envoy_proxies import gateway_definition


def defined(kind, address="", wan_address="", binds=()):
    return gateway_definition(kind, "gw", "gw", address=address, wan_address=wan_address, binds=binds, deregister_s=60)


@pytest.mark.parametrize(
    ("kind", "checked"),
    [("mesh", "127.0.0.1:9000"), ("terminating", "127.0.0.1:9000"), ("ingress", "10.0.0.1:8888")],
)
def test_the_check_follows_a_bind_address_only_if_its_port_is_used(kind, checked):
    assert defined(f"{kind}-gateway", "10.0.0.1:8888", binds=("all=0.0.0.0:9000",))["Check"]["TCP"] == checked


def test_without_an_address_the_gateway_listens_where_its_check_connects():
    definition = defined("mesh-gateway")
    assert (definition["Proxy"]["Config"]["bind_address"], definition["Check"]["TCP"]) == ("0.0.0.0", "127.0.0.1:8443")


@pytest.mark.parametrize(("wan_address", "is_bound"), [("127.0.0.2:443", True), ("wan.example:443", False)])
def test_a_wan_address_of_this_host_is_bound(wan_address, is_bound):
    config = defined("mesh-gateway", "127.0.0.1:8443", wan_address)["Proxy"]["Config"]
    assert config.get("envoy_gateway_bind_tagged_addresses", False) == is_bound


def test_an_ingress_gateway_may_have_a_wan_address():
    assert defined("ingress-gateway", wan_address="203.0.113.7")["TaggedAddresses"]["wan"]["Address"] == "203.0.113.7"
