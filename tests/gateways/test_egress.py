"""Calls to external hosts through a real sidecar and gateway, in a network namespace with its own hosts file."""

import contextlib
import json
import ssl
import subprocess
from urllib.parse import urlencode

import pytest
import yaml

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentWithHosts, wait_until
from tests.support.credentials.secrets import secret
from tests.support.gateways.gateway_agent import WAIT_S, GatewayMesh
from tests.support.host.namespaces import hosts, ip, needs_namespaces
from tests.support.peers.external_servers import ExternalCa, ExternalServer
from tests.support.peers.socket_peers import Peer
from tests.support.resources.egress_manifests import (
    backend_tls_policy,
    config_map,
    hostname,
    manifest,
    service_entry,
    tls_rule,
    virtual_service,
)

pytestmark = needs_namespaces

CA = ExternalCa()
APPLICATION_USER = 4242
RULES = f"""
table inet redirected {{
  chain output {{
    type nat hook output priority -100;
    meta skuid {APPLICATION_USER} ip daddr != 127.0.0.0/8 meta l4proto tcp redirect to :15001
  }}
}}
"""
SERVERS = {
    "pay.test": "192.0.2.1",
    "a.cdn.test": "192.0.2.2",
    "b.cdn.test": "192.0.2.3",
    "secret.cdn.test": "192.0.2.4",
    "other.example": "192.0.2.5",
}
NAMES = SERVERS | {"alias.cdn.test": SERVERS["secret.cdn.test"], "local.cdn.test": "127.0.0.1"}
UPSTREAMS = [
    {"DestinationName": "pay.test", "LocalBindPort": 9191},
    {"DestinationName": "pay.test", "LocalBindPort": 9192, "Config": {"disable_auto_host_rewrite": True}},
    {"DestinationName": "api", "LocalBindPort": 9193},
]
CLOSED = 0


class World:
    def __init__(self, host, mesh, folder):
        self.host, self.mesh, self.folder = host, mesh, folder
        self.applied = []

    def apply(self, *manifests):
        self.mesh.apply(*manifests)
        self.applied += manifests

    def connect(self, name, port, *, at="", sni=None):
        sock = self.host.connect(at or NAMES[name], port, user_id=APPLICATION_USER)
        if sni is not None:
            context = ssl.create_default_context(cadata=CA.bundle.ca_pem)
            sock = context.wrap_socket(sock, server_hostname=sni)
        return contextlib.closing(Peer(sock))

    def get(self, name, path="/", *, port=80, at="", tls=False):
        """Return the status, and the request as the server saw it. `at` is the address that the application dials."""
        try:
            with self.connect(name, 443 if tls else port, at=at, sni=name if tls else None) as peer:
                return exchange(peer, name, path)
        except OSError, AssertionError:
            return CLOSED, {}

    def expect(self, status, name, path="/", *, seen=None, **options):
        last = []

        def is_met():
            last[:] = self.get(name, path, **options)
            return last[0] == status and all(last[1].get(key) == value for key, value in (seen or {}).items())

        wait_until(is_met, timeout_s=WAIT_S, why=lambda: f"{last}\n{self.mesh.agent.log.read_text()[-3000:]}")

    def explain(self, **query):
        status, body = self.mesh.agent.request("POST", f"/v1/resources/explanation?{urlencode(query)}", b"")
        assert status == 200, body
        return body.decode()

    def read(self, path):
        return self.mesh.agent.get(path).decode()


