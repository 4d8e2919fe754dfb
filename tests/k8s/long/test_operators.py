"""cert-manager and metrics-server work in labelled namespaces, from their own charts, across restarts of their pods."""

from functools import partial

import pytest

from tests.k8s.long.operators import create_resource, install, install_cert_manager, remove
from tests.k8s.pods.shop import create_namespace
from tests.k8s.pods.traffic import catalog_pods
from tests.k8s.support import NODES, SYSTEM, apply, eventually, get, install_chart, kubectl, rolled_out

pytestmark = pytest.mark.turn(0, of=3)


@pytest.fixture(scope="module", autouse=True)
def chart():
    install_chart()


def restart(namespace):
    """Replace the pods, so that no open connection remains."""
    kubectl("delete", "pods", "--all", f"--namespace={namespace}")
    rolled_out(namespace, *kubectl("get", "deployments", f"--namespace={namespace}", "--output=name").split())


def assert_in_mesh(namespace, mode):
    command = ("exec", f"--namespace={SYSTEM}", "deploy/mesh-controller", "--", "mesh")
    pods = get("pods", f"--namespace={namespace}")["items"]
    wanted = "mesh-guard" if mode == "node" else "mesh-sidecar"
    assert all(pod["spec"]["initContainers"][-1]["name"] == wanted for pod in pods)
    names = kubectl(*command, "catalog", "services").split()
    assert any(catalog_pods(name) for name in names if name.endswith(f"_{namespace}"))
    assert "cut off" not in kubectl(*command, "check", fails=True)


@pytest.mark.parametrize("mode", ["node", "sidecar"])
def test_cert_manager_validates_and_issues_certificates(mode):
    namespace = f"certificates-{mode}"
    create_namespace(namespace, mode)
    objects = install_cert_manager(namespace)
    create = partial(create_resource, namespace)
    for name in ("first", "second"):
        spec = {"secretName": name, "issuerRef": {"name": "own"}, "privateKey": {"algorithm": "ECDSA"}}
        eventually(lambda name=name, spec=spec: create("Certificate", name, **spec), lambda out: "denied the" in out)
        assert create("Certificate", name, **spec, dnsNames=["a.test"]).endswith(" created\n")
        eventually(lambda name=name: kubectl("get", "secret", name, "-n", namespace, "--ignore-not-found"))
        assert_in_mesh(namespace, mode)
        if name == "first":
            restart(namespace)
    remove(objects, namespace)


@pytest.mark.parametrize("mode", ["node", "sidecar"])
def test_metrics_server_scrapes_the_kubelets_and_serves_its_api(mode):
    namespace = f"metrics-{mode}"
    create_namespace(namespace, mode)
    objects = install("metrics-server", namespace, "args={--kubelet-insecure-tls}")
    rolled_out(namespace, "deployment/metrics-server")
    for restarts_left in (1, 0):
        eventually(lambda: kubectl("top", "nodes", fails=True), lambda out: out.count("Mi ") == len(NODES))
        assert_in_mesh(namespace, mode)
        if restarts_left:
            restart(namespace)
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "unrelated"}})
    kubectl("delete", "namespace", "unrelated")  # this hangs while an aggregated API is unreachable
    remove(objects, namespace)
