"""The controller opens a new node for pods once its node agent is ready."""

import json

from tests.k8s.support import CHART, SYSTEM, apply, eventually, get, kubectl, run

OTHER = {"key": "example.com/gpu", "effect": "NoSchedule"}
OWN = {"key": "mesh/not-ready", "effect": "NoSchedule"}


def taints(node):
    return [one for one in get("node", node)["spec"]["taints"] if not one["key"].startswith("node.kubernetes.io/")]


def test_the_startup_taint_is_removed_only_from_a_node_with_a_ready_agent(plane):
    only = ("--set=node.removeStartupTaint=true", "--show-only=templates/startup-taint.yaml")
    kubectl("apply", "--filename=-", given=run("helm", "template", CHART, f"--namespace={SYSTEM}", *only))
    apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "mesh-node"}}, namespace=SYSTEM)
    for name in ("starting", "ready"):
        apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": {"taints": [OTHER, OWN]}})
        spec = {"nodeName": name, "serviceAccountName": "mesh-node", "containers": [{"name": "agent", "image": "mesh"}]}
        apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}, namespace=SYSTEM)
    status = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})
    kubectl("patch", "pod", "ready", f"--namespace={SYSTEM}", "--subresource=status", "--type=merge", "-p", status)
    with plane.controller(node={"removeStartupTaint": True}):
        eventually(lambda: taints("ready"), lambda found: found == [OTHER])
    assert taints("starting") == [OTHER, OWN]
    kubectl("delete", "pods", "starting", "ready", f"--namespace={SYSTEM}", "--force")
    kubectl("delete", "nodes", "starting", "ready")
