"""Ports for callers outside the mesh, the findings while they are cut off, and the preview of a label."""

import msgspec
import pytest
from msgspec.structs import replace

from mesh.errors import ConfigError, NotFound
from mesh.kubernetes.cni.rules import node_rules
from mesh.kubernetes.controller_config import ControllerConfig, InjectionConfig
from mesh.kubernetes.enrollment.index import WorkloadIndex
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Metadata, Object, Pod, Service
from mesh.kubernetes.outsiders.api_server import REGISTRATION_KINDS, Registration, api_calls
from mesh.kubernetes.outsiders.closed_ports import all_findings
from mesh.kubernetes.outsiders.policy_objects import NetworkPolicy
from mesh.kubernetes.outsiders.preview import preview
from mesh.kubernetes.outsiders.rejections import Rejections
from mesh.kubernetes.outsiders.reporting import event_reason
from mesh.kubernetes.outsiders.snapshot import Snapshot
from mesh.kubernetes.resources.cluster import Cluster
from mesh.kubernetes.resources.ingress import IngressObjects
from mesh.kubernetes.resources.kinds import Resource
from tests.support.sidecars.kubernetes import READY, pod, service

MUTATING, VALIDATING, API_SERVICE, DEFINITION = REGISTRATION_KINDS
TARGET = {"service": {"namespace": "shop", "name": "api"}}
HTTPS, HTTP = {"name": "a", "port": 443, "targetPort": 9443}, {"name": "b", "port": 80, "targetPort": 8080}
PROXIES = {"port": 20000, "endPort": 20999}
WEB = [{"podSelector": {"matchLabels": {"app": "web"}}}]
HOST_PORT = {"ports": [{"containerPort": 8080, "hostPort": 18080}]}


def registration(kind=VALIDATING, **fields):
    given = fields or {"webhooks": [{"clientConfig": TARGET}]}
    return kind, msgspec.convert({"metadata": {"name": "op"}, **given}, Registration)


def annotated(subject, value):
    return replace(subject, metadata=replace(subject.metadata, annotations={"mesh/open-ports": value}))


def with_sidecar(*args, **fields):
    own = [{"name": "mesh-redirect", "args": args}, {"name": "mesh-sidecar"}]
    return pod({"tier": "a", "mesh/mode": "sidecar"}, initContainers=own, **fields)


def own_pod(component):
    return pod({"app.kubernetes.io/component": component}, name=component, within="mesh-system")


def policy(name="p", within="shop", selector=(("tier", "a"),), **rules):
    spec = {"podSelector": {"matchLabels": dict(selector)}, "policyTypes": [one.title() for one in rules], **rules}
    return msgspec.convert({"metadata": {"name": name, "namespace": within}, "spec": spec}, NetworkPolicy)


def snapshot(*objects, labelled=("shop",), **settings):
    config = ControllerConfig(**{"modes": ("node", "sidecar"), "open_api_server_ports": True, **settings})
    index, namespaces = WorkloadIndex(config), {}
    for name in ("shop", "front", "mesh-system"):
        labels = {"kubernetes.io/metadata.name": name} | ({"mesh/mode": "node"} if name in labelled else {})
        namespaces[Key("", name)] = Object(metadata=Metadata(name=name, labels=labels))
        index.set_namespace(name, namespaces[Key("", name)])
    services = {one.key: one for one in objects if isinstance(one, Service)}
    for one in (one for one in objects if isinstance(one, Pod | Service)):
        (index.set_pod if isinstance(one, Pod) else index.set_service)(one.key, one)
    calls = api_calls(one for one in objects if isinstance(one, tuple))
    index.set_api_calls(calls)  # last, as in an operator's chart
    return Snapshot(
        config=config,
        placements=list(index.placements.values()),
        namespaces=namespaces,
        services=services,
        calls=calls,
        policies=[one for one in objects if isinstance(one, NetworkPolicy)],
    )


def workload(*objects, **settings):
    return snapshot(*objects, **settings).placements[0].workload


