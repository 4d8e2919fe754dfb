"""A Helm upgrade under load, from the previous release, needs no acceptance, fails no call and changes no decision.

The tests continue with the same installation, in this order.
"""

import json
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml

from tests.k8s.control.custom_resources import GATEWAY_API, ISTIO, define
from tests.k8s.long.operators import create_resource, install_cert_manager, remove
from tests.k8s.long.released_image import COMMIT, released_image
from tests.k8s.pods.shop import account, create_namespace, deployment, idle_pod, service
from tests.k8s.support import (
    IMAGE_NAME,
    NODES,
    PATIENCE_S,
    SERVERS,
    SYSTEM,
    apply,
    eventually,
    get,
    install_chart,
    installation_state,
    is_ready,
    kubectl,
    rolled_out,
    run,
)
from tests.support.gateways.gateway_api import gateway, route
from tests.tools.record_release import checkout

pytestmark = pytest.mark.turn(1, of=3)

NAMESPACE = "shop"
CERTIFICATES = "cert-manager"  # its namespace
SIDECAR = {"mesh/mode": "sidecar"}
SCRIPT = Path(__file__).with_name("outcomes.py").read_text()
INGRESS = "istio-ingressgateway.istio-system"
FROM_INGRESS = "200 istio-ingressgateway_istio-system"
# `api` speaks HTTP, has a sidecar in one version, and is also selected by `api-admin`. `db` is TCP. API stands for the
# address of a pod of `api`. The callers: `web` has two Services, `batch` none, and `legacy` a sidecar. `visitor` is
# outside the mesh, and `edge` is a gateway. `istio.yaml` decides the calls to INGRESS, and from `batch` to `edge`.
EXPECTED = {
    "web": {
        "api": "200 web_shop",
        "API:8080": "200 web_shop",
        # The intentions of the pod's account decide about a port that no Service lists. Until the proxy has detected
        # HTTP there, it closes a connection whose request is late.
        "API:9090": "403 or closed",
        "api-admin": "200 web_shop",
        "db": "200",
    },
    "batch": {
        "api/public": "200 default_shop",
        "api/private": "403",
        "api-admin": "403",
        "db": "closed",
        "edge": "200 edge_shop",
    },
    "legacy": {"api": "200 legacy_shop", "db": "200"},
    "visitor": {
        "edge": "200 edge_shop",
        "api": "closed",
        INGRESS: FROM_INGRESS,
        f"{INGRESS}/denied": "403",
        f"{INGRESS}/reserved": FROM_INGRESS,
        f"{INGRESS}.svc": FROM_INGRESS,
    },
    "banned": {"api": "403", "API:8080": "403", "db": "closed"},
}
NAMED = {"web", "legacy", "banned"}  # the callers with a service account of their own
INTENTIONS = {
    "api": [
        {"name": "*", "action": "allow"},
        {"name": "banned", "action": "deny"},
        {"name": "default", "permissions": [{"action": "allow", "http": {"pathPrefix": "/public"}}]},
    ],
    "db": [{"name": "web", "action": "allow"}, {"name": "legacy", "action": "allow"}],
}
INTENTIONS["api-admin"] = INTENTIONS["api"]  # both list one port, so other intentions would change a decision


