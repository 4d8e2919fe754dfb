"""Changes of the chart's values that would break a running mesh, or have no effect."""

import json

import yaml

from tests.k8s.support import CHART, apply, kubectl, run

NAMESPACE = "chart"


def template(*arguments):
    return run("helm", "template", CHART, f"--namespace={NAMESPACE}", *arguments, fails=True)


def test_a_new_ca_of_the_controller_replaces_the_node_agents():
    only = ("--show-only=templates/node.yaml", "--set=controller.existingTlsSecret=own")
    assert template(*only, "--set=controller.ca=old") != template(*only, "--set=controller.ca=new")


def test_a_default_policy_for_outside_servers_is_rejected():
    outside = "--set=server.replicas=0,existingSecret=own,join={10.0.0.1}"
    assert "kind: Deployment" in template(outside)
    assert "have no effect with server.replicas=0" in template(outside, "--set=server.defaultPolicy=allow")


def test_the_metrics_port_is_opened_in_every_component_and_keeps_other_settings():
    assert "name: metrics" not in template()
    values = "metrics.port=8506,metrics.anonymous=true,node.config.ports.grpc=8502"
    found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(template(f"--set={values}"))}
    keys = ("StatefulSet", "mesh-server"), ("Deployment", "mesh-controller"), ("DaemonSet", "mesh-node")
    containers = [found[key]["spec"]["template"]["spec"]["containers"][0] for key in keys]
    assert all({"name": "metrics", "containerPort": 8506} in one["ports"] for one in containers)
    server = json.loads(found["ConfigMap", "mesh-server"]["data"]["server.json"])
    node = json.loads(containers[-1]["args"][-1].removeprefix("-hcl="))
    assert (server["ports"], node["ports"]) == ({"metrics": 8506}, {"metrics": 8506, "grpc": 8502})
    assert server["telemetry"] == node["telemetry"] == {"anonymous_metrics": True}
    assert yaml.safe_load(found["ConfigMap", "mesh-controller"]["data"]["controller.yaml"])["metricsPort"] == 8506


def test_an_upgrade_removes_no_server():
    labels = {"app": "server"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "agent", "image": "mesh"}]}}
    # A missing priority class keeps the StatefulSet from creating pods.
    pod["spec"]["priorityClassName"] = "missing"
    spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": pod}
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    apply(
        {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "mesh-server"}, "spec": spec},
        namespace=NAMESPACE,
    )
    only = ("--dry-run=server", "--take-ownership", "--show-only=templates/server.yaml")
    assert "exec mesh-server-2 -- mesh leave" in template(*only, "--set=server.replicas=1")
    assert "replicas: 3" in template(*only)
    kubectl("delete", "statefulset", "mesh-server", f"--namespace={NAMESPACE}")