def exchange(peer, name, path="/"):
    peer.send(f"GET {path} HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
    head, body = peer.read_message()
    return int(head.split()[1]), json.loads(body) if body.startswith(b"{") else {}


def intentions(destination, source="web", **decision):
    return {"Kind": "service-intentions", "Name": destination, "Sources": [{"Name": source, **decision}]}


@pytest.fixture(scope="module")
def module_world(tmp_path_factory):
    folder = tmp_path_factory.mktemp("egress")
    with hosts(1) as (host,), host.entered(), contextlib.ExitStack() as stack:
        ip(*(f"address add {address}/32 dev lo" for address in SERVERS.values()))
        subprocess.run(["nft", "-f", "-"], input=RULES, text=True, check=True, timeout=10)
        for name, address in SERVERS.items():
            certificate = CA.issue(name, "*.cdn.test")
            for port, options in ((80, {}), (443, {"certificate": certificate})):
                stack.enter_context(ExternalServer(address=address, port=port, name=name, **options))
            stack.enter_context(ExternalServer(certificate, client_ca=CA.bundle, address=address, port=8443, name=name))
        stack.enter_context(ExternalServer(address="127.0.0.1", port=80, name="a local application"))
        (folder / "ca.pem").write_text(CA.bundle.ca_pem)
        settings = {"connect": {"certificate_dirs": [str(folder)]}}
        environment = {"SSL_CERT_FILE": str(folder / "ca.pem")}
        agent = AgentWithHosts("egress", folder, "-dev", "-proxy-workers=1", settings=settings, environment=environment)
        agent.addresses = NAMES
        agent.start()
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        agent.wait_ready()
        sidecar = {"Port": 21010, "Proxy": {"Mode": "transparent", "Upstreams": UPSTREAMS}}
        agent.put("/v1/agent/service/register", {"Name": "web", "Port": 9000, "Connect": {"SidecarService": sidecar}})
        mesh = GatewayMesh(agent)
        stack.callback(mesh.close)
        mesh.gateway("out")
        yield World(host, mesh, folder)


def identity(given):
    if isinstance(given, str):
        return given
    return given.get("kind", given.get("Kind")), str(given.get("metadata", given.get("Name")))


@pytest.fixture
def world(module_world):
    module_world.mesh.apply({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}})
    yield module_world
    named = {identity(one): one for one in module_world.applied}
    module_world.mesh.apply(*named.values(), method="DELETE")
    module_world.applied.clear()
    for name in ("pay.test", "a.cdn.test"):
        module_world.expect(CLOSED, name)


@pytest.mark.smoke
def test_a_sidecar_originates_tls_whatever_address_the_application_dials(world):
    world.apply(service_entry("pay.test", target_port=443), tls_rule("pay.test"))
    for at in ("", SERVERS["other.example"]):
        world.expect(200, "pay.test", at=at, seen={"server": "pay.test", "sni": "pay.test"})
    assert world.get("other.example")[0] == CLOSED
    world.apply(tls_rule("pay.test", subjectAltNames=["another.test"]))
    world.expect(503, "pay.test")


def test_a_tcp_host_with_tls_origination_is_not_relayed_at_an_address_that_the_sidecar_has_not_seen(world):
    world.mesh.apply({"outboundTrafficPolicy": {"mode": "ALLOW_ANY"}})
    world.apply(service_entry("pay.test", "TCP", target_port=443), tls_rule("pay.test"))
    world.expect(200, "pay.test", seen={"sni": "pay.test"})
    assert world.get("pay.test", at=SERVERS["other.example"])[0] == CLOSED
    world.apply(service_entry("other.example", "TCP"))
    world.expect(200, "other.example")
    world.mesh.apply({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}})


def test_replaced_certificate_files_apply_without_a_restart(world):
    path = world.folder / "client.pem"
    files = {"clientCertificate": str(path), "privateKey": str(path), "caCertificates": str(world.folder / "ca.pem")}
    world.apply(service_entry("pay.test", target_port=8443), tls_rule("pay.test", "MUTUAL", **files))
    world.expect(503, "pay.test")
    for name in ("first.test", "second.test"):
        client = CA.issue(name)
        path.write_text(client.chain_pem + client.key_pem)
        world.expect(200, "pay.test", seen={"client": [name]})


