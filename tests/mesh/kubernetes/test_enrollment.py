"""Workloads from pods, namespaces and Services, and the ACL tokens for them."""

import random

import pytest

from mesh.acl.names import is_identity_name, require_policy_name
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.enrollment import grants, index
from mesh.kubernetes.enrollment.index import WorkloadIndex
from mesh.kubernetes.enrollment.names import node_name
from mesh.kubernetes.enrollment.placement import SERVICES_MAX, place
from mesh.kubernetes.enrollment.ports import proxy_port
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Metadata, Object
from mesh.kubernetes.registration import instances_of
from mesh.kubernetes.settings import SIDECAR_UID
from mesh.kubernetes.workload import PROXY_PORTS, Enrollment, WorkloadGateway, WorkloadPort
from mesh.names import is_certified_name, is_node_name, qualified_name
from mesh.proxy_settings import GatewayTopology, ProxySettings
from tests.support.sidecars.kubernetes import namespace, pod, service

CONFIG = ControllerConfig(modes=("node", "sidecar"))
USERS = {"mesh-redirect": 0, "mesh-sidecar": SIDECAR_UID}
SIDECAR = {"initContainers": [{"name": name, "securityContext": {"runAsUser": user}} for name, user in USERS.items()]}
SIDECAR_MODE = {"tier": "a", "mesh/mode": "sidecar"}


def placed(subject, *services, config=CONFIG):
    cluster = WorkloadIndex(config)
    cluster.set_namespace(subject.metadata.namespace, namespace(subject.metadata.namespace))
    for one in services:
        cluster.set_service(one.key, one)
    return cluster.place(subject)


def names(placement):
    return [one.name for one in placement.workload.services]


def reasons(placement):
    return [(problem.reason, problem.service) for problem in placement.problems]


def test_ports_are_resolved_by_number_and_by_name():
    declared = {
        "ports": [{"name": "web", "containerPort": 53, "protocol": "UDP"}, {"name": "web", "containerPort": 8080}]
    }
    ports = (
        {"name": "a", "port": 80, "targetPort": "web", "appProtocol": "kubernetes.io/h2c"},
        {"name": "b", "port": 81, "targetPort": 8080},
        {"name": "c", "port": 82},
    )
    placement = placed(pod(app=declared), service("api", *ports))
    _account, api = placement.workload.services
    assert api.ports == (WorkloadPort("a", 80, 8080, "http2"), WorkloadPort("b", 81, 8080), WorkloadPort("c", 82, 82))
    assert (api.name, api.cluster_ips, placement.problems) == ("api_shop", ("10.96.0.9",), ())


@pytest.mark.parametrize(
    ("subject", "port", "problem"),
    [
        (pod(), {"port": 53, "protocol": "UDP"}, ("PortIgnored", "api")),
        (pod(), {"port": 81, "targetPort": "missing"}, ("PortIgnored", "")),
        (pod(), {"port": 81, "targetPort": 15001}, ("PortConflict", "api")),
        (pod(SIDECAR_MODE, **SIDECAR), {"port": 8301}, ("PortConflict", "api")),
    ],
)
def test_a_port_that_cannot_be_served_is_reported_and_the_others_are(subject, port, problem):
    placement = placed(subject, service("api", {"port": 80}, port))
    assert [one.port for one in placement.workload.services[1].ports] == [80]
    assert reasons(placement) == [problem]


@pytest.mark.parametrize("services", [(), (service("api"),)])
@pytest.mark.parametrize(("port", "in_node_mode"), [(15001, True), (15021, False), (PROXY_PORTS[5], False)])
def test_a_container_port_that_collides_with_the_proxy_is_reported(services, port, in_node_mode):
    app = {"ports": [{"containerPort": port}]}
    assert reasons(placed(pod(SIDECAR_MODE, app=app, **SIDECAR), *services)) == [("PortConflict", "")]
    assert bool(placed(pod(app=app), *services).problems) == in_node_mode


def test_a_headless_service_has_no_cluster_ip_and_an_external_name_no_instances():
    placement = placed(
        pod(serviceAccountName="db"), service("db", clusterIPs=["None"]), service("alias", type="ExternalName")
    )
    assert [(one.name, one.cluster_ips) for one in placement.workload.services] == [("db_shop", ())]
    assert reasons(placement) == [("ServiceIgnored", "alias")]


