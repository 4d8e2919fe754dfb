"""The public listener."""

from mesh.envoy.builder import Builder
from mesh.envoy.http import connection_manager
from mesh.envoy.listeners import PUBLIC_LISTENER, add_listener, connection_limit
from mesh.envoy.tcp import CLOSE, tcp_filters
from mesh.envoy.tls import mesh_downstream
from mesh.proxy.port_selection import alpn_protocols
from mesh.proxy.sidecar_config import InboundListener
from mesh.proxyconfig.listener import listener_config


def add_inbound(builder: Builder, listener: InboundListener) -> None:
    """Add the public listener and the cluster of the local application."""
    config, is_http = listener_config(builder.sidecar, listener), listener.protocol == "http"
    if listener.intentions or not listener.default_allow:
        builder.approximate("intentions", "all callers are denied")
        filters = tcp_filters(builder, config, CLOSE)
    else:
        filters = [connection_manager(builder, PUBLIC_LISTENER, config)] if is_http else tcp_filters(builder, config)
    socket = mesh_downstream(builder, alpn_protocols("", http2=is_http))
    chain = {"filters": [connection_limit(config), *filters], "transport_socket": socket}
    add_listener(builder, PUBLIC_LISTENER, listener.bind_address, listener.bind_port, [chain], "inbound")
