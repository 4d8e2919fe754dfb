"""ServiceIntentions in a real API server: their order has no effect, and one that misses its pods is reported."""

import random

import pytest

from tests.k8s.control.custom_resources import CONSUL, conditions, create, define, owned, status_when
from tests.k8s.pods.shop import account, idle_pod, service
from tests.k8s.support import apply, eventually, kubectl


def intentions(name, **sources):
    spec = {"destination": {"name": "api"}, "sources": [{"name": one, "action": sources[one]} for one in sources]}
    group = "consul.hashicorp.com/v1alpha1"
    return {"apiVersion": group, "kind": "ServiceIntentions", "metadata": {"name": name}, "spec": spec}


def in_effect(plane, namespace):
    rules = plane.http.get("/v1/connect/intentions").json()
    own = (one for one in rules if one["DestinationName"] == f"api_{namespace}")
    return {one["SourceName"].removesuffix(f"_{namespace}"): one["Action"] for one in own}


@pytest.fixture(scope="module", autouse=True)
def definitions():
    define(CONSUL, "serviceintentions")


def test_a_vm_and_two_teams_grant_access_in_any_order(plane):
    with plane.controller():
        for seed in range(3):
            namespace = f"order-{seed}"
            create("", namespace)
            steps = [intentions("a", web="allow", batch="deny"), intentions("b", web="deny", job="allow")]
            steps += ("billing", f"batch_{namespace}")
            random.Random(seed).shuffle(steps)
            for step in steps:
                if isinstance(step, str):
                    plane.mesh("intention", "create", step, f"api_{namespace}")
                else:
                    apply(step, namespace=namespace)
                    name = f"serviceintentions/{step['metadata']['name']}"
                    status_when(name, namespace, lambda status: conditions(status)["Synced"] is True)
            expected = {"billing": "allow", "batch": "deny", "web": "deny", "job": "allow"}
            assert in_effect(plane, namespace) == expected
            kubectl("delete", "serviceintentions", "--all", f"--namespace={namespace}")
            eventually(lambda: not owned(plane))
            assert in_effect(plane, namespace) == {"billing": "allow", "batch": "allow"}


def test_a_source_that_misses_its_pods_is_reported_until_they_have_their_own_account(plane):
    namespace = "unmatched"
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": {"mesh/mode": "node"}}})
    apply(account("default"), account("web"), service("web"), intentions("api", web="deny"), namespace=namespace)
    with plane.controller():
        status_when("serviceintentions/api", namespace, lambda status: conditions(status) == {"Synced": True})
        apply(idle_pod("web", labels={"app": "web"}), namespace=namespace)
        status_when(
            "serviceintentions/api", namespace, lambda one: conditions(one)["PassedAnalysis"] == "UnmatchedSource"
        )
        eventually(lambda: "serviceAccountName: web" in kubectl("events", "-n", namespace, "--types=Warning"))
        kubectl("delete", "pod", "web", f"--namespace={namespace}")
        apply(idle_pod("web", service_account="web", labels={"app": "web"}), namespace=namespace)
        status_when("serviceintentions/api", namespace, lambda status: conditions(status) == {"Synced": True})

        kubectl("delete", "serviceintentions", "--all", f"--namespace={namespace}")
        eventually(lambda: not owned(plane))
