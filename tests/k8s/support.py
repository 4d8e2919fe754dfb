"""Helpers for the tests that run inside `node.py`: kubectl, the installed chart, and small test applications."""

import json
import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.k8s.node import IMAGE_VARIABLE, NODES_VARIABLE
from tests.k8s.worker_node import CNI_CONFIG, CNI_PROGRAMS, FIRST, Node
from tests.support.agents.processes import wait_until

ROOT = Path(__file__).parents[2]
CHART = ROOT / "charts/mesh"
IMAGE_NAME = "localhost/mesh:dev"
SYSTEM = "mesh-system"
NODES = [Node(number + 1) for number in range(int(os.environ.get(NODES_VARIABLE, 1)))]  # those at the cluster's start
CALLERS, SERVERS = NODES[0], NODES[-1]  # the nodes of the tests' pods, so that calls cross the network
# How long something may take on a busy machine with two cores before it counts as hung. No test asserts speed.
PATIENCE_S = 300
# The security context that the `restricted` Pod Security Standard requires of a container.
RESTRICTED = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def run(*command, given=None, fails=False):
    """Run a program and return its output. With `fails`, an error status is allowed, and stderr is included."""
    assert IMAGE_VARIABLE in os.environ, "run this inside tests/k8s/node.py: KUBECONFIG may name a real cluster"
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    if done.returncode and not fails:
        pytest.fail(f"{' '.join(map(str, command))[:200]}:\n{done.stdout}{done.stderr}")
    return done.stdout + done.stderr if fails else done.stdout


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


def get(*arguments):
    """Return the result of `kubectl get`, decoded."""
    return json.loads(kubectl("get", *arguments, "--output=json"))


def apply(*objects, namespace=""):
    listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    kubectl("apply", "--filename=-", *([f"--namespace={namespace}"] if namespace else []), given=listed)


def rolled_out(namespace, *names):
    for name in names:
        output = kubectl("rollout", "status", f"--namespace={namespace}", name, f"--timeout={PATIENCE_S}s", fails=True)
        assert "error" not in output.lower(), f"{name}: {output}\n{diagnosis(namespace)}"


def diagnosis(namespace):
    """Return the pods of a namespace with its warnings, and the end of the logs of Mesh's own pods."""
    logs = ("logs", "--selector=app.kubernetes.io/name=mesh", "--all-containers", "--prefix", "--tail=20")
    commands = (
        (f"--namespace={namespace}", "get", "pods"),
        (f"--namespace={namespace}", "events", "--types=Warning"),
        (f"--namespace={SYSTEM}", *logs),
    )
    return "\n".join(kubectl(*command, fails=True) for command in commands)


def eventually(ask, wanted=bool, timeout_s=PATIENCE_S):
    """Call `ask` until `wanted` accepts its result, and return that result."""
    result = None

    def is_wanted():
        nonlocal result
        return wanted(result := ask())

    wait_until(is_wanted, timeout_s=timeout_s, interval_s=0.5, why=lambda: f"after {timeout_s} s still: {result}")
    return result


def is_ready(pod_or_node):
    conditions = pod_or_node["status"].get("conditions", ())
    return any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


def boot(node):
    """Add a node, or boot it after `power_off`, and wait until its new kubelet reports it as ready."""
    began = datetime.now(UTC).strftime("%FT%TZ")
    node.boot()

    def has_reported():
        found = get("nodes", f"--field-selector=metadata.name={node.name}")["items"]
        return found and is_ready(found[0]) and found[0]["status"]["conditions"][-1]["lastHeartbeatTime"] > began

    eventually(has_reported)


def provide_volumes(count, node=FIRST):
    """Add volumes to the default storage class. They are folders of a node."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    objects = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "folders", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}]}
    for _ in range(count):
        folder = node.home / "volumes" / f"v{os.urandom(4).hex()}"
        folder.mkdir(parents=True)
        folder.chmod(0o777)  # for the servers of the profile `openshift`, which get no fsGroup here
        spec = {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "folders",
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        objects.append(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": folder.name}, "spec": spec}
        )
    apply(*objects)


def install_chart(*values, chart=CHART, flags=()):
    """Install or upgrade the chart with one server and one controller, and wait for it. `values` are `KEY=VALUE`."""
    if not get("persistentvolumeclaims", f"--namespace={SYSTEM}")["items"]:
        provide_volumes(1)
    folders = (f"node.cniBinDir={CNI_PROGRAMS}", f"node.cniConfDir={CNI_CONFIG}")
    if chart == CHART:  # kube-proxy is the load balancer, and test_unusable_node.py has the test of nodes
        values = ("gateways.stopDelaySeconds=5", "testNodes=false", *values)
    settings = (f"--set={value}" for value in ("server.replicas=1", "controller.replicas=1", *folders, *values))
    run("helm", "upgrade", "--install", "mesh", chart, f"--namespace={SYSTEM}", "--create-namespace", *flags, *settings)
    rolled_out(SYSTEM, *kubectl("get", "statefulsets,deployments,daemonsets", "-n", SYSTEM, "--output=name").split())


def grant(namespace):
    """Let the controller read the Secrets of a namespace, and deploy its Gateways."""
    flags = ("--clusterrole=mesh-gateways", f"--serviceaccount={SYSTEM}:mesh-controller")
    kubectl("create", "rolebinding", "mesh-gateways", f"--namespace={namespace}", *flags)


def installation_state():
    """Return the containers, the Secrets and the CA bundles, which applying the same chart must not change."""
    own = f"--namespace={SYSTEM}"
    pods = get("pods", own, "--selector=!job-name")["items"]
    webhooks = get("mutatingwebhookconfigurations,validatingwebhookconfigurations")["items"]
    return {
        "containers": {one.get("containerID") for pod in pods for one in pod["status"].get("containerStatuses", ())},
        "secrets": [one["data"] for one in get("secrets", "mesh", "mesh-controller", own)["items"]],
        "bundles": {one["clientConfig"].get("caBundle") for found in webhooks for one in found["webhooks"]},
    }


def scale_controller(replicas):
    kubectl("scale", f"--namespace={SYSTEM}", "deployment/mesh-controller", f"--replicas={replicas}")
    selector = "--selector=app.kubernetes.io/component=controller"
    eventually(lambda: get("pods", f"--namespace={SYSTEM}", selector)["items"], lambda pods: len(pods) == replicas)
    rolled_out(SYSTEM, "deployment/mesh-controller")


def mesh(*arguments, **options):
    """Run a command of Mesh with the management token."""
    target = (f"--namespace={SYSTEM}", "--stdin", "mesh-server-0")
    return kubectl("exec", *target, "--", "mesh", *arguments, **{"given": "", **options})
