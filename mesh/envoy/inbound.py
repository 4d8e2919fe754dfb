"""The public listener of a sidecar, with filter chains for each port of the application.

As in `PortSelector`, a connection's original destination chooses the port, and otherwise its ALPN protocols do. The
choice grants nothing, because every chain of a port has that port's rules.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from mesh.envoy.authorization.filters import authorization_filters
from mesh.envoy.builder import Builder
from mesh.envoy.http import connection_manager
from mesh.envoy.listeners import PUBLIC_LISTENER, TLS_INSPECTOR, add_listener, connection_limit
from mesh.envoy.proto import duration, extension, present
from mesh.envoy.resources import Json
from mesh.envoy.tcp import tcp_filters
from mesh.envoy.tls import mesh_downstream
from mesh.model.ports import port_label
from mesh.proxy.client_cert import ClientCertField, ForwardClientCert
from mesh.proxy.port_selection import alpn_protocols, selects_http2
from mesh.proxy.sidecar_config import InboundListener
from mesh.proxyconfig.listener import listener_config

_ORIGINAL_DESTINATION: Final = extension(
    "envoy.filters.listener.original_dst", "filters.listener.original_dst.v3.OriginalDst"
)
_SERVER_FIRST_S: Final = 1.0  # as in the workers: a client that is silent for this long is plaintext
_FORWARD_MODES: Final[dict[ForwardClientCert, str]] = {
    "sanitize": "SANITIZE",
    "forward": "FORWARD_ONLY",
    "append_forward": "APPEND_FORWARD",
    "sanitize_set": "SANITIZE_SET",
    "always_forward": "ALWAYS_FORWARD_ONLY",
}
# Envoy sanitizes only the spelling with hyphens, but CGI and WSGI applications accept the others too.
_OTHER_SPELLINGS: Final = [f"x{a}forwarded{b}client{c}cert" for a in "-_" for b in "-_" for c in "-_"][1:]


def add_inbound(builder: Builder, listener: InboundListener) -> None:
    """Add the public listener, with the clusters, routes and rules of all ports."""
    ports = listener.ports
    by_destination = len(ports) > 1 or _passes_tls(listener)
    chains = list(_chains(builder, listener, ports, {}))
    if by_destination:
        for number, port in {one.local_port: one for one in reversed(ports)}.items():
            if number != listener.bind_port:
                chains += _chains(builder, port, (port,), {"destination_port": number})
    filters = [_ORIGINAL_DESTINATION] if by_destination else []
    if any(one.port_name or one.mtls == "permissive" for one in ports):
        filters.append(TLS_INSPECTOR)
    may_speak_first = any(map(_passes_tls, ports))
    add_listener(
        builder,
        PUBLIC_LISTENER,
        listener.bind_address,
        listener.bind_port,
        chains,
        "inbound",
        **present(
            listener_filters=filters,
            listener_filters_timeout=may_speak_first and duration(_SERVER_FIRST_S),
            continue_on_listener_filters_timeout=may_speak_first,
        ),
    )
    if may_speak_first:
        builder.approximate("mTLS without SNI on a permissive TCP port", "Envoy passes it to the application")
    if len(chains) > len(ports) and any(one.rate_limit for one in ports if one.protocol == "http"):
        feature = "an instance's rate limit with permissive mTLS or named ports"
        builder.approximate(feature, "each of Envoy's filter chains has the whole limit")


def _passes_tls(port: InboundListener) -> bool:
    """Return whether the application's own TLS passes through. HTTP ports could not authorize the requests in it."""
    return port.mtls == "permissive" and port.protocol == "tcp"


def _chains(
    builder: Builder, default: InboundListener, ports: tuple[InboundListener, ...], match: Json
) -> Iterator[Json]:
    """Yield the chains for the connections that meet `match`. Those that name none of `ports` reach `default`."""
    secure = dict(match)
    if default.mtls == "permissive":
        yield _chain(builder, default, match, None)
        secure["transport_protocol"] = "tls"
    if _passes_tls(default):  # see `is_mesh_tls`
        sidecar = builder.sidecar
        direct = () if match else (sidecar.service.lower(), "*.consul")
        secure["server_names"] = [f"*.internal.{sidecar.trust_domain}", *direct]
    yield _chain(builder, default, secure, alpn_protocols("", http2=default.protocol == "http"))
    for port in ports:
        for protocol in alpn_protocols(port.port_name, http2=port.protocol == "http") if port.port_name else ():
            yield _chain(builder, port, {**secure, "application_protocols": [protocol]}, (protocol,))


def _chain(builder: Builder, port: InboundListener, match: Json, alpn: tuple[str, ...] | None) -> Json:
    """Return a chain for mTLS with these ALPN protocols or, for None, a chain for connections without an identity."""
    name = PUBLIC_LISTENER if port.is_default_port else f"{PUBLIC_LISTENER}~{port_label(port.port_name)}"
    config = listener_config(builder.sidecar, port)
    authorization = authorization_filters(builder, name, config)
    if alpn is None:
        config = replace(config, tls=None)
    if port.protocol == "http":
        settings = _client_cert_settings(port.forward_client_cert, port.client_cert_fields)
        if alpn is not None and len(alpn) == 1 and selects_http2(alpn[0]):
            settings["codec_type"] = "HTTP2"  # Envoy recognizes only `h2` itself
        filters = [connection_manager(builder, name, config, filters=authorization, settings=settings)]
    else:
        filters = [*authorization, *tcp_filters(builder, config)]
    selectors = (match.get("destination_port", "public"), "plaintext" if alpn is None else ",".join(alpn) or "mtls")
    return present(
        # Envoy drains a chain whose name changes, which is the only way to end calls that it has already authorized.
        name="/".join(map(str, (name, *selectors, builder.options.revocations.get(port.port_name, 0)))),
        filter_chain_match=match,
        transport_socket=None if alpn is None else mesh_downstream(builder, alpn),
        filters=[connection_limit(config), *filters],
    )


def _client_cert_settings(mode: ForwardClientCert, fields: tuple[ClientCertField, ...]) -> Json:
    settings: Json = {"forward_client_cert_details": _FORWARD_MODES[mode]}
    if mode in ("append_forward", "sanitize_set"):
        settings["set_current_client_cert_details"] = dict.fromkeys(fields, True)
    removal = {"mutations": [{"remove": name} for name in _OTHER_SPELLINGS]}
    kind = "http.early_header_mutation.header_mutation.v3.HeaderMutation"
    settings["early_header_mutation_extensions"] = [
        extension("envoy.http.early_header_mutation.header_mutation", kind, removal)
    ]
    return settings
