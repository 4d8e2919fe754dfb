"""Istio's `gatewayTopology` at the gateways of a real agent, with HAProxy as the load balancer."""

import http.client
import json
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest

from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import GATEWAY, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.credentials.secrets import secret
from tests.support.gateways import gateway_api
from tests.support.gateways.gateway_agent import WAIT_S, gateway_mesh, listens
from tests.support.gateways.gateway_listeners import browser
from tests.support.gateways.istio_gateways import SELECTOR, gateway, routes, server, to
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs
from tests.support.peers.external_servers import ExternalCa, ExternalServer

pytestmark = run_on(WORKERS, GATEWAY)

CA = ExternalCa()
SERVED, PARTNER, VAULT = CA.issue("shop.example", "api.example"), CA.issue("partner"), CA.issue("vault.example")
BALANCER, CLIENT, OTHER = "127.0.0.9", "127.0.0.10", "127.0.0.11"
TCP_PORT, REDIRECT_PORT = 9000, 8081
FOR, CERTIFICATE = "x-forwarded-for", "x-forwarded-client-cert"
HAPROXY = "defaults\n  timeout connect 10s\n  timeout client 10s\n  timeout server 10s\n"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    """The gateway `edge` has every kind of Istio's servers. The backend's sidecar keeps x-forwarded-client-cert."""
    servers = (
        server(),
        server(REDIRECT_PORT, tls={"httpsRedirect": True}),
        server(TCP_PORT, "TCP"),
        server(443, "HTTPS", ["shop.example"], "shop", tls={"mode": "SIMPLE", "credentialName": "shop"}),
        server(443, "HTTPS", ["api.example"], "api", tls={"mode": "MUTUAL", "credentialName": "shop"}),
        server(443, "TLS", ["vault.example"], "vault", tls={"mode": "PASSTHROUGH"}),
    )
    passed = [{"match": [{"sniHosts": ["vault.example"]}], **to("vault")}]
    with gateway_mesh(tmp_path_factory.mktemp("topology")) as running:
        running.on_gateway = partial(proxies.start_gateway, running.agent)
        running.apply({"Kind": "service-defaults", "Name": "relayed", "Protocol": "tcp"})
        running.apply({"Kind": "proxy-defaults", "Name": "global", "Config": {"forward_client_cert": "always_forward"}})
        running.backend("relayed")
        running.backend("web")
        with ExternalServer(VAULT, address=running.backend("vault", echo=False), port=8080):
            running.gateway("edge", **SELECTOR)
            running.apply(
                secret(SERVED.chain_pem, SERVED.key_pem, ca_crt=CA.bundle.ca_pem),
                gateway(*servers),
                routes("web", ["*"], to("web"), tcp=[to("relayed")]),
                routes("vault", ["vault.example"], tls=passed),
            )
            running.wait(gateway="edge")
            yield running


def settings(**topology):
    return {"defaultConfig": {"gatewayTopology": topology}}


def policy(action, **source):
    spec = {"selector": {"matchLabels": SELECTOR}, "action": action, "rules": [{"from": [{"source": source}]}]}
    metadata = {"name": "by-address"}
    return {"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": metadata, "spec": spec}


@contextmanager
def applied(mesh, *manifests):
    mesh.apply(*manifests)
    try:
        yield
    finally:
        mesh.apply(*manifests, method="DELETE")


@contextmanager
def haproxy(mesh, folder, ports, options, server_options=""):
    """Run HAProxy before some ports of `edge`, and yield a function that sends a request from a given address."""
    address, file = loopback_address(), folder / "haproxy.cfg"
    sections = (
        f"listen p{port}\n  bind {address}:{port}\n  {options}\n"
        f"  server gateway {mesh.addresses['edge']}:{port} source {BALANCER} {server_options}\n"
        for port in map(mesh.port, ports)
    )
    file.write_text(HAPROXY + "".join(sections))

    def request(source, port=80, host="shop.example", headers=None):
        connection = http.client.HTTPConnection(address, mesh.port(port), DEADLINE_S, (source, 0))
        try:
            connection.connect()
            if port == 443:
                connection.sock = browser(CA).wrap_socket(connection.sock, server_hostname=host)
            connection.request("GET", "/", headers={"host": host, **(headers or {})})
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()

    with subprocess.Popen(["haproxy", "-db", "-f", file]) as balancer:
        try:
            wait_until(lambda: listens(address, mesh.port(ports[-1])), timeout_s=WAIT_S)
            yield request
        finally:
            balancer.kill()


def client_of(mesh, name, listed="192.0.2.1, 192.0.2.2, 192.0.2.3"):
    response = mesh.wait(gateway=name, host=f"{name}.test", headers={FOR: listed})
    return response.received["headers"]["x-envoy-external-address"]


def test_the_client_is_counted_from_the_right_and_the_whole_list_is_kept(mesh):
    listed = "192.0.2.1, 192.0.2.2, 192.0.2.3"
    with applied(mesh, settings(numTrustedProxies=2)):
        sent = {FOR: listed, "x-envoy-external-address": "192.0.2.9", "x-forwarded-proto": "https"}
        received = mesh.wait(gateway="edge", headers=sent).received["headers"]
        assert received[FOR] == f"{listed},127.0.0.1"
        assert (received["x-envoy-external-address"], received["x-forwarded-proto"]) == ("192.0.2.2", "https")
        for unusable in ("", "192.0.2.3", "unknown, 192.0.2.3"):
            assert client_of(mesh, "edge", unusable) == "127.0.0.1"
        assert client_of(mesh, "edge", "junk, " * 40 + "2001:db8::1, junk") == "2001:db8::1"
        assert mesh.request(REDIRECT_PORT, gateway="edge").status == 301
        assert mesh.request(REDIRECT_PORT, gateway="edge", headers={"x-forwarded-proto": "https"}).status == 200
    assert client_of(mesh, "edge") == "127.0.0.1"


