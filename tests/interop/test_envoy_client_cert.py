"""A real Envoy and our worker tell an application the same about its caller's certificate."""

import contextlib
import socket

from agent.dataplane.control import Ack
from agent.dataplane.tls.contexts import client_context
from mesh.proxy.sidecar_config import InboundListener, WorkerConfig
from tests.interop.envoy_actions import Recorder, parsed
from tests.support.agents.workers import Authority, WorkerProcess
from tests.support.envoy.envoy_peer import HTTP, endpoint, running
from tests.support.host.loopback import free_ports, loopback_address
from tests.support.host.needs import needs
from tests.support.peers.socket_peers import TIMEOUT_S, Peer

pytestmark = needs("envoy")

_TLS = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext"
MODES = {  # ours and Envoy's
    "sanitize": "SANITIZE",
    "forward": "FORWARD_ONLY",
    "append_forward": "APPEND_FORWARD",
    "sanitize_set": "SANITIZE_SET",
    "always_forward": "ALWAYS_FORWARD_ONLY",
}
FIELDS = ((), ("uri",), ("uri", "subject", "dns", "cert"))
GIVEN = ("", "By=x;URI=spiffe://other", "By=x,By=y")
HEADER = "x-forwarded-client-cert"


def listener(name, port, mode, fields, authority, leaf):
    """Envoy's, for callers with a certificate."""
    chain, key = leaf
    certificate = {"certificate_chain": {"inline_string": chain}, "private_key": {"inline_string": key}}
    common = {
        "tls_certificates": [certificate],
        "validation_context": {"trusted_ca": {"inline_string": authority.root.root_cert_pem}},
    }
    tls = {"@type": _TLS, "common_tls_context": common, "require_client_certificate": True}
    routes = [{"match": {"prefix": "/"}, "route": {"cluster": "app"}}]
    manager = {
        "@type": f"{HTTP}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": name,
        "forward_client_cert_details": MODES[mode],
        "set_current_client_cert_details": dict.fromkeys(fields, True),
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        "http_filters": [
            {"name": "envoy.filters.http.router", "typed_config": {"@type": f"{HTTP}.http.router.v3.Router"}}
        ],
    }
    chains = [
        {
            "transport_socket": {"name": "envoy.transport_sockets.tls", "typed_config": tls},
            "filters": [{"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}],
        }
    ]
    return {"name": name, **endpoint(port), "filter_chains": chains}


def test_both_proxies_forward_the_same_client_certificate_details(tmp_path):
    authority, address = Authority(), loopback_address()
    api, web = authority.leaf("api"), authority.leaf("web")
    cases = [(mode, fields) for mode in MODES for fields in FIELDS]
    ports, own_ports = free_ports(len(cases)), range(21000, 21000 + len(cases))
    context = client_context(*web, (authority.root.root_cert_pem,))
    with contextlib.closing(Recorder()) as application:
        application.answer = b"HTTP/1.1 200 X\r\ncontent-length: 0\r\n\r\n"
        (app_port, _) = application.ports
        assignment = {"cluster_name": "app", "endpoints": [{"lb_endpoints": [{"endpoint": endpoint(app_port)}]}]}
        listeners = [listener(str(port), port, *case, authority, api) for port, case in zip(ports, cases, strict=True)]
        clusters = [{"name": "app", "type": "STATIC", "load_assignment": assignment}]
        sidecars = tuple(
            authority.sidecar(
                "api",
                proxy_id=str(port),
                leaf=api,
                inbound=InboundListener(
                    address, port, "127.0.0.1", app_port, "http",
                    default_allow=True, forward_client_cert=mode, client_cert_fields=fields,
                ),
            )
            for port, (mode, fields) in zip(own_ports, cases, strict=True)
        )  # fmt: skip

        def heard(host, port, given):
            with contextlib.closing(
                Peer(context.wrap_socket(socket.create_connection((host, port), TIMEOUT_S)))
            ) as peer:
                line = f"{HEADER}: {given}\r\n" if given else ""
                peer.send(f"GET / HTTP/1.1\r\nhost: api\r\n{line}\r\n".encode())
                peer.read_message()
            return parsed(application.last[1])[1].get(HEADER)

        with (
            running(tmp_path, {"static_resources": {"listeners": listeners, "clusters": clusters}}, ports),
            contextlib.closing(WorkerProcess(tmp_path)) as worker,
        ):
            assert worker.configure(WorkerConfig(1, sidecars)) == Ack(1)
            told = 0
            for port, own_port, case in zip(ports, own_ports, cases, strict=True):
                for given in GIVEN:
                    ours, theirs = heard(address, own_port, given), heard("127.0.0.1", port, given)
                    assert ours == theirs, (case, given)
                    told += theirs is not None and authority.spiffe_id("api") in theirs
            assert told == 2 * len(FIELDS) * len(GIVEN)