def consul(kind, name, **spec):
    return {"apiVersion": "consul.hashicorp.com/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def server(name, version, labels=()):
    found = deployment(version, lifecycle={"preStop": {"sleep": {"seconds": 5}}})
    # On a busy machine, a short idle timeout would close a relayed connection between two calls.
    found["spec"]["template"]["spec"]["containers"][0]["env"].append({"name": "IDLE_S", "value": "20"})
    found["metadata"]["name"] = f"{name}-{version}"
    found["spec"]["selector"]["matchLabels"].update(labels, app=name)  # the template shares them
    return found


def second_service(name, app):
    return service(app) | {"metadata": {"name": name}}


def callers():
    modes = {"legacy": SIDECAR, "visitor": {"mesh/mode": "none"}}
    found = [idle_pod(name, labels={"app": name, **modes.get(name, {})}) for name in EXPECTED]
    found[-1]["spec"]["nodeSelector"] = SERVERS.selector
    for pod in found:
        # Without a share of the CPU, a caller stalls between connecting and sending while Mesh's new pods start. A
        # port that detects its protocol then closes a denied caller's connection, instead of responding with 403.
        pod["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "200m"}}
        if pod["metadata"]["name"] in NAMED:
            pod["spec"]["serviceAccountName"] = pod["metadata"]["name"]
    return found


def pods(namespace, *flags):
    return get("pods", f"--namespace={namespace}", *flags)["items"]


def settle(namespace):
    """Wait until all pods are ready, and those that they replace have ended."""
    eventually(
        lambda: [one["metadata"]["name"] for one in pods(namespace) if not is_settled(one)], lambda rest: not rest
    )


def is_settled(pod):
    return is_ready(pod) and "deletionTimestamp" not in pod["metadata"]


@contextmanager
def differences(*, by_address=True):
    """Make all calls while the block runs. Yield a dict that then has the times of the unexpected outcomes."""
    address, found, count = pods(NAMESPACE, "--selector=app=api,version=v1")[0]["status"]["podIP"], {}, 0
    expected = {
        pod: {url.replace("API", address): one for url, one in calls.items() if by_address or "API" not in url}
        for pod, calls in EXPECTED.items()
    }
    with ExitStack() as stack:
        processes = {}
        for pod, calls in expected.items():
            command = ("kubectl", "exec", "-n", NAMESPACE, "-i", pod, "-c", "app", "--", "python3", "-c", SCRIPT)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            processes[pod] = stack.enter_context(subprocess.Popen([*command, *calls], **pipes))
            stack.callback(processes[pod].kill)
        assert all(process.stdout.readline() == "started\n" for process in processes.values())
        yield found
        for pod, process in processes.items():
            for url, outcomes in json.loads(process.communicate("", timeout=PATIENCE_S)[0]).items():
                count += sum(map(len, outcomes.values()))
                allowed = expected[pod][url].split(" or ")
                found |= {(pod, url, one): times for one, times in outcomes.items() if one not in allowed}
    print(f"\n  {count} calls; unexpected: {found}")


@contextmanager
def watched_bundles():
    """Yield a list that has, after the block, the CA bundle of one webhook in each of its versions."""
    output = """--output=jsonpath={.webhooks[?(@.name=="pod.inject.mesh")].clientConfig.caBundle}{"\\n"}"""
    command = ("kubectl", "get", "mutatingwebhookconfiguration/mesh-injector", "--watch", output)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield (found := [process.stdout.readline().strip()])
        finally:
            process.terminate()
        found += process.stdout.read().splitlines()


@contextmanager
def webhook_failures():
    """Call cert-manager's webhook while the block runs. Yield a list that then has the failures.

    The API server reuses its connection, so a handshake from its network also tests a new one.
    """
    address = get("service", "cert-manager-webhook", f"--namespace={CERTIFICATES}")["spec"]["clusterIP"]
    over, found = threading.Event(), []

    def admit():
        output = create_resource(CERTIFICATES, "Issuer", "tried", "--dry-run=server", selfSigned={})
        return "" if " created " in output else output

    def connect():
        try:
            with socket.create_connection((address, 443), 10) as tcp:  # the webhook's timeout is longer
                ssl._create_unverified_context().wrap_socket(tcp).close()
        except OSError as error:
            return repr(error)
        return ""

    def keep_calling(call, pause_s):
        results = [call()]
        while not over.wait(pause_s):
            results.append(call())
        return results

    with ThreadPoolExecutor() as pool:
        running = pool.submit(keep_calling, admit, 2), pool.submit(keep_calling, connect, 0.5)
        try:
            yield found
        finally:
            over.set()
    reviews, handshakes = (future.result() for future in running)
    found += filter(None, (*reviews, *handshakes))
    print(f"\n  {len(reviews)} admission reviews and {len(handshakes)} handshakes; failures: {found}")


def present_differences():
    with differences() as found:
        pass
    return found


def upgrade(*values):
    install_chart(*values, flags=("--reset-then-reuse-values",))
    settle(SYSTEM)
    settle("istio-system")
    edge = ("deployment/edge", f"--namespace={NAMESPACE}")
    eventually(lambda: get(*edge)["spec"]["template"]["spec"]["containers"][0]["image"], IMAGE_NAME.__eq__)
    rolled_out(NAMESPACE, "deployment/edge")
    settle(NAMESPACE)


@pytest.fixture(scope="module", autouse=True)
def released():
    """Install the previous release."""
    for node in NODES:
        node.import_image(released_image())
    define(GATEWAY_API, "gatewayclasses", "gateways", "httproutes")
    create_namespace(NAMESPACE, "node")
    values = (f"image.tag={COMMIT}", "gateways.serviceType=ClusterIP", "gateways.stopDelaySeconds=5", "testNodes=false")
    values += (f"controller.secretNamespaces={{{NAMESPACE}}}", "istioIngressGateway.enabled=true")
    apply(*map(account, NAMED), namespace=NAMESPACE)
    create_namespace("istio-system", "none")
    define(ISTIO, "gateways", "virtualservices", "authorizationpolicies", "sidecars", "peerauthentications")
    apply(*yaml.safe_load_all(Path(__file__).with_name("istio.yaml").read_text()), namespace=NAMESPACE)
    install_chart(*values, chart=checkout(COMMIT) / "charts/mesh")
    apply(
        *map(service, ("api", "web", "legacy", "banned")),
        service("db") | {"spec": {"selector": {"app": "db"}, "ports": [{"port": 80, "targetPort": 8080}]}},
        second_service("api-admin", "api"),
        second_service("web-metrics", "web"),
        consul("ServiceDefaults", "api", protocol="http"),
        consul("ServiceDefaults", "db", protocol="tcp"),
        *(consul("ServiceIntentions", to, destination={"name": to}, sources=one) for to, one in INTENTIONS.items()),
        server("api", "v1"),
        server("api", "v2", SIDECAR),
        server("db", "v1"),
        *callers(),
        gateway(namespace=NAMESPACE),
        route("api", namespace=NAMESPACE, parentRefs=[{"name": "edge"}]),
        namespace=NAMESPACE,
    )
    create_namespace(CERTIFICATES, "node")
    strict = {"apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication", "metadata": {"name": "default"}}
    apply(strict | {"spec": {"mtls": {"mode": "STRICT"}}}, namespace=CERTIFICATES)
    cert_manager = install_cert_manager(CERTIFICATES)
    rolled_out(NAMESPACE, "deployment/api-v1", "deployment/api-v2", "deployment/db-v1")
    settle(NAMESPACE)
    eventually(present_differences, lambda found: not found)
    yield
    remove(cert_manager, CERTIFICATES)
    kubectl("delete", "namespace", NAMESPACE)
    run("helm", "uninstall", "mesh", f"--namespace={SYSTEM}")
    kubectl("delete", "namespace", SYSTEM)


def test_the_upgrade_needs_no_acceptance_fails_no_call_and_changes_no_decision():
    before = installation_state()
    with differences() as found, watched_bundles() as bundles, webhook_failures() as failures:
        upgrade("image.tag=dev")
    assert not found
    assert not failures
    assert all(bundles), "without its CA, the webhook rejects new pods"
    assert {one["spec"]["containers"][0]["image"] for one in pods(SYSTEM)} == {IMAGE_NAME}
    after = installation_state()
    assert (after["secrets"], after["bundles"]) == (before["secrets"], before["bundles"])
    bypassed = ("peerauthentication", "default", f"--namespace={CERTIFICATES}")
    eventually(lambda: get(*bypassed).get("status"), lambda status: "port 10250" in str(status))


def test_the_same_upgrade_and_its_rollback_restart_nothing():
    before = installation_state()
    upgrade()
    run("helm", "rollback", "mesh", f"--namespace={SYSTEM}")
    settle(SYSTEM)
    assert installation_state() == before


def test_the_decisions_outlast_the_pods_of_the_old_release():
    names = ("deployment/api-v1", "deployment/api-v2", "deployment/db-v1")
    with differences(by_address=False) as found:
        kubectl("rollout", "restart", f"--namespace={NAMESPACE}", *names)
        rolled_out(NAMESPACE, *names)
        settle(NAMESPACE)
    assert not found
    kubectl("delete", "pods", f"--namespace={NAMESPACE}", *EXPECTED)
    apply(*callers(), namespace=NAMESPACE)
    settle(NAMESPACE)
    assert not present_differences()
