"""The effects of the chart's values, and the changes that would break a running mesh."""

import json
import re
import shutil

import msgspec
import pytest
import yaml

from agent.kubernetes.installation.stored import CHECKED_KEY
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.gateways.rendering import DEPLOYMENT, DISRUPTION_BUDGET, render_objects
from mesh.kubernetes.injection.sidecar import sidecar_container
from mesh.kubernetes.objects import Metadata
from mesh.kubernetes.resources.apply_analysis import WAIT_S, WEBHOOK_NAME
from mesh.rules.traffic.fields import Table
from tests.k8s.support import CHART, ROOT, apply, eventually, kubectl, run
from tests.tools.record_release import RELEASES, checkout

NAMESPACE = "chart"
NAMESPACES = (NAMESPACE, "istio-system")
HOOKS = ("mesh-setup", "mesh-uninstall")
CHOICES = {"allPorts", "preserveSourceIP", "openApiServerPorts"}
ALWAYS_ON = ("accountIdentity", "canaryIntentions", "controller.bindAddresses", "istioConventions", "serviceRouting")


def template(*arguments, given=None):
    return run("helm", "template", CHART, f"--namespace={NAMESPACE}", *arguments, given=given, fails=True)


def rendered(values, chart=CHART, flags=()):
    """Return the chart's objects by kind and name, with Istio's ingress gateway."""
    flags = (f"--namespace={NAMESPACE}", "--values=-", "--set=istioIngressGateway.enabled=true", *flags)
    objects = yaml.safe_load_all(run("helm", "template", chart, *flags, given=json.dumps(values)))
    return {(one["kind"], one["metadata"]["name"]): one for one in objects if one}


def controller_settings(objects):
    return yaml.safe_load(objects["ConfigMap", "mesh-controller"]["data"]["config.yaml"])


def with_gateway(objects):
    """Add the objects that a controller with this configuration creates for the Gateway `edge`."""
    config = msgspec.convert(controller_settings(objects), ControllerConfig)
    created = render_objects(Metadata(name="edge", namespace=NAMESPACE, uid="1"), Table({}, "spec"), [80], config, "CA")
    return objects | {
        (kind.name, "edge"): {"apiVersion": kind.api_version, "kind": kind.name, **created[kind]}
        for kind in created.keys() & {DEPLOYMENT, DISRUPTION_BUDGET}
    }


def pods(objects):
    return {
        name: one["spec"]["template"] for (_kind, name), one in objects.items() if "template" in one.get("spec", ())
    }