def findings(*objects, **settings):
    return all_findings(snapshot(*objects, **settings))


@pytest.mark.parametrize(
    "caller",
    [
        registration(VALIDATING),
        registration(MUTATING),
        registration(API_SERVICE, spec=TARGET),
        registration(DEFINITION, spec={"conversion": {"webhook": {"clientConfig": TARGET}}}),
    ],
)
def test_only_the_port_that_the_api_server_calls_is_opened_and_it_stays_in_the_mesh(caller):
    objects = (pod(), service("api", HTTPS, HTTP))
    assert workload(*objects, caller) == replace(workload(*objects), open_ports=(9443,))
    assert not findings(*objects, caller)


@pytest.mark.parametrize(
    "config",
    [
        {"url": "https://api.shop.svc"},
        {"service": {"namespace": "front", "name": "api"}},
        {"service": {"namespace": "shop", "name": "api", "port": 9443}},
    ],
)
def test_a_webhook_elsewhere_opens_nothing(config):
    assert not workload(pod(), service("api", HTTPS), registration(webhooks=[{"clientConfig": config}])).open_ports


def test_a_port_closes_with_its_last_webhook():
    index, subject, api = (
        WorkloadIndex(ControllerConfig(open_api_server_ports=True)),
        pod({"mesh/mode": "node", "tier": "a"}),
        service("api", HTTPS),
    )
    index.set_api_calls(api_calls([registration()]))
    index.set_pod(subject.key, subject)
    index.set_service(api.key, api)
    (change,) = index.set_api_calls({})
    assert (change.before.workload.open_ports, change.after.workload.open_ports) == ((9443,), ())


def test_sources_limit_the_api_servers_ports_but_not_those_of_an_annotation():
    objects = (pod(), annotated(service("api", HTTPS, HTTP), "80"), registration())
    found = workload(*objects, api_server_sources=("10.0.0.0/28", "fd00::1"))
    lines = [line.strip() for line in node_rules(found).splitlines() if line.endswith("accept")]
    assert {line for line in lines if "9443" in line or "8080" in line} == {
        "tcp dport { 8080 } accept",
        "ip saddr { 10.0.0.0/28 } tcp dport { 9443 } accept",
        "ip6 saddr { fd00::1/128 } tcp dport { 9443 } accept",
    }
    assert not findings(*objects, api_server_sources=("10.0.0.0/28",))
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"apiServerSources": ["10.0.0.0/33"]}, ControllerConfig)


def test_an_upgraded_installation_opens_nothing_and_names_both_fixes():
    objects = (pod(), service("api", HTTPS), registration(API_SERVICE, spec=TARGET))
    assert not workload(*objects, open_api_server_ports=False).open_ports
    (found,) = findings(*objects, open_api_server_ports=False)
    assert (found.title, event_reason(found)) == ("Service shop/api", "ApiServerCutOff")
    assert "APIService op" in found.text
    assert "openApiServerPorts=true" in found.fix
    assert found.fix.endswith("service api mesh/open-ports=443")


@pytest.mark.parametrize("spec", [{"type": "NodePort"}, {"type": "LoadBalancer"}, {"externalIPs": ["192.0.2.1"]}])
def test_an_exposed_service_is_reported_once_until_its_ports_are_open(spec):
    pods, api = (pod(), pod(name="second")), service("api", HTTPS, HTTP, **spec)
    for given in (api, annotated(api, "80")):
        (found,) = findings(*pods, given)
        assert found.fix == "kubectl -n shop annotate --overwrite service api mesh/open-ports=80,443"
    assert workload(*pods, annotated(api, "80, 443")).open_ports == (8080, 9443)
    assert not findings(*pods, annotated(api, "80,443"))
    assert not findings(*pods, annotated(api, "none"))
    assert not workload(*pods, annotated(api, "none")).open_ports
    assert not findings(*pods, api, labelled=())
    assert not findings(pod(metadata={"annotations": {"mesh/exclude-inbound-ports": "8080,9443"}}), api)


