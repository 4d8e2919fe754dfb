"""A real Prometheus in the mesh, after the chart was upgraded to serve metrics."""

import json
import re
from urllib.parse import urlencode

import pytest
import yaml

from tests.k8s.control.custom_resources import GATEWAY_API, define
from tests.k8s.pods.shop import Shop, container, create_namespace, deployment, idle_pod, service
from tests.k8s.support import ROOT, SYSTEM, apply, eventually, get, grant, install_chart, kubectl, mesh, rolled_out, run
from tests.support.gateways.gateway_api import gateway, listener, route

EXAMPLES = ROOT / "examples/monitoring"
PROGRAMS = (ROOT / ".tools/prometheus/bin").resolve()  # a static build, which runs in Mesh's image
PORT = 8506
SHOP = Shop("shop", "node")
APPLICATIONS = {
    "job_name": "applications",
    "kubernetes_sd_configs": [{"role": "pod", "selectors": [{"role": "pod", "label": "app=api"}]}],
    "relabel_configs": [
        {"source_labels": ["__meta_kubernetes_pod_container_name"], "regex": "app", "action": "keep"},
        {"source_labels": ["__meta_kubernetes_pod_ip"], "target_label": "__address__", "replacement": "$1:8080"},
        {"source_labels": ["__meta_kubernetes_namespace"], "target_label": "namespace"},
    ],
}


def prometheus_objects(token):
    text = (EXAMPLES / "kubernetes.yml").read_text().replace("# authorization", "authorization")
    config = yaml.safe_load(text.replace("SCRAPE_TOKEN", token).replace(": 15s", ": 5s"))
    config["scrape_configs"].append(APPLICATIONS)
    files = {"prometheus.yml": json.dumps(config), "alerts.yml": (EXAMPLES / "alerts.yml").read_text()}
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in ("programs", "config", "data")]
    flags = ("--config.file=/config/prometheus.yml", "--storage.tsdb.path=/data")
    spec = {
        "serviceAccountName": "prometheus",
        "containers": [container("app", "/programs/prometheus", *flags, volumeMounts=mounts)],
        "volumes": [
            {"name": "programs", "hostPath": {"path": str(PROGRAMS)}},
            {"name": "config", "configMap": {"name": "prometheus"}},
            {"name": "data", "emptyDir": {}},
        ],
    }
    pod = idle_pod("prometheus", annotations={"mesh/exclude-outbound-ports": str(PORT)}) | {"spec": spec}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus"}, "data": files}, pod


def api(path, **params):
    """Return the data of Prometheus' response, or None while it starts."""
    url = f"127.0.0.1:9090/api/v1/{path}?{urlencode(params)}"
    output = SHOP.call(url=url, pod="prometheus", namespace="monitoring")
    return json.loads(output)["data"] if output.startswith("{") else None


def series(query):
    return [one["metric"] for one in (api("query", query=query) or {}).get("result", ())]


def targets(job):
    found = (api("targets") or {}).get("activeTargets", ())
    return [one for one in found if one["labels"]["job"] == job]


@pytest.fixture(scope="module", autouse=True)
def cluster():
    """An application in each mode, and a gateway whose listener has the number of the metrics port."""
    define(GATEWAY_API, "gatewayclasses", "gateways", "httproutes")
    install_chart()
    install_chart(f"metrics.port={PORT}", "node.drainSeconds=1", flags=["--reuse-values"])
    create_namespace("sidecars", "sidecar")
    apply(service("api"), deployment("v1"), namespace="sidecars")
    SHOP.deploy()
    grant(SHOP.name)
    edge = gateway(listener(port=PORT), namespace=SHOP.name)
    apply(edge, route("api", namespace=SHOP.name, parentRefs=[{"name": "edge"}]))
    SHOP.authorize("monitoring", "ALLOW", namespaces=["monitoring"])
    mesh("acl", "policy", "create", "-name=scrape", '-rules=agent_prefix "" { policy = "read" }')
    token = json.loads(mesh("acl", "token", "create", "-policy-name=scrape", "-format=json"))["SecretID"]
    create_namespace("monitoring", "node")
    kubectl("create", "serviceaccount", "prometheus", "--namespace=monitoring")
    kubectl("create", "clusterrole", "prometheus", "--verb=list,watch", "--resource=pods")
    role = ("--clusterrole=prometheus", "--serviceaccount=monitoring:prometheus")
    kubectl("create", "clusterrolebinding", "prometheus", *role)
    apply(*prometheus_objects(token), namespace="monitoring")
    rolled_out("sidecars", "deployment/api-v1")


def test_every_component_is_scraped_and_agents_require_the_token():
    wanted = {"mesh-server", "mesh-controller", "mesh-node", "edge", "api-v1"}

    def states():
        name = re.compile("|".join(wanted))
        return {(name.match(one["labels"]["pod"])[0], one["health"], one["lastError"]) for one in targets("mesh")}

    eventually(states, lambda found: found == {(name, "up", "") for name in wanted})
    for one in targets("mesh"):
        output = run("busybox", "wget", "-qO-", "-Yoff", one["scrapeUrl"], fails=True)
        assert ("403" in output.partition("\n")[0]) == (one["labels"].get("workload") != "mesh-controller"), output
    assert series(f'consul_server_isLeader{{namespace="{SYSTEM}",workload="mesh-server",datacenter="dc1"}} == 1')


def test_traffic_has_the_namespace_and_the_workload_of_both_sides():
    address = eventually(lambda: get("services", "-n", SHOP.name, "-l", "mesh/gateway=edge")["items"])[0]["spec"]
    url = f"http://{address['clusterIP']}:{PORT}/"
    eventually(lambda: run("busybox", "wget", "-qO-", "-Yoff", url, fails=True), lambda body: '"version"' in body)
    labels = ("namespace", "workload", "destination_namespace", "destination_workload")
    eventually(
        lambda: {tuple(map(one.get, labels)) for one in series("mesh_target_requests_total > 0")},
        lambda found: found >= {("shop", "web", "shop", "api"), ("shop", "edge", "shop", "api")},
    )
    eventually(lambda: series('{local_cluster="api_sidecars",namespace="sidecars",workload="api"}'))


def test_applications_are_scraped_with_mtls_once_an_intention_allows_it():
    def errors():
        return [one["lastError"] for one in targets("applications") if one["labels"]["namespace"] == "sidecars"]

    eventually(errors, lambda found: found and all("403" in one for one in found))
    mesh("intention", "create", "prometheus_monitoring", "api_sidecars")
    eventually(
        lambda: {(one["namespace"], one.get("caller")) for one in series("app_scrape")},
        lambda found: found == {(namespace, "prometheus_monitoring") for namespace in ("shop", "sidecars")},
    )


def test_the_dashboard_has_data_and_the_alerts_are_evaluated():
    panels = json.loads((EXAMPLES / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    queries = [one.replace("$service", ".*").replace("$__rate_interval", "1m") for one in queries]
    # The first is empty while all requests are served, and the second needs a follower.
    queries = [one for one in queries if "unserved" not in one and "lastContact" not in one]
    with SHOP.no_request_fails(per_second=2):
        eventually(lambda: [one for one in queries if not series(one)], lambda empty: not empty)
    eventually(
        lambda: {rule["health"] for group in api("rules")["groups"] for rule in group["rules"]},
        lambda found: found == {"ok"},
    )
    absent = {"NoTargets", "NoLeader", "AgentDown"}
    eventually(
        lambda: absent & {one["labels"]["alertname"] for one in api("alerts")["alerts"]}, lambda found: not found
    )