def validate(objects):
    """Let the API server check the objects, without storing them."""
    apply(*({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": one}} for one in NAMESPACES))
    kubectl("apply", "--dry-run=server", "--filename=-", given=yaml.safe_dump_all(objects.values()))


def test_each_component_gets_its_environment_variables():
    def secrets(*containers):
        variables = (variable for container in containers for variable in container.get("env", ()))
        found = (variable["valueFrom"]["secretKeyRef"] for variable in variables if variable["name"] == "OWN")
        return [(secret["name"], secret.get("optional", False)) for secret in found]

    values = {
        name: {"env": [{"name": "OWN", "valueFrom": {"secretKeyRef": {"name": name, "key": "a"}}}]}
        for name in ("server", "controller", "node", "gateways", "injection")
    }
    objects = with_gateway(rendered(values))
    assert {name: secrets(*pod["spec"]["containers"]) for name, pod in pods(objects).items() if name not in HOOKS} == {
        **{f"mesh-{name}": [(name, False)] for name in ("server", "controller", "node")},
        "istio-ingressgateway": [("gateways", False)],
        "edge": [("gateways", True)],
    }
    config = msgspec.convert(controller_settings(objects), ControllerConfig)
    assert secrets(sidecar_container(config, "CA")) == [("injection", True)]


def test_every_pod_gets_the_settings_of_its_component():
    zone = {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [zone]}}}
    spread = {"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}
    values = {"global": {"imagePullSecrets": ["one", {"name": "two"}], "commonLabels": {"team": "platform"}}}
    for name in ("server", "controller", "node", "gateways"):
        values[name] = {
            "podLabels": {"of": name, "app.kubernetes.io/component": "other", "mesh/gateway": "other"},
            "podAnnotations": {"of": name},
            "nodeSelector": {"pool": name},
            "tolerations": [{"key": name, "operator": "Exists"}],
            "affinity": affinity,
            "priorityClassName": name,
            "readinessProbe": {"periodSeconds": 7},
            "livenessProbe": {"enabled": name != "server", "failureThreshold": 9},
        } | ({} if name == "node" else {"topologySpreadConstraints": [spread]})
    values["gateways"] |= {"replicas": 3, "podDisruptionBudget": {"enabled": True, "minAvailable": "50%"}}
    objects = rendered(values)
    assert all(one["metadata"]["labels"]["team"] == "platform" for one in objects.values())
    objects = with_gateway(objects)
    validate(objects)  # also that each selector still matches its pods
    found = pods(objects)
    components = dict.fromkeys(HOOKS, "controller") | {"edge": "gateways", "istio-ingressgateway": "gateways"}
    assert found.keys() == {"mesh-server", "mesh-controller", "mesh-node", *components}
    for name, pod in found.items():
        component, metadata, spec = components.get(name, name.removeprefix("mesh-")), pod["metadata"], pod["spec"]
        assert metadata["labels"].items() >= {"of": component, "team": "platform"}.items()
        assert metadata["annotations"]["of"] == component
        assert spec["imagePullSecrets"] == [{"name": "one"}, {"name": "two"}]
        assert spec["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": component}
        assert [one["key"] for one in spec["tolerations"]] == ["mesh/not-ready", component][component == "gateways" :]
        assert spec["affinity"].items() >= affinity.items()
        if name in HOOKS:
            continue
        assert spec["priorityClassName"] == component
        (container,) = spec["containers"]
        assert container["readinessProbe"]["periodSeconds"] == 7
        assert container.get("livenessProbe", {}).get("failureThreshold") == (None if component == "server" else 9)
        if component != "node":
            (constraint,) = spec["topologySpreadConstraints"]
            assert constraint.pop("labelSelector")["matchLabels"].items() <= metadata["labels"].items()
            assert constraint == spread
    for name in ("edge", "istio-ingressgateway"):
        deployment = objects["Deployment", name]["spec"]
        assert deployment["replicas"] == 3
        assert objects["PodDisruptionBudget", name]["spec"] == {
            "minAvailable": "50%",
            "selector": deployment["selector"],
        }


@pytest.mark.parametrize("commit", RELEASES[2:])  # those with a chart
def test_reused_values_give_a_new_installations_objects_and_keep_the_immutable_fields(tmp_path, commit):
    """`helm upgrade --reuse-values` keeps the defaults of the chart that was installed first."""
    released = checkout(commit) / "charts/mesh"
    mixed = shutil.copytree(CHART, tmp_path / "mesh")
    shutil.copy(released / "values.yaml", mixed)
    values = {"controller": {"existingTlsSecret": "own", "ca": "CA"}, "istioEgressGateway": {"enabled": True}}
    reused, new = (rendered(values, chart) for chart in (mixed, CHART))
    assert reused == new
    for key, old in rendered({}, released).items():
        for field in ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "clusterIP"):
            assert new.get(key, {}).get("spec", {}).get(field) == old.get("spec", {}).get(field)


def test_the_previous_release_finds_the_settings_of_its_own_new_installations():
    new, old = (
        rendered({}, chart)["ConfigMap", "mesh-controller"]["data"]
        for chart in (CHART, checkout(RELEASES[-1]) / "charts/mesh")
    )
    assert yaml.safe_load(new["config.yaml"]) == yaml.safe_load(old["config.yaml"])


def test_node_agents_and_servers_depend_on_the_check_of_this_release():
    objects = rendered({})
    for key, is_optional in ((("DaemonSet", "mesh-node"), False), (("StatefulSet", "mesh-server"), True)):
        reference = {"name": "mesh-installation", "key": CHECKED_KEY, "optional": is_optional}
        assert json.dumps(reference) in json.dumps(objects[key])


@pytest.mark.parametrize("name", sorted(CHOICES))
@pytest.mark.parametrize("value", [True, None, False])
def test_a_choice_is_on_unless_it_is_false(name, value):
    assert CHOICES - controller_settings(rendered({name: value})).keys() == ({name} if value is False else set())


def test_values_that_select_todays_behaviour_are_accepted():
    assert template("--set-string=defaultsVersion=0.8", *(f"--set={name}=true" for name in ALWAYS_ON)) == template()


@pytest.mark.parametrize("value", [*(f"{name}=false" for name in ALWAYS_ON), "defaultsVersion=0.5"])
def test_a_value_that_selects_deleted_behaviour_is_rejected_by_name_with_a_fix_that_works(value):
    error = template("--values=-", given=nested(value))
    assert f"{value} is no longer supported" in error
    fix = re.search(r"pass --set (\S+?=(true)?)\.", error)[1]
    assert template("--values=-", f"--set={fix}", given=nested(value)) == template()


def nested(assignment):
    """Return a values file with one key."""
    path, _, text = assignment.partition("=")
    value = False if text == "false" else text
    for name in reversed(path.split(".")):
        value = {name: value}
    return json.dumps(value)


def test_rendering_depends_on_the_values_alone():
    assert template() == template()
    assert not any(kind == "Secret" for kind, _name in rendered({}))
    for path in (CHART / "templates").iterdir():
        found = set(re.findall(r"\b(lookup|rand[A-Z]\w+|uuidv4|gen[A-Z]\w+|now)\b", path.read_text()))
        assert found == ({"lookup"} if path.name == "gateways.yaml" else set()), path


def test_the_manuals_command_for_gitops_renders_the_definitions_and_the_gateway_class():
    command = re.search(r"^(helm template .*) \| kubectl", (ROOT / "docs/kubernetes/install.md").read_text(), re.M)[1]
    objects = yaml.safe_load_all(run(*command.replace("charts/mesh", str(CHART)).split()))
    assert {"CustomResourceDefinition", "GatewayClass"} <= {one["kind"] for one in objects if one}


@pytest.mark.parametrize("name", HOOKS)
def test_a_hook_that_never_starts_is_deleted_so_that_kubectl_can_apply_another(name):
    job = rendered({})["Job", name]
    limits = ("activeDeadlineSeconds", "ttlSecondsAfterFinished")
    assert all(job["spec"][limit] >= 120 for limit in limits)  # for Helm to pull the image, and Argo CD to see the end
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    apply(job | {"spec": job["spec"] | dict.fromkeys(limits, 1)})
    eventually(lambda: not kubectl("get", "job", name, f"--namespace={NAMESPACE}", "--ignore-not-found"))


@pytest.mark.parametrize("profile", sorted((CHART / "profiles").iterdir()), ids=lambda path: path.stem)
def test_a_profile_gives_valid_objects(profile):
    validate(rendered(yaml.safe_load(profile.read_text())))


def test_gke_gets_its_quota_without_its_version_and_a_port_that_private_clusters_allow():
    objects, quota = (
        rendered({}, flags=[f"--values={CHART}/profiles/gke.yaml"]),
        ("ResourceQuota", "mesh-critical-pods"),
    )
    assert (quota in objects, quota in rendered({})) == (True, False)
    (port,) = pods(objects)["mesh-controller"]["spec"]["containers"][0]["ports"]
    assert port["containerPort"] == controller_settings(objects)["port"] == 10250


@pytest.mark.parametrize(
    ("flag", "name"),
    [
        ("--kube-version=1.33.1-gke.100", "gke"),
        ("--kube-version=v1.33.1+k3s1", "k3s"),
        ("--set=platform=openshift", "openshift"),
    ],
)
def test_a_forgotten_profile_stops_only_a_new_installation_of_node_mode(flag, name):
    assert f"profiles/{name}.yaml" in template(flag)
    for way in (f"-f={CHART}/profiles/{name}.yaml", "--is-upgrade", "--set=platform=generic", "--set=modes={sidecar}"):
        assert "kind: StatefulSet" in template(flag, way)


def test_the_service_of_istios_gateway_takes_settings_for_its_load_balancer():
    values = {"istioIngressGateway": {"annotations": {"internal": "true"}, "externalTrafficPolicy": "Local"}}
    given, default = (rendered(one)["Service", "istio-ingressgateway"] for one in (values, {}))
    assert given["metadata"] == default["metadata"] | {"annotations": {"internal": "true"}}
    assert given["spec"] == default["spec"] | {"externalTrafficPolicy": "Local"}


def test_aks_leaves_the_webhooks_alone():
    found = [one["metadata"]["annotations"] for one in rendered({}).values() if "webhooks" in one]
    assert found == [{"admissions.enforcer/disabled": "true"}] * 2


def test_openshift_needs_its_profile_and_that_needs_the_guard():
    flags = ("--api-versions=security.openshift.io/v1", f"--values={CHART}/profiles/openshift.yaml")
    assert "profiles/openshift.yaml" in template(flags[0])
    assert "system:openshift:scc:privileged" in template(*flags)
    assert "needs node.guard=true" in template(*flags, "--set=node.guard=false")


def test_only_a_gateways_last_pod_obstructs_the_cluster_autoscaler():
    taint = "startup-taint.cluster-autoscaler.kubernetes.io/mesh"
    single = pods(with_gateway(rendered({})))
    assert not any(single[name]["metadata"]["annotations"] for name in ("edge", "istio-ingressgateway"))
    gateways = {"replicas": 2, "podDisruptionBudget": {"enabled": True}}
    objects = with_gateway(
        rendered({"node": {"startupTaint": taint}, "gateways": gateways, "meshGateway": {"enabled": True}})
    )
    assert controller_settings(objects)["node"]["startupTaint"] == taint
    assert "mesh/not-ready" not in str(objects)
    for name, pod in pods(objects).items():
        on_disk = ",".join(one["name"] for one in pod["spec"].get("volumes", ()) if one.get("emptyDir") == {})
        listed = pod["metadata"]["annotations"].get("cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes", "")
        assert listed == on_disk or name == "mesh-node"


@pytest.mark.parametrize(
    ("values", "expected"),
    [({}, (35, 70, 110)), ({"serviceType": "NodePort"}, (2, 5, 45)), ({"stopDelaySeconds": 20}, (10, 20, 60))],
)
def test_the_chart_and_the_controller_give_a_load_balancer_the_same_time(values, expected):
    objects = with_gateway(rendered({"gateways": values}))
    for spec in (objects["Deployment", name]["spec"] for name in ("edge", "istio-ingressgateway")):
        pod = spec["template"]["spec"]
        delay_s = int(pod["containers"][0]["args"][-1].removeprefix("-stop-delay="))
        assert (spec["minReadySeconds"], delay_s, pod["terminationGracePeriodSeconds"]) == expected


def test_network_policies_cover_every_pod_of_the_namespace_and_its_declared_ports():
    scrapers = [{"namespaceSelector": {"matchLabels": {"name": "monitoring"}}}]
    policies = {"enabled": True, "metricsFrom": scrapers}
    objects = rendered({"metrics": {"port": 8506}, "meshGateway": {"enabled": True}, "networkPolicy": policies})
    validate(objects)
    for name, pod in pods(objects).items():
        if name != "istio-ingressgateway":
            policy = objects["NetworkPolicy", name]["spec"]
            assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
            peers = {port["port"]: rule.get("from") for rule in policy.get("ingress", ()) for port in rule["ports"]}
            for port in (one["containerPort"] for one in pod["spec"]["containers"][0].get("ports", ())):
                assert peers[port] == (scrapers if port == 8506 else None)


def test_the_class_has_the_default_certificate():
    found = rendered({"ingress": {"defaultCertificate": "certs/wild"}})["IngressClass", "mesh"]
    assert found["metadata"]["annotations"]["mesh/default-certificate"] == "certs/wild"


def test_the_chart_owns_the_mesh_wide_settings_only_if_it_has_some():
    settings = {"defaultProviders": {"metrics": ["prometheus"]}}
    assert yaml.safe_load(rendered({"meshConfig": settings})["ConfigMap", "mesh-config"]["data"]["mesh"]) == settings
    assert ("ConfigMap", "mesh-config") not in rendered({})


def test_the_pod_monitor_has_the_rules_of_the_example_configuration():
    objects = rendered({"metrics": {"port": 8506, "podMonitor": {"enabled": True, "tokenSecret": "scrape"}}})
    text = json.dumps(objects["PodMonitor", "mesh"]["spec"]["podMetricsEndpoints"])
    (endpoint,) = json.loads(text.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label"))
    (job,) = yaml.safe_load((ROOT / "examples/monitoring/kubernetes.yml").read_text())["scrape_configs"]
    assert endpoint["port"] == job["relabel_configs"][0]["regex"]
    name = {"target_label": "job", "replacement": job["job_name"]}
    assert endpoint["relabelings"] == [name, *job["relabel_configs"][4:]]  # the operator adds the first four itself
    assert endpoint["metricRelabelings"] == job["metric_relabel_configs"]


def test_scrape_annotations_name_an_open_port_of_each_pod():
    found = pods(with_gateway(rendered({"metrics": {"port": 8506, "annotations": True}})))
    del found["mesh-setup"], found["mesh-uninstall"]
    for pod in found.values():
        assert pod["metadata"]["annotations"]["prometheus.io/port"] == "8506"
        assert 8506 in [one["containerPort"] for one in pod["spec"]["containers"][0]["ports"]]


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("metrics.annotations=true", "needs metrics.port"),
        ("metrics.podMonitor.enabled=true", "needs metrics.port"),
        ("metrics.port=8506,metrics.podMonitor.enabled=true", "would deny every scrape"),
        (
            "metrics.port=8506,istioIngressGateway.enabled=true,istioIngressGateway.ports[0].port=8506",
            "also metrics.port",
        ),
    ],
)
def test_metrics_settings_that_cannot_work_are_rejected(values, error):
    assert error in template(f"--set={values}")


