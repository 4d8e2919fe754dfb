"""The released functions that take listeners of the wire format give the resources that `render` gives."""

from mesh.envoy import gateway, inbound, outbound, transparent
from mesh.envoy.builder import Builder
from mesh.envoy.options import Options
from mesh.envoy.render import render
from mesh.proxy.sidecar_config import (
    FilterChain,
    GatewayListener,
    InboundListener,
    OutboundListener,
    SidecarConfig,
    TargetConfig,
)


def test_adding_each_listener_of_the_wire_format_equals_rendering_the_sidecar():
    public = InboundListener("10.0.0.1", 21000, "127.0.0.1", 8080)
    upstream = OutboundListener("127.0.0.1", 9191, TargetConfig("v1.api", (), service="api", plain=True))
    redirected = OutboundListener("127.0.0.1", 15001, TargetConfig("outside", (), plain=True), role="transparent")
    sidecar = SidecarConfig("web-proxy", "web", "dc1", "example.consul", "", "", "", (), public, (upstream, redirected))
    builder = Builder(sidecar, Options())
    inbound.add_inbound(builder, public)
    outbound.add_upstream(builder, upstream)
    transparent.add_transparent(builder, redirected)
    assert len(builder.listeners) == 3
    assert builder.listeners == render(sidecar, Options()).listeners
    assert outbound.outbound_config(builder, upstream).stats.upstream == "api"


def test_a_chain_keeps_the_name_under_which_its_revocations_are_stored():
    socket = GatewayListener("10.0.0.1", 8443, 443, (FilterChain("shop", "http"),))
    assert gateway.chain_name(socket, socket.chains[0]) == "gateway:10.0.0.1:8443/shop"
