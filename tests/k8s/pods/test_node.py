"""Node mode on real pods: the traffic of both modes, upgrades of the node agent, and its failure."""

import os
import signal

import pytest

from tests.k8s.pods.node_agent import (
    container_pid,
    container_status,
    descendants,
    kill_container,
    node_pod,
    node_pods,
    upgrade_node_agent,
)
from tests.k8s.pods.shop import deployment, idle_pod, is_ready
from tests.k8s.pods.traffic import TrafficTests, catalog_pods, is_served
from tests.k8s.support import CALLERS, PATIENCE_S, SERVERS, apply, eventually, get, mesh, scale_controller
from tests.support import crashes
from tests.support.crashes.logs import AGENT_REPLACED

# Calls until its input ends, and prints each identity that the application saw. Plaintext would have an empty one.
WATCH_IDENTITIES = """
import json, select, sys, urllib.request
seen = set()
while not select.select([sys.stdin], [], [], 0.1)[0]:
    try:
        caller = json.load(urllib.request.urlopen("http://" + sys.argv[1], timeout=2))["caller"]
    except OSError:
        continue
    if caller not in seen:
        seen.add(caller)
        print("caller=" + caller, flush=True)
"""


class TestNodeMode(TrafficTests):
    mode = "node"

    def test_no_request_fails_while_the_node_agent_is_upgraded(self, shop):
        with shop.no_request_fails():
            old = upgrade_node_agent()
        assert catalog_pods(f"web_{shop.name}") == ["web"]
        assert not [line for line in mesh("members").splitlines() if old in line and "left" not in line]

    @pytest.fixture
    def second_node_replica(self, shop):
        """Run one more pod of `api`, on the callers' node."""
        replica = deployment("v3", CALLERS)
        replica["spec"]["template"]["spec"]["serviceAccountName"] = "api"
        apply(replica, namespace=shop.name)
        eventually(lambda: "v3" in shop.versions(10))
        yield
        shop.kubectl("delete", "deployment/api-v3", "--cascade=foreground")
        eventually(lambda: shop.versions(10), lambda seen: seen == {"v1", "v2"})

    def test_no_request_fails_while_hung_agents_are_replaced(self, shop, second_node_replica):
        """Nobody can follow the readiness of a failed agent's pods, so the other node's pods take the calls."""
        with shop.no_request_fails():
            for node in (CALLERS, SERVERS):
                pod = node_pod(node)
                name, first = pod["metadata"]["name"], container_pid(pod, "agent")
                agent = descendants(first)[1]
                crashes.expect(AGENT_REPLACED, source=f"/{name}/agent ")
                os.kill(agent, signal.SIGSTOP)
                eventually(lambda first=first, agent=agent: agent not in descendants(first))
                eventually(lambda name=name: any(name in one and "alive" in one for one in mesh("members").split("\n")))
                assert container_pid(node_pod(node), "agent") == first

    def test_a_killed_agent_sends_no_plaintext_and_recovers_without_the_controller(self, shop):
        """A pod that is scheduled meanwhile does not start until the controller is back."""
        pod = node_pod()
        restarts = container_status(pod, "agent")["restartCount"]
        late = idle_pod("late")
        late["spec"]["schedulingGates"] = [{"name": "example.com/later"}]
        apply(late, namespace=shop.name)
        scale_controller(0)
        try:
            shop.kubectl("patch", "pod", "late", "--type=merge", '--patch={"spec": {"schedulingGates": null}}')
            with shop.running("python3", "-c", WATCH_IDENTITIES, shop.host) as watcher:
                assert watcher.stdout.readline() == f"caller=web_{shop.name}\n"
                kill_container(pod, "agent")
                eventually(node_pods, lambda pods: container_status(pods[0], "agent")["restartCount"] > restarts)
                eventually(shop.call, is_served)
                assert watcher.communicate("", timeout=PATIENCE_S)[0] == ""
            eventually(
                lambda: shop.kubectl("logs", "late", "-c", "mesh-guard", fails=True), lambda out: "Waiting for" in out
            )
            assert not is_ready(get("pod", "late", f"--namespace={shop.name}"))
        finally:
            scale_controller(1)
        eventually(lambda: shop.call(pod="late"), is_served)
        shop.kubectl("delete", "pod", "late")
