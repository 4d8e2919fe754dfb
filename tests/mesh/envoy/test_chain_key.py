"""The key of a gateway's filter chain, which the agent stores on disk."""

from mesh.envoy.gateway import chain_key
from mesh.proxy.sidecar_config import FilterChain, GatewayListener, SidecarConfig
from mesh.proxyconfig.listener import chain_configs


def test_a_chain_keeps_the_name_under_which_its_revocations_are_stored():
    socket = GatewayListener("10.0.0.1", 8443, 443, (FilterChain("shop", "http"),))
    gateway = SidecarConfig("edge", "edge", "dc1", "example.consul", "", "", "", (), gateway=(socket,))
    assert [*map(chain_key, chain_configs(gateway, socket))] == ["gateway:10.0.0.1:8443/shop"]