@needs("haproxy")
def test_remote_ip_blocks_match_the_client_of_an_http_load_balancer(mesh, tmp_path):
    with (
        applied(mesh, settings(numTrustedProxies=1), policy("DENY", remoteIpBlocks=[CLIENT])),
        haproxy(mesh, tmp_path, [80], "mode http\n  option forwardfor") as request,
    ):
        assert request(OTHER, headers={FOR: CLIENT})["headers"]["x-envoy-external-address"] == OTHER
        assert not request(CLIENT, headers={FOR: OTHER})
        explained = mesh.command("explain", "http://shop.example/", f"-header={FOR}: {CLIENT}")
        assert "Denied (403)" in explained
        explained = mesh.command("explain", "http://shop.example/", f"-header={FOR}: {CLIENT}, {OTHER}")
        assert "Denied" not in explained
        assert "address 1 from the right" in explained
        mesh.apply(policy("ALLOW", ipBlocks=[BALANCER]))
        assert request(CLIENT)
        assert mesh.request(gateway="edge", headers={FOR: BALANCER}).status == 403


@needs("haproxy")
@pytest.mark.parametrize("version", ["send-proxy", "send-proxy-v2"])
def test_with_the_proxy_protocol_ip_blocks_match_the_load_balancer_at_every_server(mesh, tmp_path, version):
    servers = [(80, "shop.example"), (443, "shop.example"), (443, "vault.example"), (TCP_PORT, "shop.example")]
    with (
        applied(mesh, settings(proxyProtocol={}), policy("ALLOW", remoteIpBlocks=[CLIENT])),
        haproxy(mesh, tmp_path, [80, 443, TCP_PORT], "mode tcp", version) as request,
    ):
        wait_until(lambda: request(CLIENT), timeout_s=WAIT_S)
        assert request(CLIENT, headers={FOR: OTHER})["headers"]["x-envoy-external-address"] == CLIENT
        assert mesh.request(gateway="edge").status == 0
        for rule, admitted in (
            (policy("ALLOW", remoteIpBlocks=[CLIENT]), [CLIENT]),
            (policy("ALLOW", ipBlocks=[CLIENT]), []),
            (policy("ALLOW", ipBlocks=[BALANCER], notRemoteIpBlocks=[CLIENT]), [OTHER]),
        ):
            mesh.apply(rule)
            for port, host in servers:
                assert [source for source in (CLIENT, OTHER) if request(source, port, host)] == admitted, (port, host)
        mesh.apply(settings(proxyProtocol={}, numTrustedProxies=1))
        assert request(CLIENT, headers={FOR: OTHER})["headers"][FOR] == f"{OTHER},{CLIENT}"
        assert not request(CLIENT)
    mesh.wait(gateway="edge")


def test_a_client_certificate_is_appended_to_the_details_that_its_sender_forwards(mesh):
    with applied(mesh, settings(forwardClientCertDetails="APPEND_FORWARD")):
        tls, sent = browser(CA, PARTNER), {CERTIFICATE: "sent"}
        received = mesh.wait(443, gateway="edge", host="api.example", tls=tls, headers=sent).received["headers"]
    forwarded, own = received[CERTIFICATE].split(",")
    assert (forwarded, "DNS=partner" in own) == ("sent", True)


def test_only_gateways_of_the_class_istio_have_a_topology_and_their_own_replaces_that_of_the_mesh(mesh):
    def serve(name, class_name, annotation="", **config):
        mesh.gateway(name, config=config)
        manifest = gateway_api.gateway(
            gateway_api.listener(hostname=f"{name}.test"), name=name, gatewayClassName=class_name
        )
        manifest["metadata"]["annotations"] = {"proxy.istio.io/config": annotation} if annotation else {}
        mesh.apply(manifest, gateway_api.route(name, gateway_api.to("web"), parentRefs=[{"name": name}]))
        return client_of(mesh, name)

    two = '{"gatewayTopology": {"numTrustedProxies": 2}}'
    with applied(mesh, settings(numTrustedProxies=1)):
        assert serve("sites", "mesh", two) == "127.0.0.1"
        assert serve("inherits", "istio") == "192.0.2.3"
        assert serve("annotated", "istio", two) == "192.0.2.2"
        denial = policy("DENY", remoteIpBlocks=["192.0.2.2"])
        del denial["spec"]["selector"]
        denial["spec"]["targetRef"] = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "annotated"}
        with applied(mesh, denial):
            for listed, status in (("192.0.2.2, 192.0.2.3", 403), ("192.0.2.3, 192.0.2.2", 200)):
                assert mesh.request(gateway="annotated", host="annotated.test", headers={FOR: listed}).status == status
        assert serve("registered", "istio", two, gateway_topology={"trusted_hops": 3}) == "192.0.2.1"
        assert serve("listing", "istio", trusted_proxies=[BALANCER]) == "127.0.0.1"
