"""Gateways in a cluster that still has agents of the previous release."""

import json

from tests.support.agents.processes import AgentProcess
from tests.support.credentials.secrets import reveals, secret
from tests.support.gateways import gateway_api, istio_gateways
from tests.support.gateways.gateway_agent import GatewayMesh, gateway_mesh
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs_history
from tests.support.peers.external_servers import ExternalCa
from tests.support.resources.egress_manifests import (
    backend_tls_policy,
    config_map,
    hostname,
    service_entry,
    tls_rule,
    virtual_service,
)
from tests.tools.record_release import RELEASES, checkout

pytestmark = needs_history

CA = ExternalCa()
TARGET = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "edge"}


def policy(kind, name, group="security.istio.io", **spec):
    return {"apiVersion": f"{group}/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def new_resources(pem_pair):
    """Return a resource for each new kind and field. None of them concerns the calls from `client` to `web`."""
    blocked = [{"from": [{"source": {"ipBlocks": ["192.0.2.0/24"]}}]}]
    teapot = {"directResponse": {"status": 418}}
    delegating = {"match": [istio_gateways.prefix("/part")], "delegate": {"name": "part"}}
    return (
        secret(pem_pair.chain_pem, pem_pair.key_pem),
        config_map("ca", CA.bundle.ca_pem),
        gateway_api.namespace("default", team="a"),
        gateway_api.resource("GatewayClass", "mesh", {"controllerName": "example.com/mesh"}),
        gateway_api.route("out", {"backendRefs": [hostname("pay.test", 80)]}, hostnames=["out.test"]),
        istio_gateways.gateway(istio_gateways.server(8000)),
        istio_gateways.routes("at-gateway", ["web"], teapot),
        istio_gateways.routes("both", ["web"], {"match": [{"gateways": ["edge"]}], **teapot}, delegating,
                              istio_gateways.to("web"), gateways=["edge", "mesh"]),
        istio_gateways.manifest("VirtualService", "part", {"http": [teapot]}),
        service_entry("pay.test"),
        service_entry("*.cdn.test", "TLS", 443),
        service_entry("network.test", "TCP", 5432, addresses=["192.0.2.0/24"], resolution="NONE"),
        tls_rule("pay.test"),
        tls_rule("web", selector={"app": "other"}),
        virtual_service("pay.test", timeout="1s"),
        backend_tls_policy("legacy", "legacy", "legacy.test"),
        policy("AuthorizationPolicy", "one", targetRef=TARGET, action="DENY", rules=blocked),
        policy("AuthorizationPolicy", "list", targetRefs=[TARGET], rules=[{}]),
        policy("Telemetry", "logs", "telemetry.istio.io", targetRefs=[TARGET], accessLogging=[{"disabled": True}]),
    )  # fmt: skip


def test_a_previous_sidecar_serves_a_gateway_and_is_not_affected_by_its_resources(tmp_path):
    with gateway_mesh(tmp_path) as mesh:
        flags = (f"-retry-join={mesh.agent.gossip_address}", f"-encrypt={mesh.agent.gossip_key()}", "-proxy-workers=1")
        agent = AgentProcess("old", tmp_path, *flags, checkout=checkout(RELEASES[-1]))
        old, certificate = GatewayMesh(agent), CA.issue("shop.test")
        agent.start()
        try:
            agent.wait_ready()
            mesh.apply(*new_resources(certificate), gateway_api.gateway(), gateway_api.route("web"))
            old.backend("web")
            address = old.addresses["client"] = loopback_address()
            upstream = {"DestinationName": "web", "LocalBindAddress": address, "LocalBindPort": 9191}
            sidecar = {"Port": 21000, "Proxy": {"Upstreams": [upstream]}}
            client = {"Name": "client", "Address": address, "Port": 8080, "Connect": {"SidecarService": sidecar}}
            agent.put("/v1/agent/service/register", client)
            mesh.gateway("edge")

            assert mesh.wait().backend == "web"
            assert old.wait(9191, gateway="client").backend == "web"
            mesh.agent.intend("edge", "web", "deny")
            mesh.wait(until=lambda response: response.status in (403, 503))
            assert old.request(9191, gateway="client").backend == "web"

            listed = agent.get("/v1/resources")
            assert "Secret" in {one["Kind"] for one in json.loads(listed)}
            assert not reveals(listed, certificate.key_pem)
        finally:
            agent.kill()
            agent.kill_workers()
            old.close()