@pytest.mark.parametrize(("value", "name"), [("modes", "modes"), ("controller.apis", "apis")])
def test_a_list_that_is_set_to_null_is_rejected_by_name(value, name):
    assert f"missing property '{name}'" in template(f"--set={value}=null")


def test_a_new_ca_of_the_controller_replaces_the_node_agents():
    only = ("--show-only=templates/node.yaml", "--set=controller.existingTlsSecret=own")
    assert template(*only, "--set=controller.ca=old") != template(*only, "--set=controller.ca=new")


def test_a_default_policy_for_outside_servers_is_rejected():
    outside = "--set=server.replicas=0,existingSecret=own,join={10.0.0.1}"
    assert "kind: Deployment" in template(outside)
    assert "have no effect with server.replicas=0" in template(outside, "--set=server.defaultPolicy=allow")


def agent_script(objects, name, folder):
    spec = pods(objects)[name]["spec"]
    agent = next(one for one in (*spec.get("initContainers", ()), *spec["containers"]) if one["name"] == "agent")
    return agent["args"][0].replace("/run/secrets/mesh", str(folder)).replace("/run/mesh", str(folder))


def test_controllers_prefer_the_refreshed_join_token_until_the_chart_gets_another(tmp_path):
    first, refreshed = "mesh1.client.old.aaaa.secret@10.0.0.1:8300", "mesh1.client.new.aaaa.secret@10.0.0.2:8300"
    objects = rendered({"server": {"replicas": 0}, "joinToken": first, "aclToken": "token"})
    validate(objects)
    assert set(objects["Secret", "mesh-join"]["data"]) == {"join-token", "acl-token"}
    assert controller_settings(objects)["linkedAgents"]
    script = agent_script(objects, "mesh-controller", tmp_path).partition("exec ")[0]
    other = first.replace("aaaa", "bbbb")
    for field, text in (("join-token", first), ("current-join-token", refreshed), ("join-token", other)):
        (tmp_path / field).write_text(text)
        run("sh", "-ec", script)
        assert json.loads((tmp_path / "join.json").read_text()) == {"use_gossip": False, "join_token": text}


