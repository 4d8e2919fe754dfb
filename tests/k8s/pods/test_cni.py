"""The CNI plugin on a real node. `tests/k8s/host/test_cni.py` has the cases that need no Kubernetes."""

import json

from tests.k8s.pods.cni import CONFIG, events, nft
from tests.k8s.pods.shop import create_namespace, idle_pod, is_ready
from tests.k8s.support import SYSTEM, apply, eventually, get, kubectl

NAMESPACE = "late"


def test_a_running_pod_follows_its_namespaces_label_and_its_rules_are_restored():
    create_namespace(NAMESPACE, "none")
    manifest = idle_pod("app")
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 30}
    manifest["spec"]["containers"][0] |= {"command": ["httpd", "-f", "-p", "8080"], "livenessProbe": probe}
    manifest["spec"]["terminationGracePeriodSeconds"] = 1
    apply(manifest, namespace=NAMESPACE)
    pod = eventually(lambda: get("pod", "app", f"--namespace={NAMESPACE}"), is_ready)
    assert nft(pod, "list", "tables") == ""
    kubectl("label", "namespace", NAMESPACE, "mesh/mode=node", "--overwrite")
    eventually(lambda: "mesh-node" in nft(pod, "list", "tables"))
    (event,) = eventually(lambda: events(NAMESPACE, "RulesRestored") or nft(pod, "flush", "ruleset"))
    assert event["involvedObject"]["name"] == "app"
    eventually(lambda: "mesh-node" in nft(pod, "list", "tables"))
    kubectl("label", "namespace", NAMESPACE, "mesh/mode-")
    eventually(lambda: nft(pod, "list", "tables") == "")
    assert events(NAMESPACE, "Unhealthy") == events(NAMESPACE, "Killing") == []
    kubectl("delete", "namespace", NAMESPACE, "--wait=false")


def test_a_rewritten_configuration_is_repaired_and_reported():
    config = json.loads(CONFIG.read_text())
    rewritten = CONFIG.with_suffix(".new")
    rewritten.write_text(json.dumps({**config, "plugins": config["plugins"][:-1]}))
    rewritten.replace(CONFIG)
    eventually(lambda: json.loads(CONFIG.read_text()) == config)
    (event,) = eventually(lambda: events(SYSTEM, "CniConflict"))
    assert CONFIG.name in event["message"]
