"""cert-manager and metrics-server work in labelled namespaces, from their own charts, across restarts of their pods.

Their programs come from `.ci/install operators`, through a volume. The test stands in for cert-manager's cainjector.
"""

import json

import pytest
import yaml

from tests.k8s.pods.shop import create_namespace
from tests.k8s.pods.traffic import catalog_pods
from tests.k8s.support import (
    IMAGE_NAME,
    NODES,
    ROOT,
    SERVERS,
    SYSTEM,
    apply,
    eventually,
    get,
    install_chart,
    kubectl,
    rolled_out,
    run,
)

pytestmark = pytest.mark.turn(0, of=3)

INSTALLED = (ROOT / ".tools/operators").resolve()
PROGRAMS = {"cert-manager-controller": "cert-manager", "cert-manager-webhook": "webhook"}  # by container


@pytest.fixture(scope="module", autouse=True)
def chart():
    install_chart()


def install(name, namespace, *values):
    """Apply a chart, and return its objects."""
    flags = (f"--namespace={namespace}", "--kube-version=1.34.0", *(f"--set={value}" for value in values))
    rendered = run("helm", "template", name, INSTALLED / f"{name}-chart", *flags)
    objects = [one for one in yaml.load_all(rendered, yaml.CSafeLoader) if one]
    for pod in (one["spec"]["template"]["spec"] for one in objects if one["kind"] == "Deployment"):
        (app,) = pod["containers"]
        program = PROGRAMS.get(app["name"], app["name"])
        app |= {"image": IMAGE_NAME, "command": [f"/programs/{program}"]}
        app["args"] = [] if program == "cert-manager" else app["args"]
        app["volumeMounts"] = [*(app.get("volumeMounts") or ()), {"name": "programs", "mountPath": "/programs"}]
        app.pop("livenessProbe", None)  # the machine may be slow
        app.get("readinessProbe", {}).update(timeoutSeconds=30)
        pod["volumes"] = [*(pod.get("volumes") or ()), {"name": "programs", "hostPath": {"path": str(INSTALLED)}}]
        pod["nodeSelector"] = SERVERS.selector
    kubectl("apply", "--server-side", "--filename=-", given=yaml.dump_all(objects, Dumper=yaml.CSafeDumper))
    return objects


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


def remove(objects, namespace):
    kubectl("delete", "--filename=-", given=yaml.dump_all(objects, Dumper=yaml.CSafeDumper))
    kubectl("delete", "namespace", namespace, "--wait=false")


@pytest.mark.parametrize("mode", ["node", "sidecar"])
def test_cert_manager_validates_and_issues_certificates(mode):
    namespace = f"certificates-{mode}"
    create_namespace(namespace, mode)
    objects = install(
        "cert-manager", namespace, "crds.enabled=true", "cainjector.enabled=false", "startupapicheck.enabled=false"
    )
    rolled_out(namespace, "deployment/cert-manager", "deployment/cert-manager-webhook")
    ca = get("secret", "cert-manager-webhook-ca", f"--namespace={namespace}")["data"]["ca.crt"]
    patch = json.dumps([{"op": "add", "path": "/webhooks/0/clientConfig/caBundle", "value": ca}])
    for kind in ("mutating", "validating"):
        kubectl("patch", f"{kind}webhookconfiguration/cert-manager-webhook", "--type=json", f"--patch={patch}")

    def create(kind, name, **spec):
        manifest = {"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        return kubectl("create", f"--namespace={namespace}", "--filename=-", given=json.dumps(manifest), fails=True)

    eventually(lambda: create("Issuer", "own", selfSigned={}), lambda out: out.endswith(" created\n"))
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