@pytest.mark.parametrize(
    ("address", "node", "expected"),
    [("", "10.0.0.7", "10.0.0.7:30830"), ("", "fd00::7", "[fd00::7]:30830"), ("lb.test:8300", "", "lb.test:8300")],
)
def test_exposed_servers_advertise_their_node_or_the_given_address(address, node, expected, tmp_path):
    assert ("Service", "mesh-server-external") not in rendered({})
    objects = rendered({"server": {"expose": {"type": "LoadBalancer", "address": address}}})
    validate(objects)
    script = agent_script(objects, "mesh-server", tmp_path).partition("exec mesh")[2]
    arguments = run("sh", "-ec", f"HOST_IP={node}; printf '%s\\n' {script}").splitlines()
    assert arguments[-1] == f'-hcl=external_rpc_addr = "{expected}"'
    selector = objects["Service", "mesh-server-external"]["spec"]["selector"].items()
    exposed, former = (pods(one)["mesh-server"]["metadata"]["labels"].items() for one in (objects, rendered({})))
    assert (selector <= exposed, selector <= former) == (True, False)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("server.replicas=0", "mesh join-token create -kubernetes"),
        ("aclToken=token", "need server.replicas=0"),
        ("server.expose.address=lb.test:8300", "server.expose needs a type"),
        ("server.replicas=0,existingSecret=own,join={10.0.0.1},nodePorts=true", "needs routable pod IPs"),
        ("nodePorts=true,modes={sidecar}", "Add node to modes"),
    ],
)
def test_incomplete_values_for_the_way_to_the_servers_are_rejected(values, error):
    assert error in template(f"--set={values}")


