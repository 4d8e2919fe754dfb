"""Released functions of `mesh.envoy` that take the listeners of the wire format in place of a `ListenerConfig`."""

from mesh.envoy.builder import Builder
from mesh.envoy.gateway import chain_key
from mesh.envoy.inbound import add_public_listener
from mesh.envoy.outbound import adapted_config, add_upstream_listener
from mesh.envoy.transparent import add_transparent_listener
from mesh.proxy.resources import ChainListener
from mesh.proxy.sidecar_config import FilterChain, GatewayListener, InboundListener, OutboundListener, SidecarConfig
from mesh.proxyconfig.listener import ListenerConfig, listener_config


def add_inbound(builder: Builder, listener: InboundListener) -> None:
    """Add the public listener."""
    add_public_listener(builder, [listener_config(builder.sidecar, port) for port in listener.ports])


def add_upstream(builder: Builder, listener: OutboundListener) -> None:
    """Add the listener of an upstream or an exposed path."""
    add_upstream_listener(builder, listener_config(builder.sidecar, listener))


def add_transparent(builder: Builder, listener: OutboundListener) -> None:
    """Add a transparent listener."""
    add_transparent_listener(builder, listener_config(builder.sidecar, listener))


def outbound_config(builder: Builder, listener: OutboundListener) -> ListenerConfig:
    """Return the parts of a listener, adapted to Envoy."""
    return adapted_config(builder, listener_config(builder.sidecar, listener))


def chain_name(listener: GatewayListener, one: FilterChain) -> str:
    """Return a name for a chain that is unique within the gateway."""
    gateway = SidecarConfig("", "", "", "", "", "", "", ())
    return chain_key(listener_config(gateway, ChainListener(listener, one, frozenset())))