def test_an_upstream_rewrites_the_host_header_or_keeps_it_on_request(world):
    world.apply(service_entry("pay.test"))
    for port, sent, received in (
        (9191, "127.0.0.1:9191", "pay.test"),
        (9191, "own.test", "own.test"),
        (9192, "127.0.0.1:9192", "127.0.0.1:9192"),
    ):
        world.expect(200, sent, at="127.0.0.1", port=port, seen={"host": received})
    world.apply(virtual_service("pay.test", rewrite={"authority": "rewritten.test"}))
    world.expect(200, "pay.test", seen={"host": "rewritten.test"})


def test_routes_time_out_retry_and_lead_from_a_service_to_an_external_host(world):
    rule = {"timeout": "0.3s", "retries": {"attempts": 2, "retryOn": "502"}}
    world.apply(service_entry("pay.test"), virtual_service("pay.test", **rule), virtual_service("api", "pay.test"))
    world.expect(504, "pay.test", "/stall")
    world.expect(502, "pay.test", "/status/502")
    world.expect(200, "api", at="127.0.0.1", port=9193, seen={"server": "pay.test"})
    assert "pay.test:80" in world.explain(source="web", destination="api")
    explained = world.explain(source="web", destination="pay.test")
    assert "VirtualService default/pay-test" in explained, explained
    assert "~" not in explained


def test_l7_intentions_apply_also_to_the_hosts_address(world):
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}, {"Action": "deny", "HTTP": {"PathPrefix": "/"}}]
    world.apply(service_entry("pay.test"), intentions("pay.test", Permissions=permissions))
    world.expect(403, "pay.test", "/admin")
    world.expect(200, "pay.test", "/v1/charges")
    assert world.get("pay.test", "/v1/../admin")[0] == 403
    assert world.get("other.example", "/admin", at=SERVERS["pay.test"])[0] == 403
    assert "denies it" in world.explain(source="web", destination="pay.test", path="/admin")
    assert "allows it" in world.explain(source="web", destination="pay.test", path="/v1")


@pytest.mark.parametrize("tls", [False, True])
def test_a_name_under_a_wildcard_reaches_only_its_own_address(world, tls):
    entry = service_entry("*.cdn.test", "TLS", 443) if tls else service_entry("*.cdn.test")
    world.apply(entry, intentions("secret.cdn.test", Action="deny"))
    for name in ("a.cdn.test", "b.cdn.test"):
        world.expect(200, name, tls=tls, at=SERVERS["other.example"], seen={"server": name})
    allowed = SERVERS["a.cdn.test"]
    world.expect(CLOSED, "a.cdn.test", tls=tls, at=SERVERS["secret.cdn.test"])
    for name, status in (("secret", 403), ("alias", 403), ("local", 403), ("unknown", 503)):
        assert world.get(f"{name}.cdn.test", tls=tls, at=allowed)[0] == (CLOSED if tls else status), name
    assert world.get("other.example", tls=tls, at=allowed)[0] == CLOSED


def test_an_allowed_host_may_share_its_address_with_a_denied_one(world):
    world.apply(*(service_entry(name) for name in ("alias.cdn.test", "secret.cdn.test")))
    world.expect(200, "secret.cdn.test")
    world.apply(intentions("secret.cdn.test", Action="deny"), intentions("alias.cdn.test", Action="allow"))
    world.expect(CLOSED, "secret.cdn.test")
    world.expect(200, "alias.cdn.test")
    with world.connect("alias.cdn.test", 80) as peer:
        assert [exchange(peer, name)[0] for name in ("alias.cdn.test", "secret.cdn.test")] == [200, 403]


@pytest.mark.parametrize(("protocol", "port"), [("HTTP", 80), ("TLS", 443), ("TCP", 443)])
def test_an_unlisted_host_is_blocked_at_the_address_of_a_listed_one(world, protocol, port):
    world.apply(service_entry("alias.cdn.test", protocol, port))
    world.expect(200, "alias.cdn.test", tls=port == 443)
    assert world.get("secret.cdn.test", tls=port == 443)[0] == CLOSED