def test_the_metrics_port_is_opened_in_every_component_and_keeps_other_settings():
    assert "mesh-metrics" not in template()
    values = "metrics.port=8506,metrics.anonymous=true,node.config.ports.grpc=8502"
    found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(template(f"--set={values}"))}
    keys = ("StatefulSet", "mesh-server"), ("Deployment", "mesh-controller"), ("DaemonSet", "mesh-node")
    containers = [found[key]["spec"]["template"]["spec"]["containers"][0] for key in keys]
    assert all({"name": "mesh-metrics", "containerPort": 8506} in one["ports"] for one in containers)
    server = json.loads(found["ConfigMap", "mesh-server"]["data"]["server.json"])
    node = json.loads(containers[-1]["args"][-1].removeprefix("-hcl="))
    assert (server["ports"], node["ports"]) == ({"metrics": 8506}, {"metrics": 8506, "grpc": 8502})
    assert server["telemetry"] == node["telemetry"] == {"anonymous_metrics": True}
    assert controller_settings(found)["metricsPort"] == 8506


@pytest.mark.parametrize(("listed", "expected"), [(["a"], [*NAMESPACES, "a"]), ([], [*NAMESPACES]), (["*"], [])])
def test_the_controller_reads_all_secrets_only_on_request(listed, expected):
    objects = rendered({"controller": {"secretNamespaces": listed}})
    assert controller_settings(objects).get("secretNamespaces", []) == expected
    rules = objects["ClusterRole", "mesh-controller"]["rules"]
    assert any("secrets" in rule["resources"] for rule in rules) == (not expected)
    assert (("RoleBinding", "mesh-gateways") in objects) == bool(expected)