def test_a_new_service_does_not_move_a_proxy_port():
    usual = proxy_port("api_shop", ())
    rival = next(name for name in (f"a{number}" for number in range(99999)) if proxy_port(f"{name}_shop", ()) == usual)
    placement = placed(pod({"tier": "a", "app": rival}), service("api", age=1), service(rival))
    ports = {one.name: one.proxy_port for one in placement.workload.services}
    assert ports.pop("api_shop") == usual
    assert ports[f"{rival}_shop"] in set(PROXY_PORTS) - {usual}


def test_a_proxy_port_avoids_the_ports_of_the_application():
    usual = proxy_port("api_shop", ())
    assert (
        placed(pod(serviceAccountName="api"), service("api", {"port": usual})).workload.services[0].proxy_port != usual
    )
    everything = {"ports": [{"containerPort": port} for port in PROXY_PORTS]}
    assert "no port" in placed(pod(app=everything), service("api")).rejection


def test_the_services_of_one_pod_are_limited():
    placement = placed(pod(serviceAccountName="s00"), *(service(f"s{number:02}") for number in range(SERVICES_MAX + 1)))
    assert (len(names(placement)), reasons(placement)) == (SERVICES_MAX, [("ServiceIgnored", f"s{SERVICES_MAX}")])


@pytest.mark.parametrize(
    ("subject", "readiness"),
    [
        (pod(), [True, True]),
        (pod(status={"phase": "Pending"}), [False, True]),
        (pod(metadata={"deletionTimestamp": "2001-01-01T00:00:00Z"}), [False, True]),
    ],
)
def test_readiness_follows_the_pods_state(subject, readiness):
    placement = placed(subject, service("api"), service("peers", publishNotReadyAddresses=True))
    assert [one.is_ready for one in placement.workload.services[1:]] == readiness


def test_a_pod_is_a_last_resort_while_it_terminates_and_is_still_ready():
    deleted = {"metadata": {"deletionTimestamp": "2001-01-01T00:00:00Z"}}
    pods = pod(), pod(**deleted), pod(**deleted, status={"phase": "Running"})
    assert [placed(one, service("api")).workload.services[1].is_last_resort for one in pods] == [False, True, False]


def test_probe_ports_are_those_that_kubelet_calls_at_the_pod():
    app = {
        "ports": [{"name": "health", "containerPort": 9002}],
        "readinessProbe": {"httpGet": {"port": "health"}},
        "livenessProbe": {"grpc": {"port": 9001}},
        "startupProbe": {"tcpSocket": {"port": 9003, "host": "192.0.2.1"}},
        "lifecycle": {"preStop": {"httpGet": {"port": 9004}}, "postStart": {"exec": {}}},
    }
    assert placed(pod(app=app)).workload.probe_ports == (9001, 9002, 9004)


@pytest.mark.parametrize(
    ("subject", "cause"),
    [
        (pod(status={"phase": "Succeeded"}), ""),
        (pod(hostNetwork=True), "hostNetwork"),
        (pod(initContainers=[{"name": "linkerd-proxy"}]), "linkerd-proxy"),
        (pod(metadata={"annotations": {"kubernetes.io/config.mirror": "1"}}), "static pod"),
        (pod(metadata={"annotations": {"kubernetes.io/config.mirror": "1"}}, **SIDECAR), "static pod"),
    ],
)
def test_pods_outside_the_mesh_are_not_enrolled(subject, cause):
    placement = placed(subject, service("api"))
    assert (placement.mode, placement.workload) == (None, None)
    assert [cause in problem.message for problem in placement.problems] == ([True] if cause else [])


@pytest.mark.parametrize(
    ("subject", "config", "cause"),
    [
        (pod(**SIDECAR), ControllerConfig(), "not installed"),
        (pod(securityContext={"runAsUser": SIDECAR_UID}, **SIDECAR), CONFIG, "container app"),
        (pod({"mesh/gateway": "api"}, status={}, **SIDECAR), CONFIG, "no Service"),
        (pod(within="shop-sidecar-proxy"), CONFIG, "reserved"),
    ],
)
def test_unsupported_pods_are_rejected(subject, config, cause):
    placement = placed(subject, service("api"), config=config)
    assert placement.workload is None
    assert cause in placement.rejection
    assert ("Rejected", "") in reasons(placement)