def test_a_connection_to_a_listed_host_carries_no_requests_for_an_unlisted_one(world):
    world.apply(service_entry("alias.cdn.test"))
    address = NAMES["alias.cdn.test"]
    world.expect(200, address, at=address)
    with world.connect("alias.cdn.test", 80) as peer:
        names = "alias.cdn.test", "ALIAS.cdn.test.:80", f"{address}:80", "secret.cdn.test"
        assert [exchange(peer, name)[0] for name in names] == [200, 200, 200, 403]


def test_a_forward_proxy_is_listed_and_allowed_as_itself(world):
    def rows():
        return {(one["Host"], one["Protocol"]) for one in json.loads(world.read("/v1/mesh/egress"))["Hosts"]}

    def call():
        return world.get("bank.test", "http://bank.test/", at=SERVERS["b.cdn.test"])[0]

    world.mesh.agent.wait_for_proxies()
    assert call() == CLOSED
    wait_until(lambda: (SERVERS["b.cdn.test"], "tcp") in rows(), timeout_s=WAIT_S, why=rows)
    assert ("bank.test", "http") not in rows()
    world.apply(service_entry("b.cdn.test", "TCP"))
    wait_until(lambda: call() == 200, timeout_s=WAIT_S)


def test_requests_follow_a_host_to_its_new_address(world):
    path = world.folder / "hosts"
    former = path.read_text()
    world.apply(service_entry("pay.test"))
    world.expect(200, "pay.test", seen={"server": "pay.test"})
    for text, server in ((f"{SERVERS['other.example']} pay.test\n", "other.example"), (former, "pay.test")):
        path.write_text(text)
        world.expect(200, "pay.test", seen={"server": server})


def test_each_request_of_a_connection_to_a_wildcard_is_checked(world):
    entry = service_entry("*.cdn.test", target_port=443, resolution="DYNAMIC_DNS")
    world.apply(entry, tls_rule("*.cdn.test"), intentions("secret.cdn.test", Action="deny"))
    world.expect(200, "a.cdn.test", seen={"sni": "a.cdn.test"})
    world.expect(403, "secret.cdn.test", at=SERVERS["a.cdn.test"])  # intentions arrive separately
    with world.connect("a.cdn.test", 80) as peer:
        results = [exchange(peer, name) for name in ("a.cdn.test", "b.cdn.test", "secret.cdn.test", "other.example")]
    assert [(status, seen.get("sni")) for status, seen in results] == [
        (200, "a.cdn.test"), (200, "b.cdn.test"), (403, None), (403, None),
    ]  # fmt: skip


def test_under_allow_any_other_hosts_pass_and_resolution_none_keeps_the_address(world):
    world.apply(service_entry("*.cdn.test"))
    world.mesh.apply({"outboundTrafficPolicy": {"mode": "ALLOW_ANY"}})
    world.expect(200, "other.example", seen={"server": "other.example"})
    world.expect(200, "a.cdn.test", at=SERVERS["b.cdn.test"], seen={"server": "b.cdn.test"})
    wait_until(
        lambda: "*.cdn.test" in world.read("/v1/mesh/traffic"),
        timeout_s=WAIT_S,
        why=lambda: world.read("/v1/mesh/traffic"),
    )
    world.mesh.apply({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}})


def test_a_network_in_addresses_is_matched_without_reading(world):
    world.apply(service_entry("db.example", "TCP", addresses=["192.0.2.4/31"], resolution="NONE"))
    world.expect(200, "other.example", seen={"server": "other.example"})
    assert world.get("b.cdn.test")[0] == CLOSED


