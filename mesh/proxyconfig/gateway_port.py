"""The listeners of the gateways that take calls from sidecars on their registered port."""

from collections.abc import Iterable

from msgspec.structs import replace

from mesh.proxy.sidecar_config import FilterChain, GatewayListener
from mesh.proxyconfig.facts import SidecarFacts
from mesh.proxyconfig.gateway_settings import gateway_settings
from mesh.proxyconfig.inbound import path_policy, public_address
from mesh.traffic.fields import LenientTable


def registered_port_listeners(
    gateway: SidecarFacts, chains: Iterable[FilterChain], warnings: list[str], others: Iterable[tuple[str, int]] = ()
) -> tuple[GatewayListener, ...]:
    """Return the listeners on the gateway's registered port, and on the addresses and ports in `others`."""
    proxy = gateway.service.proxy
    assert proxy is not None
    # All callers of a host share its address, so the limit for clients at the edge does not apply by default.
    settings = gateway_settings(
        {"max_connections_per_client": 0, **proxy.config}, public_address(gateway, proxy), warnings
    )
    given, port = LenientTable(proxy.config), gateway.service.port
    listener = GatewayListener(
        "",
        given.count("bind_port") or settings.port_map.get(port, port),
        port,
        tuple({chain.name: chain for chain in chains}.values()),
        settings.edge,
        path_policy(gateway.config.entries, warnings),
    )
    listener = replace(listener, connections_max=given.count("max_inbound_connections") or listener.connections_max)
    sockets = dict.fromkeys((*((address, listener.bind_port) for address in settings.addresses), *others))
    return tuple(replace(listener, bind_address=address, bind_port=bind_port) for address, bind_port in sockets)
