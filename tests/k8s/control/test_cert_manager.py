"""cert-manager gets certificates from Pebble for protected hosts. No pod runs, so the test starts each solver."""

import json
import os
import subprocess
from contextlib import ExitStack, closing

import pytest

from tests.k8s.control.custom_resources import define
from tests.k8s.control.plane import control_plane, install_permissions
from tests.k8s.control.services import endpoints, namespace, service
from tests.k8s.support import ROOT, apply, eventually, get, kubectl
from tests.k8s.worker_node import FIRST
from tests.support.credentials.pebble import DNS_PORT, pebble
from tests.support.credentials.secrets import secret
from tests.support.gateways.gateway_agent import GatewayMesh
from tests.support.gateways.gateway_listeners import browser
from tests.support.gateways.ingresses import ingress, ingress_class, path, with_tls
from tests.support.host.loopback import free_ports
from tests.support.peers.external_servers import ExternalCa, ExternalServer

INSTALLED = ROOT / ".tools/cert-manager"  # by `.ci/install cert_manager`
NAMESPACE, CA = "renewed", ExternalCa()
IN_PLACE = {"acme.cert-manager.io/http01-edit-in-place": "true"}
# The annotations of each host, and its status for a visitor without credentials.
SITES = {
    "passed": ({"ssl_passthrough": "true"}, 200),
    "partners": ({"auth_tls_secret": "clients"}, 400),
    "password": ({"auth_type": "basic", "auth_secret": "users", **IN_PLACE}, 401),
    "office": ({"whitelist_source_range": "192.0.2.0/24", "backend_protocol": "HTTPS", **IN_PLACE}, 403),
    "moved": ({"permanent_redirect": "https://new.test", **IN_PLACE}, 301),
}


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("plane"), acl={"enabled": False}) as started:
        yield started


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def mesh(plane, stack):
    """A gateway on the ports 80 and 443, which are free in the cluster's network namespace."""
    install_permissions()
    stack.callback(install_permissions)
    stack.enter_context(plane.controller(apis=["gateway-api", "istio", "consul", "ingress"]))
    running = stack.enter_context(closing(GatewayMesh(plane.agent)))
    running.port = lambda port: port
    running.gateway("edge", namespace=NAMESPACE)
    namespace(NAMESPACE)
    apply(
        ingress_class(
            "renewed", parameters={"kind": "Service", "name": "edge", "namespace": NAMESPACE, "scope": "Namespace"}
        )
    )
    stack.callback(kubectl, "delete", "ingressclass", "renewed")
    stack.callback(kubectl, "delete", "namespace", NAMESPACE, "--wait=false")
    return running


def start(stack, *arguments, **variables):
    process = stack.enter_context(subprocess.Popen([INSTALLED / "cert-manager", *arguments], env=variables))
    stack.callback(process.kill)


def listed(kind, *flags):
    return get(kind, f"--namespace={NAMESPACE}", *flags)["items"]


def serve_at(name, port):
    apply(endpoints(name, {FIRST.address: True}) | {"ports": [{"name": "http", "port": port}]}, namespace=NAMESPACE)


def site(name, annotations):
    host, issuer = f"{name}.test", {"cert-manager.io/issuer": "pebble"}
    spec = with_tls(name, host) | {"ingressClassName": "renewed"}
    return ingress(name, path("/", name, port=80), host=host, namespace=NAMESPACE, spec=spec, **annotations, **issuer)


def start_solver(stack, pod, services):
    """Do what a kubelet would, at a port of this host."""
    (port,), labels = free_ports(1), pod["metadata"]["labels"].items()
    start(stack, *pod["spec"]["containers"][0]["args"], f"--listen-port={port}")
    serve_at(next(one["metadata"]["name"] for one in services if one["spec"]["selector"].items() <= labels), port)


def test_protected_hosts_get_their_certificates_and_stay_as_they_are_meanwhile(mesh, stack, tmp_path):
    def statuses(context, names):
        return {name: mesh.request(443, host=f"{name}.test", tls=context).status for name in names}

    define(
        (INSTALLED / "crds").glob("*.yaml"),
        "certificates",
        "certificaterequests",
        "issuers",
        "clusterissuers",
        "orders",
        "challenges",
    )
    ca = stack.enter_context(pebble(tmp_path, httpPort=80))
    for name in SITES:
        ca.resolve(f"{name}.test", mesh.addresses["edge"])
    acme = {
        "privateKeySecretRef": {"name": "account"},
        "solvers": [{"http01": {"ingress": {"ingressClassName": "renewed"}}}],
    }
    issuer = ca.issuer | {"kind": "Issuer", "spec": {"acme": ca.issuer["spec"]["acme"] | acme}}
    own = CA.issue("passed.test")
    clients = json.loads(secret(own.chain_pem, own.key_pem, name="clients", namespace=NAMESPACE, ca_crt=own.ca_pem))
    sites = (site(name, annotations) for name, (annotations, _status) in SITES.items())
    apply(issuer, clients, *map(service, SITES), *sites, namespace=NAMESPACE)
    kubectl("create", "secret", "generic", "users", f"-n={NAMESPACE}", "--from-literal=auth=ann:{SHA}" + "A" * 27 + "=")
    serve_at("passed", stack.enter_context(ExternalServer(own, address=FIRST.address)).port)
    wanted = {name: status for name, (_annotations, status) in SITES.items()}
    eventually(lambda: statuses(browser(), SITES), wanted.__eq__)

    start(stack, KUBECONFIG=os.environ["KUBECONFIG"], NAME_SERVER=f"{ca.address}:{DNS_PORT}")
    selector = "--selector=acme.cert-manager.io/http01-solver=true"
    pods, services = (
        eventually(lambda kind=kind: listed(kind, selector), lambda found: len(found) == len(SITES))
        for kind in ("pods", "services")
    )
    for challenge in (one["spec"] for one in listed("challenges")):  # its route exists, but has no instance yet
        mesh.wait(path=f"/.well-known/acme-challenge/{challenge['token']}", host=challenge["dnsName"], until=503)
    assert statuses(browser(), SITES) == wanted
    assert len(listed("ingresses", selector)) == 2  # the other hosts have the path in their own Ingress

    for pod in pods:
        start_solver(stack, pod, services)
    eventually(lambda: {one["metadata"]["name"] for one in listed("secrets")}, lambda found: found >= SITES.keys())
    terminated = {name: status for name, status in wanted.items() if name != "passed"}
    eventually(lambda: statuses(ca.client_context(), terminated), terminated.__eq__)
    assert statuses(browser(CA), ["passed"]) == {"passed": 200}