def test_the_uid_of_the_proxy_is_harmless_in_node_mode():
    assert placed(pod(securityContext={"runAsUser": SIDECAR_UID})).problems == ()


def test_a_pod_with_a_sidecar_keeps_it_in_a_namespace_in_node_mode():
    placement = placed(pod(**SIDECAR))
    assert (placement.mode, names(placement)) == ("sidecar", ["runner_shop"])
    assert "already has Mesh's sidecar" in placement.problems[0].message


@pytest.mark.parametrize("name", ["consul", "web-sidecar-proxy"])
def test_a_service_with_a_reserved_name_gives_no_identity(name):
    placement = placed(pod(within="default", serviceAccountName=name), service(name, within="default"))
    assert (names(placement), reasons(placement)) == ([f"{name}_default"], [("ServiceIgnored", name)])


def test_the_longest_names_in_kubernetes_are_valid_in_mesh():
    subject = pod(name="a." * 126 + "a", within="n" * 63, serviceAccountName="b." * 126 + "b")
    workload = placed(subject).workload
    (name,) = grants.grant_of(workload, CONFIG).services
    assert is_certified_name(name)
    assert is_identity_name(f"{name}-sidecar-proxy")
    require_policy_name(grants.policy_of(workload, CONFIG).name)
    assert is_node_name(node_name(subject, "east"))
    assert len(node_name(subject, "east")) == 63


def test_a_node_name_belongs_to_one_pod_of_one_cluster():
    found = {node_name(pod(metadata={"uid": uid}), cluster) for uid in "12" for cluster in ("east", "west")}
    assert len(found) == 4


def test_the_pod_of_a_deleted_gateway_loses_its_workload_without_a_warning():
    terminating = {"status": {}, "metadata": {"deletionTimestamp": "2001-01-01T00:00:00Z"}}
    for state in ({}, terminating):
        placement = placed(pod({"mesh/gateway": "edge"}, **state, **SIDECAR))
        assert (placement.workload, bool(placement.rejection), placement.problems) == (None, True, ())


def test_the_annotation_of_a_gateways_pod_sets_the_topology_in_its_registration():
    def annotated(value):
        metadata = {"annotations": {"proxy.istio.io/config": value}}
        subject = pod({"tier": "a", "mesh/gateway": "edge"}, metadata=metadata, **SIDECAR)
        return placed(subject, service("edge", {"port": 80}))

    valid = annotated("{gatewayTopology: {proxyProtocol: {}}, concurrency: 2}")
    (instance,) = instances_of(Enrollment(valid.workload), "10.0.0.1", is_remote=False)
    assert ProxySettings(instance.body["Proxy"]["Config"]).gateway_topology == GatewayTopology(proxy_protocol=True)
    assert reasons(valid) == [("InvalidSettings", "")]
    invalid = annotated("gatewayTopology: {numTrustedProxies: many}")
    assert (invalid.workload, "numTrustedProxies" in invalid.rejection) == (None, True)


def test_only_a_gateway_may_use_secrets():
    edge = service("edge", {"port": 80, "targetPort": 8080}, {"port": 9000})
    gateway = placed(
        pod({"tier": "a", "mesh/gateway": "edge"}, **SIDECAR), edge, service("api"), config=ControllerConfig()
    )
    assert (names(gateway), gateway.workload.gateway) == (
        ["edge_shop"],
        WorkloadGateway(port_map=((80, 8080),), port_aliases=((8080, 80),)),
    )
    rules = [line for line in grants.policy_of(gateway.workload, CONFIG).rules.splitlines() if "{" in line]
    assert rules == [
        'service "/ns/shop/sa/runner" {',
        'service "/ns/shop/gateway/edge" {',
        'service_prefix "/ns/shop/secret/" {',
    ]
    labelled = placed(pod({"tier": "a", "mesh/gateway": "edge"}), edge).workload
    assert grants.policy_of(labelled, CONFIG).rules == 'service "/ns/shop/sa/runner" {\n  policy = "write"\n}\n'


