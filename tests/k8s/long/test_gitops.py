"""An installation from `helm template`, which is applied again and again, and needs only kubectl afterwards.

The tests continue with the same installation, in this order.
"""

import base64
import json
import re

import pytest

from tests.k8s.pods.shop import create_namespace, deployment, idle_pod, service
from tests.k8s.support import (
    CHART,
    ROOT,
    SYSTEM,
    apply,
    eventually,
    get,
    grant,
    installation_state,
    is_ready,
    kubectl,
    mesh,
    provide_volumes,
    rolled_out,
    run,
)
from tests.k8s.worker_node import CNI_CONFIG, CNI_PROGRAMS
from tests.support import crashes
from tests.support.credentials.secrets import secret
from tests.support.gateways.ingresses import ingress, path, with_tls

pytestmark = pytest.mark.turn(1, of=3)

NAMESPACE, OWN = "synced", f"--namespace={SYSTEM}"
CONTROLLERS = "--selector=app.kubernetes.io/component=controller"
VALUES = f"server.replicas=1,gateways.serviceType=ClusterIP,node.cniBinDir={CNI_PROGRAMS},node.cniConfDir={CNI_CONFIG}"
REQUEST = """
import http.client, socket, ssl, sys
connection = http.client.HTTPConnection("")
plain = socket.create_connection(("ingress-mesh.mesh-system.svc", 443), 30)
connection.sock = ssl._create_unverified_context().wrap_socket(plain, server_hostname="shop.example.com")
connection.request("GET", "/", headers={"host": "shop.example.com", "authorization": sys.argv[1]})
print(connection.getresponse().status)
"""


def sync(*flags):
    """Render and apply the chart with its hooks, which kubectl runs as ordinary Jobs. Return the manifests."""
    manifests = run("helm", "template", "mesh", CHART, OWN, f"--set={VALUES},istioIngressGateway.enabled=true")
    kubectl("apply", "--filename=-", *flags, given=manifests)
    rolled_out(SYSTEM, "statefulset/mesh-server", "deployment/mesh-controller", "daemonset/mesh-node")
    rolled_out("istio-system", "deployment/istio-ingressgateway")
    eventually(lambda: kubectl("get", "jobs", OWN, "--output=name"), lambda names: not names)
    return manifests


def started(name, **metadata):
    eventually(
        lambda: (
            "created"
            in kubectl("create", f"-n={NAMESPACE}", "-f-", given=json.dumps(idle_pod(name, **metadata)), fails=True)
        )
    )
    return eventually(lambda: get("pod", name, f"--namespace={NAMESPACE}"), is_ready)


@pytest.fixture(scope="module", autouse=True)
def manifests():
    provide_volumes(1)
    for name in (SYSTEM, "istio-system"):
        kubectl("create", "namespace", name)
    create_namespace(NAMESPACE, "node")
    return sync()


def test_a_new_installation_passes_its_check():
    assert [one["name"] for one in started("first")["spec"]["initContainers"]] == ["mesh-guard"]
    check = ("exec", OWN, "deploy/mesh-controller", "--", "sh", "-c", "mesh check; echo status $?")
    print(eventually(lambda: kubectl(*check), lambda output: output.endswith("status 0\n")))
    for account in ("mesh-controller", "mesh-setup"):
        caller = f"--as=system:serviceaccount:{SYSTEM}:{account}"
        for action in ("get secrets", "create clusterrolebindings"):
            assert kubectl("auth", "can-i", *action.split(), caller, fails=True).startswith("no")


def test_another_sync_changes_nothing_and_a_new_controller_rejoins(manifests):
    before = installation_state()
    assert sync() == sync("--server-side", "--force-conflicts") == manifests
    assert installation_state() == before
    kubectl("delete", "pods", OWN, CONTROLLERS)
    rolled_out(SYSTEM, "deployment/mesh-controller")
    started("second")
    started("injected", labels={"mesh/mode": "sidecar"})


def test_a_replaced_webhook_gets_its_ca_back():
    before = installation_state()
    kubectl("delete", "mutatingwebhookconfiguration", "mesh-injector")
    sync()
    eventually(installation_state, before.__eq__)


def test_a_first_tls_ingress_and_its_login_need_only_kubectl():
    def status(user):
        credentials = f"Basic {base64.b64encode(user.encode()).decode()}"
        command = ("exec", f"-n={NAMESPACE}", "visitor", "--", "python3", "-c", REQUEST, credentials)
        return kubectl(*command, fails=True).strip()

    started("visitor", labels={"mesh/mode": "none"})
    spec = with_tls("shop", "shop.example.com") | {"ingressClassName": "mesh"}
    entrance = ingress("shop", path("/", "api", port=80), host="shop.example.com", namespace=NAMESPACE, spec=spec)
    intentions = {"destination": {"name": "api"}, "sources": [{"name": "*", "namespace": "*", "action": "allow"}]}
    kubectl("apply", f"--filename={CHART}/crds")
    kubectl("wait", "--for=condition=Established", "crd/serviceintentions.consul.hashicorp.com")
    allowed = {"apiVersion": "consul.hashicorp.com/v1alpha1", "kind": "ServiceIntentions", "metadata": {"name": "api"}}
    apply(service("api"), deployment("v1"), entrance, allowed | {"spec": intentions}, namespace=NAMESPACE)
    kubectl("apply", "--filename=-", given=secret(namespace=NAMESPACE))
    eventually(lambda: kubectl("events", f"-n={NAMESPACE}"), lambda events: "create rolebinding" in events)
    grant(NAMESPACE)
    eventually(lambda: status("ann:wrong"), "200".__eq__)

    users = re.search(r"auth: '(.*)'", (ROOT / "docs/how-to/login.md").read_text())[1]
    settings = "extensionProviders: [{name: staff, basicAuth: {credentialName: users}}]"
    kubectl("create", "secret", "generic", "users", OWN, f"--from-literal=auth={users}")
    kubectl("create", "configmap", "mesh-config", OWN, f"--from-literal=mesh={settings}")
    kubectl("annotate", "ingress", "shop", f"-n={NAMESPACE}", "ingress.mesh/auth-provider=staff")
    eventually(lambda: (status("ann:wrong"), status("ann:secret")), ("401", "200").__eq__)


def test_a_lost_secret_is_reported_and_not_replaced():
    saved = get("secret", "mesh", OWN)
    crashes.allow("restarted after exit code 1 ", source="/setup ")
    kubectl("delete", "secret", "mesh", OWN)
    kubectl("rollout", "restart", "deployment/mesh-controller", OWN)
    logs = ("logs", OWN, CONTROLLERS, "--container=setup")
    eventually(lambda: kubectl(*logs, fails=True), lambda text: "volumes data-mesh-server-0. Restore" in text)
    assert not kubectl("get", "secret", "mesh", OWN, "--ignore-not-found")
    apply(saved | {"metadata": {"name": "mesh"}}, namespace=SYSTEM)
    rolled_out(SYSTEM, "deployment/mesh-controller")
    assert "mesh-server-0" in mesh("members")
