"""The states and the order of causes that the API gives to `mesh traffic` and the web UI."""

import msgspec
import pytest
from msgspec.structs import replace

from agent.cli.observability.traffic_view import cluster_notes
from agent.diagnosis.checks.cluster import check_left_hosts
from agent.diagnosis.health import Overview, Registered, assess
from agent.diagnosis.node_states import Nodes, gossip_states, node_states, quorum_of
from agent.diagnosis.traffic_metrics import EdgeRow, ServiceRow, Traffic
from mesh.gossip.members import Member
from mesh.model.catalog import Node
from mesh.model.change import Change, Journal
from mesh.model.check import SERF_HEALTH_NAME, Check
from tests.support.agents.incident_api import NODES, judged

QUIET = Traffic(60, (), (), ())
PEERS = [f"10.0.0.{number}:8300" for number in (1, 2, 3)]


def service(name, critical=0, **fields):
    return Registered(name=name, instances=2, passing=2 - critical, critical=critical, **fields)


def calls(*rows, explained_by=None):
    """Return the traffic of edges with 100 calls each, given as the source, the destination and other fields."""
    edges = tuple(EdgeRow(source=source, destination=name, requests=100, **fields) for source, name, fields in rows)
    totals = tuple(ServiceRow(name=name, requests=100, **fields) for _, name, fields in rows)
    return Traffic(60, (), edges, totals, explained_by=explained_by or {})


def member(name, status="alive", role="node", number=9):
    return Member(name, f"10.0.0.{number}", 8301, {"role": role, "port": "8300"}, status, *[1] * 6)


def servers(*statuses):
    return [member(f"s{number}", status, "consul", number) for number, status in enumerate(statuses, 1)]


def check(node, name, status, service_id=""):
    return Check(node=node, check_id=name, name=name, status=status, service_id=service_id)


def nodes_of(names, checks=(), members=(), journal=None):
    journal = journal or Journal()
    registered = [Node(node=name, address="10.0.0.9") for name in names]
    return Nodes(quorum=quorum_of(PEERS[0], PEERS, members), nodes=node_states(registered, checks, members, journal))


def causes(health):
    return [cause.name or cause.type for cause in health.causes]


def test_a_failure_is_reported_at_its_root_cause():
    rows = ("web", "api", {"failed": 10}), ("api", "db", {"failed": 30}), ("api", "mail", {})
    registered = [service("web"), service("api"), service("db"), service("mail", 1)]
    health = judged(calls(*rows, explained_by={"api": ["db"]}), registered)
    assert [(one.name, one.state, one.role) for one in health.services] == [
        ("db", "failing", "cause"), ("mail", "degraded", ""), ("api", "failing", "affected"), ("web", "healthy", ""),
    ]  # fmt: skip
    assert (health.state, causes(health)) == ("failing", ["db", "mail"])
    assert (health.services[0].affected, health.services[2].caused_by) == (("api",), ("db",))


@pytest.mark.parametrize(
    ("of_web", "of_api", "state"),
    [({"calls_since_failure": 300}, {}, "degraded"), ({}, {"failed": 2}, "failing")],
    ids=["recovered", "rest of the upstream's failures"],
)
def test_a_caller_is_no_root_cause_while_its_upstreams_incident_leaves_the_window(of_web, of_api, state):
    traffic = calls(("edge", "web", {"failed": 7, **of_web}), ("web", "api", of_api))
    web, _ = judged(traffic, [service("web"), service("api")]).services
    assert (web.name, web.state, web.role) == ("web", state, "")


def test_a_service_whose_calls_are_denied_is_not_healthy():
    health = judged(calls(("web", "api", {"denied": 100})), [service("api")])
    assert (health.services[0].state, health.services[0].why) == ("degraded", "100 of 100 calls were denied")


def test_what_could_not_be_read_is_unknown():
    overview, blind = (
        Overview(services=(service("api"), service("db", 2))),
        replace(NODES, unknown=("the traffic: error",)),
    )
    assert [one.state for one in assess(overview, None, blind).services] == ["failing", "unknown"]
    assert [one.state for one in assess(None, calls(("web", "api", {})), blind).services] == ["unknown"]
    overview = Overview(services=(service("api"),))
    assert assess(overview, QUIET, NODES).state == "healthy"
    assert assess(overview, None, blind).state == "unknown"
    assert assess(overview, replace(QUIET, missing=("n2",)), NODES).state == "unknown"
    assert assess(overview, QUIET, NODES, is_partial=True).state == "unknown"