def test_a_service_entry_precedes_the_tagged_address_of_a_service(world):
    agent, address = world.mesh.agent, SERVERS["pay.test"]
    tagged = {"virtual": {"Address": address, "Port": 80}}
    with ExternalServer(address="127.0.0.1", port=9010, name="team"):
        sidecar = {"Port": 21011, "TaggedAddresses": tagged}
        agent.put("/v1/agent/service/register", {"Name": "team", "Port": 9010, "Connect": {"SidecarService": sidecar}})
        world.expect(200, "pay.test", seen={"server": "team"})
        world.apply(service_entry("pay.test"), service_entry("other.example"))
        for name, server in (("pay.test",) * 2, (address, "pay.test"), ("other.example",) * 2, ("team.test", "team")):
            world.expect(200, name, at=address, seen={"server": server})
        world.expect(200, "pay.test", port=8080, seen={"server": "team"})
        world.apply(service_entry("pay.test", "TCP", 8443, 80))
        world.expect(200, "pay.test", port=8443, seen={"server": "pay.test"})
        world.mesh.deregister("team")


def test_a_suggestion_changes_no_intentions_whatever_host_a_service_names(world):
    stored = intentions("billing", "out", Action="allow"), intentions("kept.test", "out", Action="deny")
    world.apply(*stored)
    names = {"billing", "kept.test", "new.test"}
    for name in names:
        world.expect(CLOSED, name, at=SERVERS["other.example"])
    wait_until(lambda: names <= {one["Host"] for one in json.loads(world.read("/v1/mesh/egress"))["Hosts"]})
    result = run_mesh(world.mesh.agent, "egress", "-suggest")
    assert {one.get("kind") for one in yaml.safe_load_all(result.stdout)} <= {"ServiceEntry", "Sidecar"}
    assert "new.test" in result.stdout
    assert "billing.short-name.invalid" in result.stdout


def gateway(**listener):
    return manifest("Gateway", "out", {"gatewayClassName": "mesh", "listeners": [{"name": "main", **listener}]})


def route(kind, name, parent, backend):
    return manifest(kind, name, {"parentRefs": [parent], "rules": [{"backendRefs": [backend]}]})


ENTRY_PARENT = {"group": "networking.istio.io", "kind": "ServiceEntry", "name": "any-cdn-test"}


@pytest.mark.smoke
def test_one_rule_allows_a_wildcard_through_the_egress_gateway(world):
    world.apply(
        service_entry("*.cdn.test", "TLS", 443, resolution="DYNAMIC_DNS"),
        gateway(port=443, protocol="TLS", hostname="*.cdn.test", tls={"mode": "Passthrough"}),
        route("TLSRoute", "to-gateway", ENTRY_PARENT, {"name": "out", "port": 443}),
        route("TLSRoute", "from-gateway", {"name": "out"}, hostname("*.cdn.test", 443)),
    )
    for name in ("a.cdn.test", "b.cdn.test"):
        world.expect(200, name, tls=True, seen={"server": name})
    world.apply(intentions("b.cdn.test", "out", Action="deny"))  # only the gateway enforces this one
    world.expect(CLOSED, "b.cdn.test", tls=True)
    assert world.get("a.cdn.test", tls=True)[0] == 200


def test_the_egress_gateway_authorizes_the_original_caller_and_keeps_its_paths(world):
    mesh_tls = {"options": {"gateway.istio.io/tls-terminate-mode": "ISTIO_MUTUAL"}}
    world.apply(
        service_entry("pay.test"),
        gateway(port=9443, protocol="HTTPS", hostname="pay.test", tls=mesh_tls),
        route("HTTPRoute", "from-gateway", {"name": "out"}, hostname("pay.test", 80)),
        tls_rule("out", "ISTIO_MUTUAL", sni="pay.test"),
        virtual_service("api", "out", port=world.mesh.port(9443)),  # the sidecar knows nothing about the host
    )
    options = {"at": "127.0.0.1", "port": 9193}
    world.expect(200, "pay.test", "/a%2Fb//c", seen={"server": "pay.test", "path": "/a%2Fb//c"}, **options)
    world.apply(intentions("pay.test", Action="deny"))
    world.expect(403, "pay.test", **options)
    explained = world.explain(source="web", destination="api", header="host: pay.test")
    assert "at the gateway out, the intentions of web for out" in explained, explained


