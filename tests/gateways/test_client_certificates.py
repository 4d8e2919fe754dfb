"""A gateway starts to require client certificates while a client without one is connected."""

import socket
from contextlib import closing, suppress
from functools import partial

import pytest

from tests.support.agents.proxies import GATEWAY, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.credentials.secrets import secret
from tests.support.envoy.envoys import DEFAULT_DRAIN_S
from tests.support.gateways.gateway_agent import WAIT_S, gateway_mesh
from tests.support.gateways.gateway_listeners import browser
from tests.support.gateways.istio_gateways import SELECTOR, gateway, prefix, routes, server, to
from tests.support.peers.external_servers import ExternalCa
from tests.support.peers.socket_peers import Peer

pytestmark = run_on(WORKERS, GATEWAY)

HOST, CLOSED = "shop.example", 0


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    if proxies.is_envoy(GATEWAY):
        proxies.envoys.drain_s = DEFAULT_DRAIN_S  # so that no drain closes the connection
    with gateway_mesh(tmp_path_factory.mktemp("clients")) as running:
        running.on_gateway = partial(proxies.start_gateway, running.agent)
        running.backend("web")
        running.gateway("edge", **SELECTOR)
        yield running


def site(mode, path):
    tls = {"mode": mode} if mode == "ISTIO_MUTUAL" else {"mode": mode, "credentialName": "shop"}
    return gateway(server(443, "HTTPS", ["*"], "shop", tls=tls)), routes("site", [HOST], to("web", prefix(path)))


def status_on(peer, path):
    """Return the status of a request that claims to have a certificate."""
    with suppress(OSError, AssertionError):
        peer.send(f"GET {path} HTTP/1.1\r\nhost: {HOST}\r\nx-forwarded-client-cert: Hash=00\r\n\r\n".encode())
        return int(peer.read_message()[0].split()[1])
    return CLOSED


@pytest.mark.parametrize(
    ("before", "after", "in_envoy"),
    [
        ("SIMPLE", "MUTUAL", 403),
        ("OPTIONAL_MUTUAL", "MUTUAL", 403),
        ("SIMPLE", "ISTIO_MUTUAL", 500),  # a filter of the draining chain has lost its configuration
    ],
)
def test_an_open_connection_without_a_certificate_gets_no_route_that_needs_one(mesh, proxies, before, after, in_envoy):
    ca = ExternalCa()
    served, partner = ca.issue(HOST), browser(ca, ca.issue("partner.example"))
    mesh.apply(secret(served.chain_pem, served.key_pem, ca_crt=ca.bundle.ca_pem), *site(before, "/public"))
    mesh.wait(443, "/public", host=HOST, tls=browser(ca))
    connection = socket.create_connection((mesh.addresses["edge"], mesh.port(443)), WAIT_S)
    with closing(Peer(browser(ca).wrap_socket(connection, server_hostname=HOST))) as anonymous:
        assert status_on(anonymous, "/public") == 200
        mesh.apply(*site(after, "/private"))
        assert status_on(anonymous, "/private") == (in_envoy if proxies.is_envoy(GATEWAY) else CLOSED)
    # A failed write stays in OpenSSL's error queue of this thread, and would fail the next read of an open connection.
    assert mesh.request(443, "/private", host=HOST, tls=browser()).status == CLOSED
    assert (mesh.request(443, "/private", host=HOST, tls=partner).backend == "web") == (after == "MUTUAL")