@pytest.mark.parametrize("name", ["mesh-server", "mesh-controller"])
def test_agents_prefer_a_rotated_gossip_key_that_helm_does_not_render(name, tmp_path):
    objects = rendered({})
    spec = pods(objects)[name]["spec"]
    agent = next(one for one in (*spec.get("initContainers", ()), *spec["containers"]) if one["name"] == "agent")
    script = agent["args"][0].partition(">/run/mesh/")[0].replace("/run/secrets/mesh", str(tmp_path))
    (tmp_path / "acl-token").write_text("token")
    for field in ("gossip-key", "rotated-gossip-key"):
        (tmp_path / field).write_text(f"{field}\n")
        assert json.loads(run("sh", "-ec", script))["encrypt"] == field


def test_the_controller_may_change_only_its_certificate_and_the_gossip_key():
    objects = rendered({"existingSecret": "own"})
    rules = (one for one in objects["Role", "mesh-controller"]["rules"] if one["resources"] == ["secrets"])
    assert [one["resourceNames"] for one in rules if "patch" in one["verbs"]] == [["mesh-controller"], ["own"]]
    assert "-gossip-secret=own" in pods(objects)["mesh-controller"]["spec"]["containers"][0]["args"]


@pytest.mark.parametrize("is_on", [True, False])
def test_ingress_needs_no_other_api(is_on):
    ingress = {"enabled": is_on, "adoptClasses": ["a", "b"], "serviceAnnotations": {"internal": "true"}}
    ingress["sharedAuthUrls"] = ["http://login.auth.svc:4180/oauth2/auth"]
    objects = rendered({"ingress": ingress, "controller": {"apis": []}})
    assert controller_settings(objects)["apis"] == ["ingress"] * is_on
    resources = {one for rule in objects["ClusterRole", "mesh-controller"]["rules"] for one in rule["resources"]}
    assert ({"ingresses/status", "deployments"} <= resources) == (("IngressClass", "mesh") in objects) == is_on
    validate(objects)


