"""Hosts that die or leave, and a lost quorum, in the web UI and in the commands."""

import json

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import cluster_of, wait_until
from tests.support.host.browsers import needs_browser

pytestmark = needs_browser


def states(agent):
    return {node["Name"]: node["State"] for node in json.loads(agent.get("/v1/mesh/nodes"))["Nodes"]}


def test_dead_and_departed_hosts_and_a_lost_quorum_are_named(browser, tmp_path):
    with cluster_of(tmp_path) as cluster, browser.visit(cluster.servers[0].url, may_fail="Failed to load") as visit:
        (survivor, second, third), (dead, gone) = cluster.servers, cluster.clients
        main = visit.page.locator("main")

        def shown(path, text):
            visit.open(path)
            main.get_by_text(text).first.wait_for()
            visit.check_access()
            return main.inner_text()

        for agent, name in ((dead, "api"), (survivor, "api"), (gone, "edge")):
            agent.put("/v1/agent/service/register", {"name": name, "check": {"ttl": "1h", "status": "passing"}})
        wait_until(lambda: b"edge" in survivor.get("/v1/catalog/services"))
        shown("topology", "All 3 services are healthy on 5 nodes")
        survivor.put("/v1/agent/check/register", {"name": "disk", "ttl": "1h", "status": "warning"})
        dead.kill()
        gone.leave()
        expected = {"s1": "degraded", "s2": "healthy", "s3": "healthy", "c1": "failing", "c2": "left"}
        wait_until(lambda: states(survivor) == expected, why=lambda: states(survivor))

        summary = shown("topology", "c2 has left the cluster")
        assert ("last instances ran there: edge" in summary, "c1 is down" in summary) == (True, True)
        assert "are healthy" not in summary
        shown("nodes", "disk")
        assert [cell.split()[1] for cell in visit.cells("Nodes", "State")] == list(map(expected.get, states(survivor)))
        assert "● passing" not in shown("nodes/c1", "c1 is down")
        shown("nodes/c2", "c2 has left the cluster")
        shown("nodes/nope", "This node does not exist")
        shown("services", "its last instance was on c2, which has left")
        shown("services/edge", "c2 has left the cluster")
        shown("services/nope/routing", "has no routing rules, and no instance")
        assert "its last instance was on c2" in run_mesh(survivor, "traffic").stdout
        assert "with the last instances of: edge" in run_mesh(survivor, "check", status=None).stdout

        third.kill()
        shown("services/consul", "2 of 3 servers running, with quorum")
        second.kill()
        lost = "quorum is lost: s2, s3 are down"
        for path in ("servers", "topology", "nodes"):
            assert "●" not in shown(path, lost)
            visit.page.get_by_role("navigation", name="Main").get_by_role("link", name="Servers").wait_for()
        assert lost in run_mesh(survivor, "traffic", status=1).stderr