def test_a_host_port_without_a_service_is_opened_by_the_pods_annotation():
    (found,) = findings(pod(app=HOST_PORT))
    assert (found.title, 'mesh/open-ports: "8080"' in found.fix) == ("Pod shop/p", True)
    opened = snapshot(annotated(pod(app=HOST_PORT), "8080"))
    assert (opened.placements[0].workload.open_ports, opened.placements[0].problems) == ((8080,), ())
    assert not all_findings(opened)


@pytest.mark.parametrize("value", ["", "*", "true", "0", "15001", "15006", "20001", "80 accept"])
def test_an_invalid_port_of_a_pod_or_a_service_is_reported_and_opens_nothing(value):
    for objects in ((annotated(pod(), value),), (pod(), annotated(service("api", HTTP), value))):
        assert not workload(*objects).open_ports
        assert [event_reason(one) for one in findings(*objects)] == ["InvalidSettings"]


@pytest.mark.parametrize(
    ("args", "sources", "is_reported"),
    [
        ((), (), True),
        (("-api-server-sources=",), (), False),
        (("-api-server-sources=",), ("10.0.0.1",), True),
        (("-api-server-sources=10.0.0.1",), ("10.0.0.1",), False),
        (("-api-server-sources=10.0.0.1",), (), False),
    ],
)
def test_a_sidecar_whose_rules_cannot_open_a_port_is_reported(args, sources, is_reported):
    found = findings(with_sidecar(*args), service("api", HTTPS), registration(), api_server_sources=sources)
    assert [one.fix for one in found] == ["recreate the pod"] * is_reported


@pytest.mark.parametrize(
    ("fields", "is_reported"),
    [
        ({}, True),
        ({"failurePolicy": "Ignore"}, False),
        ({"rules": [{"operations": ["*"], "apiGroups": [""], "resources": ["configmaps"]}]}, False),
        ({"namespaceSelector": {"matchExpressions": [{"key": "policed", "operator": "Exists"}]}}, False),
    ],
)
def test_a_webhook_that_mesh_needs_and_that_needs_mesh_is_reported(fields, is_reported):
    rules = [{"operations": ["CREATE"], "apiGroups": ["*"], "resources": ["pods"]}]
    webhook = registration(webhooks=[{"clientConfig": TARGET, "rules": rules, **fields}])
    found = findings(pod(), service("api", HTTPS), own_pod("node"), webhook)
    assert [event_reason(one) for one in found] == ["WebhookDeadlock"] * is_reported


@pytest.mark.parametrize(
    ("rules", "is_reported"),
    [
        ([{"from": WEB, "ports": [{"port": 8080}]}], True),
        ([{"ports": [{"port": "web"}]}], True),
        ([{"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": 8080}]}], True),
        ([{"from": WEB, "ports": [{"port": 8080}]}, {"from": [{"podSelector": {"matchLabels": {"x": "y"}}}]}], True),
        ([{"from": WEB, "ports": [{"port": 8080}, PROXIES | {"protocol": "UDP"}]}], True),
        ([{"from": WEB, "ports": [{"port": 8080}, PROXIES]}], False),
        ([{"from": WEB, "ports": [{"port": 8080}]}, {"ports": [PROXIES]}], False),
        ([{"from": WEB}], False),
        ([], False),
        ([{"ports": [{"port": 9443}]}], False),  # the webhook's
        (
            [{"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}], "ports": [{"port": 8080}]}],
            False,
        ),
        ([{"from": [{"namespaceSelector": {"matchLabels": {"x": "y"}}}], "ports": [{"port": 8080}]}], False),
    ],
)
def test_an_ingress_rule_is_reported_if_it_blocks_a_caller_in_the_mesh_that_it_names(rules, is_reported):
    api = pod(app={"ports": [{"name": "web", "containerPort": 8080}]})
    web = pod({"app": "web"}, name="web", status=READY | {"podIP": "10.1.0.2"})
    found = findings(api, web, service("api", HTTP, HTTPS), registration(), policy(ingress=rules))
    assert [one.text[:28] for one in found] == ["ingress[0] allows port 8080,"] * is_reported


