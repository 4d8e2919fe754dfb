"""Who may speak to whom, between the handshake and the first byte."""

import socket
import time

import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack, Ping
from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.agents.workers import Authority
from tests.support.sidecars.mesh_pair import Peer

GET = b"GET / HTTP/1.1\r\nHost: api\r\n\r\n"


def test_a_server_with_another_identity_gets_no_request(pair):
    hops = pair.hops(target={"expected_spiffe_ids": (pair.authority.spiffe_id("database"),)})
    client = hops.client()
    client.send(GET)
    head, body = client.read_message()
    assert head.startswith(b"HTTP/1.1 503 ")
    assert body.endswith(b"reset reason: remote connection failure")
    assert "identity was rejected" in pair.worker.log.read_text()
    assert pair.worker.counter("envoy_cluster_ssl_fail_verify_san") > 0
    hops.listener.settimeout(0.2)
    with pytest.raises(TimeoutError):
        hops.app()


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_a_call_moves_on_from_a_port_that_has_passed_to_another_service(pair, protocol):
    hops = pair.hops(protocol=protocol)
    hops.serve()
    identities = tuple(map(pair.authority.spiffe_id, ("api", "database")))
    endpoints = tuple(EndpointConfig(one, hops.address, hops.inbound_port, spiffe_id=one) for one in identities)
    hops.apply(target={"expected_spiffe_ids": identities, "endpoints": endpoints, "spans_clusters": True})
    rejected = pair.worker.counter("envoy_cluster_ssl_fail_verify_san")
    for _ in range(20):
        client = hops.client()
        client.send(GET.replace(b"GET", b"POST"))
        assert client.read_message()[1] == b"ok"
    assert pair.worker.counter("envoy_cluster_ssl_fail_verify_san") > rejected


def test_plaintext_at_the_inbound_listener_does_not_reach_the_application(pair):
    hops = pair.hops()
    client = Peer(socket.create_connection((hops.address, hops.inbound_port)))
    client.send(GET)
    while client._fill():
        pass
    client.close()
    assert b"HTTP" not in client.buffer


def ask_as(hops, leaf):
    """With TLS 1.3 a refusal arrives with the first read."""
    client = hops.tls_client(leaf=leaf)
    client.send(GET)
    client.read(1)


def test_a_client_of_another_ca_is_rejected(pair):
    hops = pair.hops()
    stranger = Authority("99999999-2222-3333-4444-555555555555")
    with pytest.raises(OSError):
        ask_as(hops, stranger.leaf("web"))


def trust(pair, config, *authorities):
    roots = tuple(one.root.root_cert_pem for one in authorities)
    sidecars = tuple(replace(one, trust_roots_pem=roots) for one in config.sidecars)
    config = replace(config, version=pair.next_version(), sidecars=sidecars)
    assert pair.worker.configure(config) == Ack(config.version)


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_a_retired_root_ends_only_the_connections_that_it_verified(pair, protocol):
    hops, old = pair.hops(protocol=protocol), Authority()
    hops.serve()
    config = hops.apply()
    trust(pair, config, pair.authority, old)
    stolen, renewed = hops.tls_client(authority=old), hops.tls_client()
    for client in (stolen, renewed):
        client.send(GET)
        assert client.read_message()[1] == b"ok"
    trust(pair, config, pair.authority)
    assert stolen.at_end()
    renewed.send(GET)
    assert renewed.read_message()[1] == b"ok"


def test_an_expired_client_is_rejected(pair):
    hops = pair.hops()
    leaf = pair.authority.leaf("web", not_before_s=time.time() - 50, not_after_s=time.time() - 5)
    with pytest.raises(OSError):
        ask_as(hops, leaf)


@pytest.mark.slow
def test_a_connection_lasts_no_longer_than_its_clients_certificate(pair):
    hops = pair.hops()
    hops.serve()
    ends_at = int(time.time()) + 3  # certificates count whole seconds
    leaf = pair.authority.leaf("web", not_after_s=ends_at)
    client = hops.tls_client(leaf=leaf)
    client.send(GET)
    assert client.read_message()[1] == b"ok"
    while time.time() < ends_at:
        client.sock.settimeout(max(0.01, ends_at - time.time()))
        with pytest.raises(TimeoutError):
            client._fill()  # silence until then
    client.sock.settimeout(5)
    client.send(GET + GET)
    assert client.read_message()[0].startswith(b"HTTP/1.1 403 ")
    assert client.at_end()


def test_a_host_whose_clock_is_past_a_certificates_expiry_serves_it_by_the_clusters_clock(pair):
    hops = pair.hops()
    hops.serve()
    leaf = pair.authority.leaf("web", not_before_s=time.time() - 100, not_after_s=time.time() - 1)
    pair.worker.ask(Ping(clock_ahead_s=-50.0))
    try:
        client = hops.tls_client(leaf=leaf)
        client.send(GET)
        assert client.read_message()[1] == b"ok"
    finally:
        pair.worker.ask(Ping(clock_ahead_s=0.0))


def test_sessions_are_never_resumed(pair):
    hops = pair.hops()
    client = hops.tls_client()
    client.send(GET)
    app = hops.app()
    app.read_message()
    app.send(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    client.read_message()
    session = client.sock.session
    assert session is None or not session.has_ticket


def test_an_endpoint_that_fails_verification_is_skipped(pair):
    hops = pair.hops()
    impostor = pair.hops()
    impostor_config = pair.authority.two_hops(
        outbound_port=9191, inbound_port=21000, app_port=8080, address=impostor.address, version=pair.next_version()
    )
    _web, api = impostor_config.sidecars
    fake = pair.authority.sidecar("impostor", inbound=api.inbound)
    real = hops.pair.authority.two_hops(
        outbound_port=9191, inbound_port=21000, app_port=8080, address=hops.address, version=pair.next_version(),
        target={"endpoints": (
            EndpointConfig("fake", impostor.address, 21000), EndpointConfig("real", hops.address, 21000),
        )},
    )  # fmt: skip
    config = type(real)(real.version, (*real.sidecars, fake))
    reply = pair.worker.configure(config)
    assert reply == Ack(config.version)
    app = None
    for _ in range(6):
        client = hops.client()
        client.send(b"POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 4\r\nConnection: close\r\n\r\nbody")
        app = app or hops.app()
        assert app.read_message()[1] == b"body"
        app.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        assert client.read_message()[1] == b"ok"
    impostor.listener.settimeout(0.1)
    with pytest.raises(TimeoutError):
        impostor.app()