def test_a_gateway_presents_the_certificate_of_a_secret(world):
    client = CA.issue("gateway.test")
    world.apply(
        secret(client.chain_pem, client.key_pem, name="client", ca_crt=client.ca_pem),
        service_entry("pay.test", "HTTPS", 8443),
        tls_rule("pay.test", "MUTUAL", credentialName="client"),
        gateway(port=80, protocol="HTTP"),
        route("HTTPRoute", "pay", {"name": "out"}, hostname("pay.test", 8443)),
    )
    assert world.mesh.wait(80).received["client"] == ["gateway.test"]
    assert "pay.test:8443" in world.explain(url="http://pay.test/")
    assert "BackendNotFound" not in world.read("/v1/gateways")


def test_a_backend_tls_policy_verifies_the_backend_and_never_falls_back_to_plaintext(world):
    mesh = world.mesh
    with ExternalServer(CA.issue("legacy.test"), port=8443) as server:
        mesh.agent.put("/v1/agent/service/register", {"Name": "legacy", "Address": server.address, "Port": 8443})
        world.apply(
            gateway(port=80, protocol="HTTP"),
            route("HTTPRoute", "legacy", {"name": "out"}, {"name": "legacy", "port": 443}),
            backend_tls_policy("legacy", "legacy", "legacy.test"),
        )
        mesh.wait(80, until=503)
        world.apply(config_map("ca", CA.bundle.ca_pem))
        assert mesh.wait(80).received["sni"] == "legacy.test"
        assert "BackendNotFound" not in world.read("/v1/gateways")
        world.apply(backend_tls_policy("legacy", "legacy", "wrong.test"))
        mesh.wait(80, until=503)
        world.apply(intentions("legacy", "out", Action="deny"))
        mesh.wait(80, until=403)
    assert all(first[0] == 0x16 for first in server.first_bytes)


@pytest.mark.parametrize("has_mtls", [False, True])
def test_istios_routes_reach_an_egress_gateway_with_the_qualified_name_of_a_pod(world, has_mtls):
    name, host = "istio-egressgateway_istio-system", "istio-egressgateway.istio-system.svc.cluster.local"
    world.mesh.gateway(name, namespace="istio-system", istio="egressgateway")
    tls = {"mode": "ISTIO_MUTUAL"}
    server = {"port": {"number": 80, "name": "out", "protocol": "HTTPS" if has_mtls else "HTTP"}, "hosts": ["pay.test"]}
    subset = {"name": "pay"}
    if has_mtls:
        server["tls"], subset["trafficPolicy"] = tls, {"tls": tls | {"sni": "pay.test"}}
    rules = [
        {"match": [{"gateways": [proxy]}], "route": [{"destination": {**to, "port": {"number": 80}}}], **more}
        for proxy, to, more in (
            ("mesh", {"host": host, "subset": "pay"}, {}),
            ("egress", {"host": "pay.test"}, {"rewrite": {"uri": "/through"}}),
        )
    ]
    specs = {
        "ServiceEntry": {"hosts": ["pay.test"], "ports": [{"number": 80, "name": "http"}], "resolution": "DNS"},
        "Gateway": {"selector": {"istio": "egressgateway"}, "servers": [server]},
        "DestinationRule": {"host": host, "subsets": [subset]},
        "VirtualService": {"hosts": ["pay.test"], "gateways": ["mesh", "egress"], "http": rules},
    }
    common = {"apiVersion": "networking.istio.io/v1", "metadata": {"name": "egress"}}
    world.apply(*({**common, "kind": kind, "spec": spec} for kind, spec in specs.items()))
    world.expect(200, "pay.test", seen={"path": "/through"})
    assert b"no-instance" not in world.mesh.agent.request("POST", "/v1/resources/analysis", b"")[1]
    world.mesh.deregister(name)
