"""The trials of Consul's ingress, API and terminating gateways, with Envoy as the gateway."""

import json
from functools import partial

import pytest

from mesh.model.intention import MODE_KEY
from tests.gateways.test_consul import (  # noqa: F401
    caller,
    external,
    files,
    mesh,
    terminating,
    test_a_tcp_service_is_closed_to_a_denied_caller,
    test_a_terminating_gateway_enforces_intentions_and_selects_subsets,
    test_an_api_gateway_applies_a_backends_router_and_each_rules_jwt_requirement,
    test_connect_expose_leads_to_a_listener_and_tls_serves_the_leaf_with_its_host_names,
    test_tls_verifies_the_name_and_follows_replaced_files_and_the_host_is_rewritten,
)
from tests.support.agents.processes import wait_until
from tests.support.gateways.gateway_agent import WAIT_S
from tests.support.peers.external_servers import ExternalServer

pytestmark = pytest.mark.usefixtures("in_envoy", "no_nacks")


@pytest.fixture(scope="module")
def in_envoy(mesh, module_envoys):  # noqa: F811
    mesh.on_gateway = partial(module_envoys.add, mesh.agent)
    mesh.on_gateway("out")


def read(agent, path, field):
    return json.loads(agent.get(path) or b"{}").get(field, ())


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_a_terminating_gateway_reports_the_denied_and_audited_callers_of_a_linked_service(mesh, protocol):  # noqa: F811
    agent, service, source = mesh.agent, f"ledger-{protocol}", f"clerk-{protocol}"
    defaults = {"Kind": "service-defaults", "Name": service, "Protocol": protocol}
    with ExternalServer() as server:
        external(mesh, service, server)
        agent.intend(source, service, "deny")
        mesh.apply(defaults, terminating({"Name": service}))
        call = caller(mesh, source, service)

        def has_counted(outcome):
            mesh.request(**call)
            found = [one for one in read(agent, "/v1/connect/edges", "Services") if one["Service"] == service]
            return any(edge[outcome] and edge["Source"] == source for one in found for edge in one["Edges"])

        wait_until(lambda: has_counted("Denied"), timeout_s=WAIT_S, why=agent.log.read_text)
        mesh.apply(defaults | {"Meta": {MODE_KEY: "audit"}})
        line = f"from {source} to {service} would have been denied by rule {source}=>{service} deny"
        wait_until(
            lambda: has_counted("Allowed") and line in agent.log.read_text(), timeout_s=WAIT_S, why=agent.log.read_text
        )


@pytest.mark.parametrize(("protocol", "call"), [("http", "GET /"), ("tcp", "a connection")])
def test_an_edge_gateway_logs_audited_calls(mesh, protocol, call):  # noqa: F811
    name, backend = f"door-{protocol}", f"behind-{protocol}"
    mesh.apply({"Kind": "service-defaults", "Name": backend, "Protocol": protocol})
    mesh.backend(backend)
    mesh.gateway(name, kind="ingress-gateway", app=name)
    service = {"Name": backend, "Hosts": ["*"] if protocol == "http" else []}
    listener = {"Port": 8001, "Protocol": protocol, "Services": [service]}
    metadata = {"name": name, "annotations": {"istio.io/dry-run": "true"}}
    spec = {"selector": {"matchLabels": {"app": name}}, "action": "DENY", "rules": [{}]}
    mesh.apply(
        {"Kind": "ingress-gateway", "Name": name, "Listeners": [listener]},
        {"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": metadata, "spec": spec},
    )
    line = f"audit: {call} from plaintext to {name} would have been denied"
    mesh.wait(8001, until=lambda one: one.status == 200 and line in mesh.agent.log.read_text())
