"""TLS and the PROXY protocol at a gateway of a real agent, with curl and HAProxy as its clients."""

import json
import subprocess

import pytest

from tests.support.agents.processes import wait_until
from tests.support.credentials.secrets import reveals, secret
from tests.support.gateways.gateway_agent import gateway_mesh
from tests.support.gateways.gateway_listeners import browser
from tests.support.gateways.istio_gateways import SELECTOR, gateway, routes, server, to
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs
from tests.support.peers.external_servers import ExternalCa, ExternalServer

CA = ExternalCa()
PARTNER, VAULT = CA.issue("partner.example"), CA.issue("vault.example")
SERVED = CA.issue("shop.example", "api.example")
BALANCER, CLIENT = "127.0.0.9", "127.0.0.10"

HAPROXY = """
defaults
  timeout connect 10s
  timeout client 10s
  timeout server 10s
listen front
  bind {address}:8443
  server gateway {gateway} source {source} {option}
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    """One port with HTTPS for shop.example, client certificates for api.example, and passthrough for vault.example."""
    servers = (
        server(443, "HTTPS", ["shop.example"], "shop", tls={"mode": "SIMPLE", "credentialName": "shop"}),
        server(443, "HTTPS", ["api.example"], "api", tls={"mode": "MUTUAL", "credentialName": "shop"}),
        server(443, "TLS", ["vault.example"], "vault", tls={"mode": "PASSTHROUGH"}),
    )
    passed = [{"match": [{"sniHosts": ["vault.example"]}], "route": [{"destination": {"host": "vault"}}]}]
    with gateway_mesh(tmp_path_factory.mktemp("agent")) as running:
        running.backend("web")
        with ExternalServer(VAULT, address=running.backend("vault", echo=False), port=8080):
            running.gateway("edge", config={"trusted_proxies": [BALANCER], "proxy_protocol": True}, **SELECTOR)
            running.apply(
                secret(SERVED.chain_pem, SERVED.key_pem, ca_crt=CA.bundle.ca_pem),
                gateway(*servers),
                routes("web", ["shop.example", "api.example"], to("web")),
                routes("vault", ["vault.example"], tls=passed),
            )
            running.wait(443, host="shop.example", tls=browser(CA))
            yield running


@pytest.mark.smoke
def test_one_port_terminates_verifies_clients_and_passes_through(mesh):
    assert mesh.request(443, host="api.example", tls=browser(CA)).status == 0
    assert mesh.request(443, host="api.example", tls=browser(CA, PARTNER)).backend == "web"
    assert mesh.request(443, host="api.example", sni="shop.example", tls=browser(CA)).status == 421
    assert json.loads(mesh.wait(443, host="vault.example", tls=browser(CA)).body)["sni"] == "vault.example"


def test_proxy_config_shows_the_chains_and_certificates_but_no_key(mesh):
    listeners, certificates = (mesh.command("proxy-config", view, "-service=edge") for view in ("listeners", "certs"))

    assert "shop.example (TLS: terminate)" in listeners
    assert "vault.example (TLS: passthrough)" in listeners
    assert "required" in listeners
    assert "shop.example, api.example" in certificates
    assert "client-ca" in certificates
    assert not reveals(mesh.agent.get("/v1/agent/proxy/config").decode(), SERVED.key_pem)


@needs("haproxy", "curl")
@pytest.mark.parametrize("option", ["send-proxy", "send-proxy-v2 proxy-v2-options crc32c"])
def test_the_backend_sees_the_address_of_curl_behind_haproxy(mesh, tmp_path, option):
    address, settings, roots = loopback_address(), tmp_path / "haproxy.cfg", tmp_path / "ca.pem"
    behind = f"{mesh.addresses['edge']}:{mesh.port(443)}"
    settings.write_text(HAPROXY.format(address=address, gateway=behind, source=BALANCER, option=option))
    roots.write_text(CA.bundle.ca_pem)
    curl = [
        "curl", "-s", "--noproxy", "*", "--max-time", "10", "--interface", CLIENT, "--cacert", roots, "--resolve",
        f"shop.example:8443:{address}", "-w", "\n%{http_version}", "https://shop.example:8443/",
    ]  # fmt: skip

    with subprocess.Popen(["haproxy", "-db", "-f", settings]) as balancer:
        try:
            wait_until(lambda: subprocess.run(curl, capture_output=True, check=False).returncode == 0)
            body, version = subprocess.run(curl, capture_output=True, check=True, text=True).stdout.split("\n")
        finally:
            balancer.kill()

    assert version == "2"
    assert json.loads(body)["headers"]["x-forwarded-for"] == CLIENT
