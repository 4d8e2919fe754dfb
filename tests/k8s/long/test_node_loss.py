"""A node's power failure, reboot and drain under load, in both modes.

That node has one pod of each `api`, the leader among three servers, and at first one of two controllers.
"""

import json
from contextlib import ExitStack, contextmanager

import pytest

from tests.k8s.pods.shop import Shop, idle_pod
from tests.k8s.pods.traffic import catalog_pods, is_served
from tests.k8s.support import (
    CALLERS,
    PATIENCE_S,
    SERVERS,
    SYSTEM,
    boot,
    eventually,
    get,
    install_chart,
    is_ready,
    kubectl,
    mesh,
    provide_volumes,
    rolled_out,
)

pytestmark = pytest.mark.turn(0, of=3)

# `caller.py` has two requests in flight. A proxy would repeat a GET, and so hide its failure.
IN_FLIGHT = {"except_for": 2, "method": "POST"}
# The API server keeps its idle connections to a lost controller's webhook for this long.
STALE_WEBHOOK_S_MAX = 90


@pytest.fixture(scope="module")
def shops():
    provide_volumes(1, CALLERS)  # `install_chart` adds another
    provide_volumes(1, SERVERS)
    install_chart("server.replicas=3", "controller.replicas=2")
    shops = [Shop(f"loss-{mode}", mode) for mode in ("node", "sidecar")]
    for shop in shops:
        shop.deploy(nodes=(CALLERS, SERVERS))
    return shops


@pytest.fixture(autouse=True)
def leader_on_the_node(shops):
    (address,) = (one["status"]["podIP"] for one in servers() if one["spec"]["nodeName"] == SERVERS.name)
    (peer,) = (line.split() for line in mesh("operator", "raft", "list-peers").splitlines() if f" {address}:" in line)
    if "leader" not in peer:
        mesh("operator", "raft", "transfer-leader", f"-id={peer[1]}")


def servers():
    return get("pods", f"--namespace={SYSTEM}", "--selector=app.kubernetes.io/component=server")["items"]


@contextmanager
def under_load(shops, **options):
    with ExitStack() as stack:
        for shop in shops:
            stack.enter_context(shop.no_request_fails(**options))
        yield


def create_pod(shop, name):
    """Create a pod, and retry while the API server calls the lost controller over a stale endpoint or connection."""

    def attempt():
        return shop.kubectl("apply", "--filename=-", given=json.dumps(idle_pod(name)), fails=True)

    output = eventually(attempt, lambda text: "failed to call webhook: Post" not in text, STALE_WEBHOOK_S_MAX)
    assert f"pod/{name} created" in output


def wait_until_recovered(shops):
    """Wait until the node's pods are back in the mesh, and the catalog lists no others."""
    for shop in shops:
        eventually(lambda shop=shop: shop.versions(10), lambda seen: seen == {"v1", "v2"})
        pods = eventually(lambda shop=shop: shop.pods("app=api"), lambda pods: len(pods) == 2)
        names = sorted(pod["metadata"]["name"] for pod in pods)
        eventually(lambda shop=shop: catalog_pods(f"api_{shop.name}"), names.__eq__)
    rolled_out(SYSTEM, "statefulset/mesh-server", "deployment/mesh-controller", "daemonset/mesh-node")
    eventually(lambda: mesh("operator", "raft", "list-peers"), lambda peers: peers.count(" true") == 3)


def test_a_power_failure_fails_only_calls_in_flight_and_the_return_fails_none(shops):
    with under_load(shops, **IN_FLIGHT):
        SERVERS.power_off()
        eventually(lambda: get("node", SERVERS.name), lambda node: not is_ready(node))
        for shop in shops:
            create_pod(shop, "late")
            eventually(lambda shop=shop: shop.call(pod="late"), is_served)
            shop.kubectl("delete", "pod", "late")
    with under_load(shops):
        boot(SERVERS)
        wait_until_recovered(shops)


def test_a_reboot_that_kubernetes_does_not_notice_fails_only_calls_in_flight(shops):
    with under_load(shops, **IN_FLIGHT):
        SERVERS.power_off()
        boot(SERVERS)
        wait_until_recovered(shops)


def test_a_drain_fails_no_call(shops):
    with under_load(shops):
        kubectl("drain", SERVERS.name, "--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={PATIENCE_S}s")
        for shop in shops:
            assert shop.versions(10) == {"v1"}
        kubectl("uncordon", SERVERS.name)
        wait_until_recovered(shops)