def test_a_token_belongs_to_the_cluster_that_derives_its_accessor():
    owner, west = grants.PodId(Key("shop", "p"), "uid"), ControllerConfig(cluster_name="west")
    accessor, description = grants.accessor_id(owner, CONFIG), grants.token_description(owner, CONFIG)
    assert grants.token_owner(accessor, description, CONFIG) == owner
    assert grants.token_owner(accessor, description, west) is None
    assert grants.token_owner(grants.accessor_id(owner, west), description, CONFIG) is None
    assert grants.token_owner(accessor, "Bootstrap Token", CONFIG) is None
    assert grants.secret_id(accessor, b"one") != grants.secret_id(accessor, b"two")


@pytest.mark.parametrize("seed", range(5))
def test_the_index_equals_a_pass_over_all_objects_and_reports_each_change(seed):
    rng, cluster = random.Random(seed), WorkloadIndex(CONFIG)
    namespaces, services, pods, reported = {}, {}, {}, {}

    def labels():
        return {name: rng.choice("xy") for name in rng.sample("abc", rng.randrange(4))}

    def expected(one):
        within = one.metadata.namespace
        same = [other for other in services.values() if other and other.metadata.namespace == within]
        selecting = [s for s in same if s.spec.selector and s.spec.selector.items() <= one.metadata.labels.items()]
        listed = {qualified_name(other.metadata.name, within) for other in same}
        owner = namespaces.get(within) or Object(metadata=Metadata(name=within))
        return place(one, owner, selecting, CONFIG, is_service=listed.__contains__)

    for _ in range(150):
        within, name, exists = rng.choice(("shop", "default")), rng.choice("klmn"), rng.random() < 0.8
        key = Key(within, name)
        if (kind := rng.random()) < 0.1:
            namespaces[within] = namespace(within, rng.choice(("node", "node", "none"))) if exists else None
            changes = cluster.set_namespace(within, namespaces[within])
        elif kind < 0.55:
            services[key] = service(name, within=within, age=rng.randrange(3), selector=labels()) if exists else None
            changes = cluster.set_service(key, services[key])
        else:
            spec = {"serviceAccountName": rng.choice("klz"), "nodeName": rng.choice("12")}
            pods[key] = pod(labels(), name=name, within=within, **spec) if exists else None
            changes = cluster.set_pod(key, pods[key])
        for before, after in changes:
            assert reported.pop((after or before).pod.key, None) == before
            reported |= {after.pod.key: after} if after else {}
        assert cluster.placements == reported == {key: expected(one) for key, one in pods.items() if one}
        assert cluster.on_node("1") == [one for _, one in sorted(reported.items()) if one.pod.spec.node_name == "1"]


def test_a_change_places_only_the_pods_that_it_concerns(monkeypatch):
    cluster, calls = WorkloadIndex(CONFIG), []
    cluster.set_namespace("shop", namespace())
    for number in range(200):
        selector = {"release": "one", "app": f"s{number // 5}"}
        cluster.set_service(Key("shop", selector["app"]), service(selector["app"], selector=selector))
        cluster.set_pod(Key("shop", f"p{number}"), pod(selector, name=f"p{number}"))
    monkeypatch.setattr(index, "place", lambda *given, **more: calls.append(given) or place(*given, **more))
    changes = cluster.set_service(Key("shop", "new"), service("new", selector={"release": "one", "app": "s7"}))
    assert len(changes) == 5
    assert [len(selecting) for _, _, selecting, _ in calls] == [2] * 5


@pytest.mark.parametrize(("runtime", "is_rejected"), [("gvisor", True), ("kata-qemu", True), ("nvidia", False)])
def test_a_pod_whose_runtime_bypasses_the_rules_does_not_start_in_node_mode(runtime, is_rejected):
    placement = placed(pod(runtimeClassName=runtime))
    assert (placement.mode, bool(placement.rejection), placement.workload is None) == ("node", is_rejected, is_rejected)
    assert not placed(pod({"mesh/mode": "none"}, runtimeClassName=runtime)).rejection


def test_a_pod_that_would_overflow_the_messages_of_its_node_is_rejected():
    assert "64 KiB" in placed(pod({f"label-{number}": "v" * 63 for number in range(1000)})).rejection
    ports = ({"name": f"port-{number}", "port": number} for number in range(1, 2000))
    assert "64 KiB" in placed(pod(), service("api", *ports)).rejection