@pytest.mark.parametrize("is_shared", [True, False])
def test_istios_egress_gateway_is_optional_and_internal(is_shared):
    ingress, egress = ("Service", "istio-ingressgateway"), ("Service", "istio-egressgateway")
    assert egress not in rendered({})
    objects = rendered({"istioEgressGateway": {"enabled": True} | ({} if is_shared else {"allNamespaces": False})})
    assert msgspec.convert(controller_settings(objects), ControllerConfig).gateways.shares_istio_egress == is_shared
    assert [objects[key]["spec"]["type"] for key in (ingress, egress)] == ["LoadBalancer", "ClusterIP"]
    assert [port["port"] for port in objects[egress]["spec"]["ports"]] == [80, 443]


def test_a_team_may_write_only_its_own_kinds_and_gets_no_role_by_default():
    def kinds(role, verb):
        rules = objects["ClusterRole", role]["rules"]
        return {name for rule in rules if verb in rule["verbs"] for name in rule["resources"]}

    objects = rendered({})
    assert {"virtualservices", "httproutes", "authorizationpolicies", "serviceintentions"} <= kinds(
        "mesh-edit", "patch"
    )
    assert kinds("mesh-edit", "get") == kinds("mesh-view", "get") <= kinds("mesh-controller", "list")
    read_only = kinds("mesh-edit", "get") - kinds("mesh-edit", "create")
    assert read_only == {"gateways", "serviceentries", "workloadentries", "workloadgroups"}
    assert kinds("mesh-view", "get").isdisjoint({"meshes", "proxydefaults", "gatewayclasses", "exportedservices"})
    assert not kinds("mesh-view", "patch")
    assert {"mesh-edit", "mesh-view"}.isdisjoint(bound.get("roleRef", {}).get("name") for bound in objects.values())
    assert "aggregate-to" not in json.dumps([*objects.values()])


def test_the_teams_roles_can_be_aggregated_and_omit_the_apis_of_other_controllers():
    objects = rendered({"aggregateTeamRoles": True, "controller": {"apis": ["istio"]}})
    for name in ("view", "edit"):
        role = objects["ClusterRole", f"mesh-{name}"]
        labels = {key: value for key, value in role["metadata"]["labels"].items() if "aggregate" in key}
        assert labels == {f"rbac.authorization.k8s.io/aggregate-to-{name}": "true"}
        assert all(group.endswith(".istio.io") for rule in role["rules"] for group in rule["apiGroups"])


def test_the_analysis_ends_before_its_webhook_times_out():
    webhooks = rendered({})["ValidatingWebhookConfiguration", "mesh-validator"]["webhooks"]
    assert [webhook["timeoutSeconds"] for webhook in webhooks if webhook["name"] == WEBHOOK_NAME] == [WAIT_S + 1]