def test_probes_in_node_mode_need_their_address():
    probed = pod(app={"readinessProbe": {"httpGet": {"port": 8081}}})
    (found,) = findings(probed, policy(ingress=[]))
    assert "169.254.7.127/32" in found.fix
    allowed = policy("probes", ingress=[{"from": [{"ipBlock": {"cidr": "169.254.7.127/32"}}]}])
    assert not findings(probed, policy(ingress=[]), allowed)


def test_a_sidecar_needs_the_ports_of_its_agent():
    objects = (with_sidecar(), own_pod("server"), own_pod("controller"))
    (found,) = findings(*objects, policy(egress=[{"ports": [{"port": 8300}, {"port": 8301}]}]))
    assert found.fix.endswith("[{port: 8301, protocol: UDP}, {port: 9443, protocol: TCP}]")
    to_mesh = {"to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "mesh-system"}}}]}
    assert not findings(*objects, policy(egress=[to_mesh]))


def test_new_rejections_of_callers_without_mtls_are_reported_for_the_pods_of_their_service():
    def pods(count, cause="malformed", name="api_shop"):
        text = f'other 1\nmesh_tls_handshake_failures_total{{cause="{cause}",local_cluster="{name}"}} {count}\n'
        return [str(one.pod) for one in rejections.receive_metrics(text, [workload(pod(), service("api", HTTP))])]

    rejections = Rejections()
    assert [pods(1), pods(1), pods(2), pods(3, "timeout"), pods(4, name="db")] == [["shop/p"], [], ["shop/p"], [], []]


def test_a_preview_has_the_findings_that_the_label_then_causes_also_in_other_namespaces():
    egress = [{"to": [{"namespaceSelector": {}}], "ports": [{"port": 8080}]}, {"ports": [{"port": 53}]}]
    objects = (
        pod(app=HOST_PORT),
        service("api", HTTP, HTTPS, type="LoadBalancer"),
        registration(),
        pod(name="web", within="front"),
        policy(within="front", egress=egress),
        pod({"x": "y"}, name="router", within="front", hostNetwork=True),
    )
    unrelated = pod({"x": "y"}, name="other", within="front", app={"ports": [{"containerPort": 1, "hostPort": 1}]})
    result = preview(snapshot(*objects, unrelated, labelled=("front",)), "shop", "node")
    assert [one.title for one in result.findings] == ["NetworkPolicy front/p", "Pod shop/p", "Service shop/api"]
    assert result.findings == findings(*objects, labelled=("front", "shop"))
    assert result.pod_count == 1
    assert result.notes[0].startswith("Pods with hostNetwork in front")
    assert "port 443 stays open to any caller outside the mesh, for the Validating" in result.notes[1]


def test_a_preview_of_sidecar_mode_is_about_the_recreated_pods():
    clashing = pod(name="clash", app={"ports": [{"containerPort": 15006}]})
    probed = pod(app={"readinessProbe": {"httpGet": {"port": 8081}}})
    now = snapshot(probed, clashing, service("api", HTTPS), registration(), labelled=())
    result = preview(now, "shop", "sidecar")
    assert (result.pod_count, [one.title for one in result.findings]) == (1, ["Pod shop/clash"])


@pytest.mark.parametrize(("mode", "count"), [("node", 2), ("sidecar", 0)])
def test_a_preview_names_the_networks_that_block_the_probes_address(mode, count):
    probed = pod(app={"readinessProbe": {"httpGet": {"port": 8081}}})
    assert preview(snapshot(probed, labelled=()), "shop", mode).notes == []
    probed = replace(probed, metadata=replace(probed.metadata, annotations={"vpc.amazonaws.com/pod-eni": "[]"}))
    cilium = pod({"k8s-app": "cilium"}, name="cilium", within="front")
    notes = preview(snapshot(probed, cilium, labelled=()), "shop", mode).notes
    assert sum("kubelet's probes" in one for one in notes) == count


def previewed(*objects, **fields):
    return preview(replace(snapshot(*objects, labelled=()), **fields), "shop", "node")


@pytest.mark.parametrize("port", [{"number": 80}, {"name": "b"}])
@pytest.mark.parametrize(("name", "count"), [("alb", 1), ("", 1), ("mesh", 0)])
def test_a_preview_reports_the_closed_backends_of_other_ingress_controllers(name, count, port):
    own = Resource(metadata=Metadata(name="mesh"), spec={"controller": "mesh/gateway-controller"})
    rules = [{"http": {"paths": [{"backend": {"service": {"name": "api", "port": port}}}]}}]
    ingress = Resource(metadata=Metadata(name="in", namespace="shop"), spec={"ingressClassName": name, "rules": rules})
    cluster = Cluster("mesh-system", {"IngressClass": {own.key: own}, "Ingress": {ingress.key: ingress}})
    api, backends = service("api", HTTP, HTTPS), IngressObjects(cluster).foreign_backends()
    found = previewed(pod(), pod(name="q"), api, foreign_backends=backends).findings
    assert [one.fix.split()[-1] for one in found] == ["mesh/open-ports=80"] * count
    for value in ("80", "none"):
        assert not previewed(pod(), annotated(api, value), foreign_backends=backends).findings


@pytest.mark.parametrize(("value", "count"), [('{"exposed_ports": {"80": {}}}', 1), ('{"ingress": true}', 0), ("[", 0)])
def test_a_preview_reports_standalone_endpoint_groups(value, count):
    api = service("api", HTTP)
    api = replace(api, metadata=replace(api.metadata, annotations={"cloud.google.com/neg": value}))
    assert len(previewed(pod(), api).findings) == count


@pytest.mark.parametrize(("more", "count"), [({}, 1), ({"mesh/open-ports": "90"}, 0), ({"prometheus.io/port": "x"}, 0)])
def test_a_preview_reports_a_closed_metrics_port(more, count):
    annotations = {"prometheus.io/scrape": "true", "prometheus.io/port": "90"} | more
    assert len(previewed(pod(metadata={"annotations": annotations})).findings) == count


@pytest.mark.parametrize("pods", [(), (pod(),)])
def test_a_preview_reports_a_pod_security_level_that_forbids_redirection(pods):
    def titles(level, mode="sidecar", **settings):
        shop = Object(metadata=Metadata(name="shop", labels={"pod-security.kubernetes.io/enforce": level}))
        now = replace(snapshot(*pods, labelled=(), **settings), namespaces={shop.key: shop})
        return [one.title for one in preview(now, "shop", mode).findings]

    assert titles("baseline") == titles("restricted") == ["Namespace shop"]
    assert titles("privileged") == titles("restricted", "node") == []
    assert titles("restricted", injection=InjectionConfig(transparent_proxy=False)) == []


def test_a_preview_warns_of_an_application_on_the_proxys_port():
    result = previewed(pod(app={"ports": [{"containerPort": 15001}]}))
    assert ([event_reason(one) for one in result.findings], result.notes) == (["PortConflict"], [])


def test_a_preview_lists_what_it_did_not_check():
    assert previewed(service("api", HTTP)).notes == ["Service shop/api was not checked, because it has no pods"]
    assert "Ingresses were not checked" in previewed(foreign_backends=None).notes[0]
    assert "is exempt" in preview(snapshot(), "mesh-system", "node").notes[0]


def test_a_preview_needs_the_namespace_and_the_mode():
    with pytest.raises(NotFound):
        preview(snapshot(), "absent", "node")
    with pytest.raises(ConfigError, match="not installed"):
        preview(snapshot(modes=("node",)), "shop", "sidecar")