def test_a_node_has_the_state_of_its_worst_check():
    checks = [
        check("dead", SERF_HEALTH_NAME, "critical"),
        check("full", "disk", "warning"),
        check("busy", "http", "critical", "api"),
    ]
    nodes = nodes_of(["busy", "dead", "fine", "full"], checks)
    assert [(node.name, node.state, node.is_down) for node in nodes.nodes] == [
        ("dead", "failing", True), ("busy", "degraded", False), ("full", "degraded", False), ("fine", "healthy", False),
    ]  # fmt: skip
    health = judged(QUIET, [service("web")], nodes)
    assert (health.state, causes(health)) == ("degraded", ["dead", "full"])


@pytest.mark.parametrize(("node", "order"), [("dead", ["dead", "api"]), ("fine", ["api", "dead"])])
def test_a_dead_node_is_the_first_cause_only_if_a_service_is_down_with_it(node, order):
    nodes = nodes_of(["dead", "fine"], [check("dead", SERF_HEALTH_NAME, "critical")])
    assert causes(judged(QUIET, [service("api", 2, failing_node=node)], nodes)) == order


LEAVE = Journal(
    changes=(
        Change(100.0, "instance", "old on c2", "deregistered", node="c2", service="old"),
        Change(900.0, "node", "c2", "left", node="c2"),
        Change(900.0, "instance", "edge on c2", "deregistered", node="c2", service="edge"),
        Change(900.0, "instance", "api on c2", "deregistered", node="c2", service="api"),
    ),
    removed={"old": 100.0, "edge": 900.0},
)


def test_a_host_that_has_left_is_named_with_the_services_that_only_it_ran():
    nodes = nodes_of(["c1"], members=[member("c1"), member("c2", "left")], journal=LEAVE)
    health = judged(QUIET, [service("api")], nodes)
    assert (health.state, causes(health)) == ("failing", ["c2"])
    assert [(one.name, one.state, one.left_with) for one in health.services] == [
        ("edge", "failing", "c2"),
        ("api", "healthy", ""),
    ]
    assert cluster_notes(health) == ["node c2: it has left the cluster"]
    (finding,) = check_left_hosts(msgspec.json.decode(msgspec.json.encode(nodes), type=Nodes))
    assert (finding.code, finding.name) == ("host-left", "c2")
    assert finding.text.endswith("the last instances of: edge")


def test_a_host_that_has_left_is_no_problem_if_its_services_run_elsewhere():
    nodes = nodes_of([], members=[member("c2", "left")], journal=replace(LEAVE, removed={}))
    health = judged(QUIET, [service("api")], nodes)
    assert (health.state, [node.state for node in health.nodes]) == ("healthy", ["left"])
    assert not list(check_left_hosts(nodes))


@pytest.mark.parametrize(("names", "members"), [([], []), (["c2"], [member("c2")])], ids=["pruned", "back"])
def test_a_host_that_was_pruned_or_is_back_has_not_left(names, members):
    assert "left" not in {node.state for node in nodes_of(names, members=members, journal=LEAVE).nodes}


@pytest.mark.parametrize(
    ("leader", "peers", "statuses", "text"),
    [
        (PEERS[0], PEERS, ("alive", "alive", "failed"), "2 of 3 servers running, with quorum"),
        (PEERS[0], PEERS[:2], ("alive", "alive", "left"), "quorum"),
        ("", PEERS, ("alive", "left", "failed"), "quorum is lost: s2, s3 are down, and 2 of 3 servers must run"),
        ("", None, ("failed",), "quorum is lost: s1 is down, and 1 of 1 server must run"),
        ("", None, ("alive",), "no server responds"),
        (
            "",
            PEERS,
            ("failed", "alive", "alive"),
            "no leader: an election is in progress or quorum is lost; s1 is down",
        ),
    ],
)
def test_the_quorum_names_the_servers_that_are_down(leader, peers, statuses, text):
    assert quorum_of(leader, peers, servers(*statuses)).text == text


def test_a_lost_quorum_is_the_first_cause_and_no_node_is_healthy_then():
    members = servers("alive", "failed", "failed")
    health = assess(None, None, nodes := Nodes(quorum=quorum_of("", PEERS, members), nodes=gossip_states(members)))
    assert (health.state, causes(health)) == ("failing", ["quorum", "s2", "s3"])
    assert [node.state for node in nodes.nodes] == ["failing", "failing", "unknown"]


def test_an_empty_subset_is_named_as_the_reason_of_failed_calls():
    problem, traffic = "the subset v2 of api has no instances", calls(("web", "api", {"failed": 50}))
    (api,) = assess(Overview(services=(service("api"),)), traffic, NODES, routing_problems={"api": [problem]}).services
    assert (api.state, api.why, api.routing_problems) == ("failing", problem, (problem,))
