"""A pod that leaves a Service is its last resort for a few seconds."""

import random

import pytest

from mesh.kubernetes.enrollment.departures import LEAVING_S, UNREPLACED_S
from mesh.kubernetes.registration import instances_of
from mesh.kubernetes.workload import Enrollment
from tests.support.sidecars.kubernetes import Cluster, pod, service


def web(color, name="web", target=8080):
    return service(name, {"port": 80, "targetPort": target}, selector={"color": color})


def colored(name, color="", **fields):
    return pod({"color": color or name}, name=name, **fields)


def started(name="web"):
    cluster = Cluster(web("blue", name), colored("blue"), colored("green"))
    cluster.index.handle_timer(0)
    return cluster


def members(cluster):
    return {
        key.name: "ready" if served.is_ready else "last resort" if served.is_last_resort else "critical"
        for key, placement in cluster.index.placements.items()
        for served in placement.workload.services
        if served.ports
    }


@pytest.mark.parametrize("name", ["web", "runner"], ids=["its own name", "the account's name"])
def test_a_replaced_pod_keeps_its_ports_until_the_deadline(name):
    cluster = started(name)
    cluster.apply(web("green", name, target=9090))
    assert not cluster.index.handle_timer(LEAVING_S - 1)
    cluster.apply(colored("blue", metadata={"annotations": {"edited": "yes"}}))
    assert members(cluster) == {"blue": "last resort", "green": "ready"}
    assert cluster.placement("blue").workload.services[-1].ports[0].target_port == 8080
    assert cluster.index.handle_timer(LEAVING_S)
    assert members(cluster) == {"green": "ready"}


def test_a_pod_without_a_replacement_leaves_sooner():
    cluster = started()
    cluster.apply(web("none"))
    assert members(cluster) == {"blue": "last resort"}
    cluster.index.handle_timer(UNREPLACED_S)
    assert members(cluster) == {}


def test_an_undone_switch_restores_the_pod():
    cluster = started()
    cluster.apply(web("green"), web("blue"))
    assert members(cluster) == {"blue": "ready", "green": "last resort"}


def test_a_relabelled_pod_escapes_no_policy_of_its_former_labels():
    cluster = started()
    cluster.apply(pod({"color": "none", "quarantine": "yes"}, name="blue"))
    own, left = instances_of(Enrollment(cluster.placement("blue").workload), "10.0.0.1", is_remote=True)
    assert (own.body["Meta"]["color"], left.has_left) == ("none", True)
    assert left.body["Meta"].items() >= {("color", "blue"), ("quarantine", "yes")}


def test_a_pod_that_is_not_ready_is_no_last_resort():
    cluster = started()
    cluster.apply(web("green"), colored("blue", status={}))
    assert members(cluster)["blue"] == "critical"


def test_neither_a_new_pod_of_the_same_name_nor_a_deleted_service_lingers():
    cluster = started()
    cluster.apply(web("green"), colored("blue", metadata={"uid": "another"}))
    assert members(cluster) == {"green": "ready"}
    cluster.apply(web("blue"))
    cluster.delete("service", "web")
    assert members(cluster) == {}


@pytest.mark.parametrize("seed", range(20))
def test_any_history_ends_in_the_placements_of_its_objects(seed):
    rng, cluster, objects = random.Random(seed), Cluster(), {}
    for now in range(60):
        cluster.index.handle_timer(now)
        kind, name, color = rng.choice(("pod", "service")), rng.choice(("a", "b", "runner")), rng.choice("xyz")
        if rng.random() < 0.2:
            objects.pop((kind, name), None)
            cluster.delete(kind, name)
        else:
            objects[kind, name] = colored(name, color) if kind == "pod" else web(color, name)
            cluster.apply(objects[kind, name])
    cluster.index.handle_timer(60 + LEAVING_S)
    assert cluster.index.placements == Cluster(*objects.values()).index.placements
