"""Istio's Gateways and VirtualServices on a real agent, in situations that often go wrong."""

import json
import socket
import time

import pytest

from tests.support.credentials import issuers
from tests.support.gateways.gateway_agent import gateway_mesh
from tests.support.gateways.istio_gateways import (
    SELECTOR,
    client_context,
    gateway,
    prefix,
    routes,
    server,
    tls_secret,
    to,
)
from tests.support.peers.external_servers import ExternalCa
from tests.support.peers.http2_peers import Answer, Client
from tests.support.resources.field_table import manifest

pytestmark = pytest.mark.slow

CA = ExternalCa()
WILDCARD = {"mode": "SIMPLE", "credentialName": "wildcard"}
HOSTS = ("a.example.test", "b.example.test")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    servers = (
        server(80, hosts=HOSTS, tls={"httpsRedirect": True}),
        server(443, "HTTPS", ["*.example.test"], tls=WILDCARD),
        *(server(8443, "HTTPS", [host], name=host, tls=WILDCARD) for host in HOSTS),
        server(8080),
    )
    sites = (routes(host[0], [host], to("web", headers={"response": {"set": {"x-site": host}}})) for host in HOSTS)
    with gateway_mesh(tmp_path_factory.mktemp("istio")) as running:
        running.gateway("ingress", namespace="istio-system", **SELECTOR)
        running.apply(tls_secret("wildcard", CA.issue("*.example.test")), gateway(*servers), *sites)
        running.backend("web")
        running.wait(443, host=HOSTS[0], tls=client_context(CA))
        yield running


def test_port_80_redirects_to_https(mesh):
    response = mesh.request(80, "/cart?id=1", host=HOSTS[0], headers={"x-forwarded-proto": "https"})
    assert (response.status, response.headers["location"]) == (301, f"https://{HOSTS[0]}/cart?id=1")
    assert mesh.request(443, "/cart?id=1", host=HOSTS[0], tls=client_context(CA)).backend == "web"
    assert mesh.request(80, host="other.test").status == 404


def on_one_connection(mesh, port, sni, *hosts):
    """Send a request for each host on one HTTP/2 connection, and return each status and site."""
    raw = socket.create_connection((mesh.addresses["ingress"], mesh.port(port)), 20)
    with client_context(CA, alpn=("h2",)).wrap_socket(raw, server_hostname=sni) as sock:
        client, found = Client(sock), []
        for host in hosts:
            number = client.h2.get_next_available_stream_id()
            head = {":method": "GET", ":scheme": "https", ":authority": host, ":path": "/"}
            client.h2.send_headers(number, list(head.items()), end_stream=True)
            client.answers[number] = Answer()
            client.flush()
            response = client.answer(number)
            found.append((response.status, response.headers.get(b"x-site", b"").decode()))
        return found


def test_a_browser_that_reuses_a_connection_for_another_host_of_the_certificate_never_gets_404(mesh):
    first, second = HOSTS
    assert on_one_connection(mesh, 443, first, first, second) == [(200, first), (200, second)]
    # With a server for each host, 421 makes the browser open another connection.
    assert on_one_connection(mesh, 8443, first, first, second, first) == [(200, first), (421, ""), (200, first)]
    assert on_one_connection(mesh, 8443, second, second) == [(200, second)]


def test_bad_routes_leave_the_others_of_their_host_working(mesh):
    host = "shared.test"
    mesh.apply(
        routes("no-service", [host], to("missing", prefix("/missing"))),
        routes("no-gateway", [host], to("web"), gateways=["missing"]),
        routes("no-delegate", [host], {"delegate": {"name": "missing"}}),
        routes("works", [host], to("web", prefix("/works"))),
    )
    mesh.wait(8080, "/works", host=host)
    mesh.wait(8080, "/missing", host=host, until=503)  # a rule is left out until its new backend has loaded
    assert [mesh.request(8080, path, host=host).status for path in ("/works", "/")] == [200, 404]
    assert mesh.request(8080, host=HOSTS[0]).status == 200
    rows = json.loads(mesh.agent.get("/v1/gateways"))
    failed = {row["Name"]: one["Reason"] for row in rows for one in row["Conditions"] if one["Message"]}
    assert [failed.get(name) for name in ("no-service", "no-gateway", "no-delegate", "works")] == [
        "BackendNotFound", "NoMatchingParent", "BackendNotFound", None,
    ]  # fmt: skip


def test_source_labels_match_those_of_the_gateway_instance(mesh):
    others = {"match": [{"sourceLabels": {"istio": "egressgateway"}}], "directResponse": {"status": 418}}
    mesh.apply(routes("labels", ["labels.test"], others, to("web", {"sourceLabels": SELECTOR})))
    mesh.wait(8080, host="labels.test")


def test_policies_and_routes_use_the_jwts_that_the_gateway_verifies(mesh):
    def status(path="/", **claims):
        token = issuers.token("ES256", at_s=time.time(), **claims).decode()
        return mesh.request(8080, path, host="jwt.test", headers={"authorization": f"Bearer {token}"}).status

    def member(group):
        match = {"headers": {"@request.auth.claims.Access.groups": {"exact": f"group-{group}"}}}
        return {"match": [match], "directResponse": {"status": 210 + group}}

    selector = {"selector": {"matchLabels": SELECTOR}}
    keys = {"issuer": issuers.ISSUER, "jwks": issuers.jwks(issuers.jwk("ES256"))}
    anonymous = {"from": [{"source": {"notRequestPrincipals": ["*"]}}], "to": [{"operation": {"hosts": ["jwt.test"]}}]}
    outsider = {"match": [{"withoutHeaders": {"@request.auth.claims[staff]": {"exact": "yes"}}}]}
    mesh.apply(
        manifest("RequestAuthentication", {**selector, "jwtRules": [keys]}, namespace="istio-system"),
        manifest("AuthorizationPolicy", {**selector, "action": "DENY", "rules": [anonymous]}, namespace="istio-system"),
        # With this many rules, the router looks up candidates by an index.
        routes("jwt", ["jwt.test"], *map(member, range(40)), outsider | {"directResponse": {"status": 418}}, to("web")),
    )
    mesh.wait(8080, host="jwt.test", until=403)
    mesh.wait(8080, host="jwt.test", until=lambda _response: status(staff="yes") == 200)
    assert [status(Access={"groups": ["other", "group-31"]}), status(), status(iss="other")] == [241, 418, 401]
    assert mesh.request(8080, host=HOSTS[0]).status == 200
