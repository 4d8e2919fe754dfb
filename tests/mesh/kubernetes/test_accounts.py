"""A pod's identity is its service account, whatever Services exist."""

import msgspec
import pytest

from mesh.kubernetes.cni.rules import node_rules
from mesh.kubernetes.enrollment.accounts import account_identity
from mesh.kubernetes.enrollment.placement import SERVICES_MAX
from mesh.kubernetes.owners import topmost_owner
from mesh.kubernetes.workload import Assignment, Enrollment
from tests.support.sidecars.kubernetes import Cluster, pod, replica, service

HTTP = {"name": "http", "port": 80, "targetPort": 8080}


@pytest.mark.parametrize(
    ("account", "namespace", "name"),
    [
        ("web", "shop", "web_shop"),
        ("default", "shop", "default_shop"),
        ("web", "default", "web"),
        ("consul", "default", "consul_default"),
        ("web-sidecar-proxy", "default", "web-sidecar-proxy_default"),
    ],
)
def test_an_account_is_named_like_a_service_unless_that_name_is_reserved(account, namespace, name):
    assert account_identity(account, namespace) == name


def test_no_service_changes_the_identity():
    cluster = Cluster(service("api", HTTP), replica("p", {"tier": "a", "app": "api"}))
    for one in (service("back", HTTP, selector={"tier": "b"}), service("back", HTTP), service("a", HTTP)):
        cluster.apply(one)
        assert (cluster.identity("p"), cluster.placement("p").problems) == ("back_shop", ())


def test_a_pod_gets_no_calls_of_a_service_that_only_has_its_accounts_name():
    cluster = Cluster(replica("p"))
    cluster.apply(service("back", HTTP, selector={"tier": "b"}))
    (own,) = cluster.placement("p").workload.services
    assert (own.ports, own.is_ready, own.is_former) == ((), False, True)
    cluster.delete("service", "back")
    assert cluster.placement("p").workload.services[0].is_ready


@pytest.mark.parametrize(("name", "reasons"), [("api", ["InvalidSettings"]), ("back", [])])
def test_an_annotation_with_another_name_is_reported(name, reasons):
    annotated = replica("p", metadata={"annotations": {"mesh/identity": name}})
    cluster = Cluster(service("api", HTTP), annotated)
    assert (cluster.identity("p"), [one.reason for one in cluster.placement("p").problems]) == ("back_shop", reasons)


def test_the_services_beyond_the_limit_are_chosen_by_name():
    services = (service(f"s{number:02}", HTTP, age=number) for number in range(SERVICES_MAX + 1))
    (problem,) = Cluster(*services, replica("p")).placement("p").problems
    assert problem.service == f"s{SERVICES_MAX}"


def test_plaintext_goes_to_the_same_proxy_whichever_service_is_older():
    ages = ((0, 1), (1, 0))
    pairs = ((service("a", HTTP, age=first), service("b", HTTP, age=second)) for first, second in ages)
    one, other = (Cluster(*pair, replica("p")).placement("p").workload for pair in pairs)
    assert (one, node_rules(one)) == (other, node_rules(other))


def test_a_pod_without_redirection_opens_no_other_ports():
    settings = {"annotations": {"mesh/transparent-proxy": "false"}}
    cluster = Cluster(replica("p", metadata=settings, initContainers=[{"name": "mesh-sidecar"}]), all_ports=True)
    assert not cluster.placement("p").workload.all_ports


@pytest.mark.parametrize(
    ("owner", "labels", "found"),
    [
        (("ReplicaSet", "api-5d8f"), {"pod-template-hash": "5d8f"}, ("Deployment", "api")),
        (("ReplicaSet", "api-5d8f"), {"rollouts-pod-template-hash": "5d8f"}, ("Rollout", "api")),
        (("Job", "report-29000000"), {}, ("CronJob", "report")),
        (("Job", "migrate-2"), {}, ("Job", "migrate-2")),
        (("StatefulSet", "db"), {}, ("StatefulSet", "db")),
        (None, {}, ("Pod", "p")),
    ],
)
def test_a_pods_workload_is_its_topmost_owner(owner, labels, found):
    owners = [{"kind": owner[0], "name": owner[1]}] if owner else []
    workload = topmost_owner(pod(labels, metadata={"ownerReferences": owners}))
    assert (workload.kind, workload.name) == found


def test_a_shared_port_reaches_the_agent_in_a_new_version_of_its_assignment():
    cluster = Cluster(service("api", HTTP), replica("p"))
    before = Assignment.of((Enrollment(cluster.placement("p").workload),))
    cluster.apply(service("second", HTTP))
    workload = cluster.placement("p").workload
    assert workload.kept_ports == {8080: ("api_shop", "second_shop")}
    after = Assignment.of((Enrollment(workload),))
    assert after.version != before.version
    assert msgspec.json.decode(msgspec.json.encode(after), type=Assignment) == after
