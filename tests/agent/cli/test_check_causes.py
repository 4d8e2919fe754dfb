"""`mesh check` names the cause of an outage first, and fails if it could check almost nothing."""

import json
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from agent.cli.common.client import Api, CallFailed
from agent.cli.diagnosis.check import sort_findings
from agent.cli.diagnosis.check_queries import Queries
from agent.diagnosis.checks import cluster, connection
from agent.diagnosis.checks.cluster import AgentSelf, Analyzed, Health, Member, Overview, Server, Service
from agent.diagnosis.checks.connection import Gauge, Metrics, check_connection
from agent.diagnosis.checks.pod_network import CatalogInstance
from agent.diagnosis.checks.servers import check_raft_membership
from agent.diagnosis.checks.traffic import Call, ExternalCalls, ObservedEgress, check_egress, check_traffic
from agent.diagnosis.traffic_metrics import EdgeRow, InstanceRow, Silent, Traffic
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from tests.support.peers.api_sessions import ScriptedSession

ALIVE, FAILED = 1, 4
CLIENT = Member("c1", ALIVE, {"role": "node"})
HEALTH = "/v1/operator/autopilot/health"
DENIED = "Permission denied: anonymous token lacks permission 'agent:read' on \"n1\"."


def server(name: str, status: int = ALIVE, **tags: str) -> Member:
    return Member(name, status, {"role": "consul", "port": "8300", **tags})


def own(**join: str) -> AgentSelf:
    return AgentSelf({"RetryJoinLAN": ["10.0.0.1"]}, {"join": join, "consul": {"server": "false"}})


@pytest.mark.parametrize(
    ("agent", "members", "leader", "cause", "fix"),
    [
        (own(last_error="x", cause="gossip_key"), [server("s1")], "", "gossip key differs", "encrypt"),
        (own(last_error="x", cause="wrong_datacenter"), [CLIENT], None, "another datacenter", "datacenter"),
        (own(last_error="10.0.0.1:8301: Connection refused"), [CLIENT], None, "Connection refused", "retry_join"),
        (own(name_taken="true"), [CLIENT, server("s1")], "s1", "another node has its name", "node_name"),
        (own(), [server("s1", id="x"), server("s2", id="x")], "s1", "s1, s2 have the same node ID", "node-id"),
        (own(missing_address="10.0.0.2"), [CLIENT, server("s1", FAILED)], None, "address 10.0.0.2", "VPN"),
        (own(missing_address="10.0.0.2", last_error="no route"), [server("s1")], "s1", "address 10.0.0.2", "VPN"),
        (own(suspension="the disk is full"), [CLIENT], None, "the disk is full", "free up space"),
        (AgentSelf({}, {"certificate": {"is_given": "false"}}), [CLIENT], None, "keeps trying", "start a server"),
        (own(), [CLIENT], None, "has not joined", "mesh join"),
        (own(), [CLIENT, server("s1", FAILED)], None, "all servers are down", "start the agent on s1"),
        (own(), [CLIENT, server("s1")], None, "no response on the server port", "`mesh check` on s1"),
        (own(rejected="true"), [CLIENT, server("s1")], None, "servers reject this agent", "mesh join-token create"),
        (None, [], None, "cannot reach any server", "start the servers"),
        (own(), [server("s1")], "", "no server sets bootstrap_expect", "-bootstrap-expect"),
        (own(), [server("s1", expect="3")], "", "is 3, but only 1 joined", "start the other servers"),
        (own(), [server("s1", expect="3")], "", "only 1 joined", "has lost its data, run `mesh join ADDRESS` here"),
        (own(), [server("s1", expect="3"), server("s2", expect="2")], "", "3 on s1, 2 on s2", "the same"),
        (own(), [server("s1", cid="c"), server("s2", FAILED, cid="c")], "", "quorum is lost", "agent on s2"),
        (
            own(),
            [server("s1", cid="c"), server("r", FAILED, read_replica="1")],
            "",
            "not elected",
            "`mesh check` on each",
        ),
    ],
)
def test_the_first_finding_names_why_the_cluster_is_unusable(agent, members, leader, cause, fix):
    first = sort_findings(check_connection(agent, members, leader))[0]
    assert first.level == "failure"
    assert cause in first.text
    assert fix in first.fix


@pytest.mark.parametrize(
    ("voters", "alive", "cause", "fix"),
    [
        ("123", "1", "2 of 3 voters are down: 10.0.0.2:8300, 10.0.0.3:8300; n1, n2 cannot", "raft recover` on s1"),
        ("12345", "12", "3 of 5 voters are down", "stop s1, s2, list them in raft/peers.json"),
        ("123", "", "3 of 3 voters are down", "restore a backup"),
        ("123", "12", "have not elected one", "an election takes seconds"),
    ],
)
def test_only_voters_count_towards_the_quorum(voters, alive, cause, fix):
    raft = [connection.RaftServer(node_id=one, address=f"10.0.0.{one}:8300", voter=True) for one in voters]
    members = [*(server(f"s{one}", id=one, cid="c") for one in alive), server("n1", id="a"), server("n2", id="b")]
    (finding,) = check_connection(own(), members, "", raft)
    assert cause in finding.text
    assert fix in finding.fix


def test_a_server_with_its_own_data_directory_is_recovered_by_hand():
    last = Member("s1", ALIVE, server("s1", id="1", cid="c").tags, "fd00::1")
    (finding,) = check_connection(AgentSelf({"Installed": False}, {}), [last, server("s2", FAILED, cid="c")], "")
    assert "raft/peers.json in its data directory, with the id 1 and the address [fd00::1]:8300" in finding.fix
    assert "raft recover" not in finding.fix


@pytest.mark.parametrize(
    ("join", "members"),
    [
        ({"revocation": "it was revoked"}, [CLIENT]),
        ({"missing_address": "10.0.0.9"}, [CLIENT]),
        ({"rejected": "true"}, [CLIENT, server("s1")]),
        ({}, [CLIENT, server("s1", FAILED)]),
        ({}, [CLIENT]),
    ],
)
def test_only_an_installed_agent_is_advised_a_command_that_needs_root(join, members):
    for is_installed in (True, False):
        fix = next(check_connection(AgentSelf({"Installed": is_installed}, {"join": join}), members, None)).fix
        assert ("-command" in fix or "mesh join -address" in fix) == is_installed
        assert (" -join-token" in fix or "-bind" in fix) != is_installed


def test_a_wiped_server_does_not_take_its_former_peers_for_another_cluster():
    wan_members = [server("s1.dc1", dc="dc1"), server("s2.dc1", dc="dc1", cid="a")]
    assert not list(connection.check_datacenter_name([server("s1", dc="dc1")], wan_members))


def test_a_server_without_data_is_no_voter_even_if_the_raft_configuration_is_unknown():
    members = [
        server("s1", cid="c"),
        *(server(name, FAILED, cid="c") for name in ("s2", "s3")),
        server("a"),
        server("b"),
    ]
    (finding,) = check_connection(own(), members, "")
    assert "2 of 3 voters are down: s2, s3" in finding.text


def test_a_failed_join_matters_only_while_the_agent_is_alone_and_meant_to_join():
    def levels(agent, *members):
        return [one.level for one in check_connection(agent, members, "10.0.0.2:8300")]

    failed = own(last_error="Connection refused")
    assert levels(failed, server("s1")) == ["warning", "ok"]
    assert levels(failed, server("s1"), CLIENT) == ["ok"]
    assert levels(AgentSelf({}, failed.stats), server("s1")) == ["ok"]


def test_a_subscription_stream_that_is_down_is_reported():
    gauges = [("mesh.subscriptions.current", 0), ("mesh.host1.subscriptions.current", 1), ("other", 0)]
    found = [list(connection.check_subscriptions(Metrics((Gauge(*one),)))) for one in gauges]
    assert [[one.level for one in each] for each in found] == [["warning"], ["ok"], []]


def edge(source: str, destination: str, failed: int = 0, denied: int = 0) -> EdgeRow:
    return EdgeRow(source=source, destination=destination, requests=100, failed=failed, denied=denied)


def diagnosed(
    *edges, outbound=(), inbound=(), analysis=(), silent=(), gateways=(), instances=(), slow=()
) -> list[Finding]:
    services = [Service(name, 0, 1, "") for name in ("api", "db", "web")]
    overview = Overview((*services, Service("ill", 1, 1, "why"), Service("plain", 0, 1, "", in_mesh=False)))
    calls = {"outbound": outbound, "inbound": inbound}
    traffic = Traffic(60, (), edges, (), silent, instances, slow)
    found = check_traffic(
        traffic, overview, analysis, lambda wanted: calls[wanted["direction"]], find_gateways=lambda _: gateways
    )
    return [one for one in found if one.level != "ok" or one.fix]


@pytest.mark.parametrize(
    ("name", "given", "cause", "fix"),
    [
        ("apu", {}, "no service named apu is registered (did you mean api?)", "registration of web"),
        ("stopped", {}, "no service named stopped", "start or register stopped"),
        ("plain", {}, "has no sidecar", "sidecar_service"),
        ("plain", {"gateways": ["ill", "gone"]}, "gateway ill, gone has no healthy instance", "mesh gateway ill"),
        ("plain", {"gateways": ["ill", "db"]}, "(from web)", "mesh tap"),
        ("destination", {"gateways": ["db"]}, "(from web)", "mesh tap"),
        ("db.example", {}, "100 of 100 calls failed in the last 60 s (from web)", "mesh tap"),
        (
            "api",
            {
                "analysis": [
                    Analyzed(
                        code="no-instance",
                        subject="api",
                        text="v2 is empty",
                        advice="add one",
                        qualifier="",
                        objects=(),
                    )
                ]
            },
            "v2 is empty",
            "add one",
        ),
        ("api", {"outbound": [Call("outbound", 504, "URX,UT")]}, "time out", "mesh explain -from web -to api"),
        ("api", {"outbound": [Call("outbound", 0, "UF,URX", "10.0.0.1:21000")]}, "10.0.0.1:21000", "mesh check"),
        (
            "api",
            {"outbound": [Call("outbound", 502)], "inbound": [Call("inbound", 502, "UPE")]},
            "protocol",
            "Protocol",
        ),
        (
            "api",
            {"outbound": [Call("outbound", 503)], "inbound": [Call("inbound", 503, "UF", "127.0.0.1:8080")]},
            "cannot connect to the application at 127.0.0.1:8080",
            "correct the port",
        ),
        ("api", {"outbound": [Call("outbound", 500)], "inbound": [Call("inbound", 500)]}, "responds with 500", "log"),
    ],
)
def test_failing_calls_are_reported_with_their_cause(name, given, cause, fix):
    (found,) = diagnosed(edge("web", name, failed=100), **given)
    assert (found.name, found.level) == (name, "failure")
    assert cause in found.text
    assert fix in found.fix


@pytest.mark.parametrize(
    ("counted", "cause", "fix"),
    [
        ({"not_http": 90}, "its callers send something else", 'Protocol = "tcp" in the service-defaults of db'),
        ({"overflowed": 90}, "circuit breaker is open", "UpstreamConfig of the service-defaults of web"),
        ({"overflowed": 9}, "100 of 100 calls failed", "mesh tap"),
        ({"limited": 90}, "at its limit of concurrent requests", "max_inbound_requests"),
    ],
)
def test_the_metrics_name_a_cause_without_live_calls(counted, cause, fix):
    (found,) = diagnosed(EdgeRow(source="web", destination="db", requests=100, failed=100, **counted))
    assert cause in found.text
    assert fix in found.fix


@pytest.mark.parametrize(("instances", "level"), [(1, "failure"), (2, "warning")])
def test_a_failed_host_precedes_the_services_that_fail_with_it(instances, level):
    why = f"1 of {instances} instances critical: check 'Serf Health Status' on b: Agent not live or unreachable"
    failing = {"failing_check": "Serf Health Status", "failing_node": "b"}
    overview = Overview(tuple(Service(name, 1, instances, why, **failing) for name in ("api", "db")))
    members = [CLIENT, Member("a", FAILED, {}), Member("b", FAILED, {})]
    found = cluster.with_node_outages([*cluster.check_members(members), *cluster.check_services(overview)])
    host, api, db, *_ = sort_findings(found)
    assert [(one.name, one.level) for one in (host, api, db)] == [("members", level), ("api", level), ("db", level)]
    assert api.fix.endswith("mesh force-leave b")
    if level == "failure":
        assert host.text.endswith("no healthy instance: api, db")
        assert host.fix.endswith("mesh force-leave b")


def test_few_failed_calls_recovered_services_and_denials_are_not_failures():
    assert diagnosed(edge("web", "api", failed=4, denied=4)) == []
    found = [
        *diagnosed(EdgeRow(source="web", destination="api", requests=1000, failed=49)),
        *diagnosed(edge("web", "api", failed=90), outbound=[Call("outbound", 200)] * 5),
        *diagnosed(edge("web", "api", denied=100)),
    ]
    assert [one.level for one in found] == ["warning"] * 3


@pytest.mark.parametrize(
    ("row", "successes"),
    [
        (edge("web", "api", failed=48), 0),
        (edge("web", "api", failed=20), 10),  # by chance
        (EdgeRow(source="web", destination="api", requests=100, failed=90, stalled=90, stalled_s=30), 20),  # no tap
    ],
)
def test_a_large_share_of_failed_calls_is_a_failure(row, successes):
    assert [one.level for one in diagnosed(row, outbound=[Call("outbound", 200)] * successes)] == ["failure"]


@pytest.mark.parametrize(("others", "level"), [(0, "warning"), (None, "failure")])
def test_a_recovered_service_does_not_fail_again_as_its_error_rate_falls(others, level):
    rows = (
        EdgeRow(source="web", destination="api", requests=346, failed=89, calls_since_failure=170),
        EdgeRow(source="job", destination="api", requests=2, failed=2, calls_since_failure=others),
    )
    (found,) = diagnosed(*rows, outbound=[Call("outbound", 200)] * 10)
    assert (found.level, "the latest 180 succeeded" in found.text) == (level, level == "warning")
    assert [one.level for one in diagnosed(*rows, outbound=[Call("outbound", 500)])] == ["failure"]


def test_calls_that_have_only_just_stalled_are_a_warning():
    row = EdgeRow(source="web", destination="api", requests=25, failed=5, stalled=5, stalled_s=6)
    assert [one.level for one in diagnosed(row)] == ["warning"]


@pytest.mark.parametrize(("failed", "level"), [(0, "warning"), (50, "failure")])
@pytest.mark.parametrize(
    ("seen", "fix"),
    [
        ({"causes": {"status-503": 9}}, "read the log of api on c1, and Mesh's worker.log"),
        ({"causes": {"status-500": 9}}, "read the log of api on c1; see"),
        ({"causes": {"stalled": 9}}, "find what api on c1 waits for"),
        ({"ejection": "unreachable", "causes": {"handshake-timeout": 9}}, "check the CPU load of c1"),
        ({"ejection": "unreachable"}, "run `mesh check` on c1"),
    ],
)
def test_a_failing_instance_is_named_even_if_ejection_hides_its_failures(failed, level, seen, fix):
    row = InstanceRow(service="api", text="c1: sick", node="c1", address="10.0.0.2:21000", working_peers=1, **seen)
    (found,) = diagnosed(edge("web", "api", failed), instances=(row,))
    assert (found.level, found.fix[: len(fix)]) == (level, fix)
    assert found.text.endswith(": c1: sick; 1 other instance OK")


@pytest.mark.parametrize(("unanswered_s", "stalled", "level"), [(0, 0, "ok"), (90, 0, "ok"), (90, 1, "warning")])
def test_a_slow_instance_is_blamed_only_if_its_calls_have_stalled(unanswered_s, stalled, level):
    row = InstanceRow(service="api", text="c1 is slower", unanswered_s=unanswered_s)
    (found,) = diagnosed(EdgeRow(source="web", destination="api", requests=100, stalled=stalled), slow=(row,))
    assert (found.level, "restart" in found.fix) == (level, bool(stalled))
    assert found.text.endswith(": c1 is slower")


def test_calls_that_have_hung_since_before_the_window_are_a_warning():
    (found,) = diagnosed(EdgeRow(source="web", destination="api", requests=100, stalled=9, stalled_s=600))
    assert (found.level, found.text) == ("warning", "9 calls still hanging after up to 10m0s")


def test_failing_calls_that_another_finding_explains_are_not_repeated():
    assert diagnosed(edge("web", "ill", 100), edge("web", "api", 100), silent=(Silent("api", "n1", ":80"),)) == []


def test_a_live_server_that_is_not_in_raft_is_named():
    health = Health(0, (Server("s1", healthy=True, voter=True, serf_status="alive"),))
    members = [CLIENT, server("s1"), server("s3", FAILED)]
    assert not list(check_raft_membership(health, members))
    (found,) = check_raft_membership(health, [*members, server("s2")])
    assert found.level == "warning"
    assert found.text == "s2: running as a server, but the leader has not added it to Raft"


def test_failures_precede_faults_and_faults_precede_advice():
    order = [
        Finding.of(kinds.NO_LEADER, ""),
        Finding.of(kinds.CALLS_FAIL, "", name="api", level="failure"),
        Finding.of(kinds.CALLS_FAIL, "", name="db"),
        Finding.of(kinds.ACLS_OFF, ""),
        Finding.of(kinds.QUERY_FAILED, "", name="host", group="agent"),
        Finding.of(kinds.HOST_CLOCK_OK, ""),
    ]
    assert sort_findings(reversed(order)) == order


def responding(status: int, body: str) -> Queries:
    http = ScriptedSession(lambda _: httpx.Response(status, text=body))
    return Queries(Api(http, "agent", {}))


def of_health(queries: Queries) -> list[Finding]:
    return list(
        queries.evaluate("cluster", HEALTH, Health, lambda one: cluster.check_servers(one, is_for_trying=False))
    )


def test_the_429_of_unhealthy_servers_is_read_as_their_health():
    servers = [{"Name": "s1", "Healthy": False, "Voter": True, "SerfStatus": "failed"}]
    first = of_health(responding(429, json.dumps({"FailureTolerance": 0, "Servers": servers})))[0]
    assert (first.level, first.text) == ("failure", "s1: down; the failure tolerance is now zero")


@pytest.mark.parametrize("status", [200, 429, 502])
@pytest.mark.parametrize("body", ['{"raw": 1}', "<html>raw</html>", "raw\nraw", "raw" * 100])
def test_a_response_body_is_never_printed(status, body):
    (found,) = of_health(responding(status, body))
    assert found.level == "unknown"
    assert "raw" not in found.text


@pytest.mark.parametrize(
    ("status", "body", "cause"),
    [
        (403, "ACL not found", "token is unknown"),
        (500, "No known Consul servers", "no server could verify"),
        (429, "Your IP is issuing too many concurrent connections", "http_max_conns_per_client"),
    ],
)
def test_a_rejection_that_prevents_every_check_is_a_failure(status, body, cause):
    found = responding(status, body).obstacle()
    assert found.level == "failure"
    assert cause in found.text


@pytest.mark.parametrize("path", ["/v1/mesh/overview", "/v1/agent/members"])
def test_a_server_outage_is_not_mistaken_for_a_host_that_has_not_joined(path):
    http = ScriptedSession(lambda _: httpx.Response(500, text="No known Consul servers"))
    with pytest.raises(CallFailed, match="No server responds") as caught:
        Api(http, "agent", {}).attempt("GET", path)
    assert "mesh join" not in str(caught.value)


@pytest.mark.parametrize(("status", "body"), [(200, "<html>"), (200, "[]"), (404, ""), (502, "<html>server</html>")])
def test_another_program_is_not_mistaken_for_an_agent(status, body):
    with pytest.raises(CallFailed, match="not the HTTP API of a Mesh agent"):
        responding(status, body).obstacle()


def test_one_denied_essential_check_is_tolerated_but_not_two():
    queries = responding(403, DENIED)
    assert queries.obstacle() is None
    of_health(queries)
    assert list(queries.coverage()) == []
    list(queries.evaluate("agent", "/v1/agent/self", AgentSelf, cluster.check_agent))
    (found,) = queries.coverage()
    assert (found.level, found.text) == (
        "failure",
        "could not check the agent, servers: the ACL token lacks agent:read",
    )


@pytest.mark.parametrize(
    ("status", "body", "texts"),
    [
        (403, DENIED, ["not checked: the ACL token lacks agent:read"]),
        (403, "Permission denied", ["not checked: Permission denied"]),
        (403, "ACL not found", []),  # a recovery token, which `coverage` reports
        (404, "", []),
        (200, "<html>", []),
        (200, "[]", []),
    ],
)
def test_a_query_for_details_is_reported_only_if_it_is_denied(status, body, texts):
    found = responding(status, body).read_if_available("cluster", "/v1/peerings", list)
    assert [finding.shown for finding in found] == [("cluster", "peerings", "unknown", text, "") for text in texts]


def test_a_token_that_only_the_agent_knows_limits_the_checks_without_a_failure():
    def respond(request):
        if request.url.path == "/v1/agent/self":
            return httpx.Response(200, json={"DebugConfig": {}, "Stats": {}})
        return httpx.Response(403, text="ACL not found")

    queries = Queries(Api(ScriptedSession(respond), "agent", {}))
    list(queries.evaluate("agent", "/v1/agent/self", AgentSelf, lambda _: ()))
    assert of_health(queries) == []
    assert list(queries.evaluate("services", "/v1/mesh/overview", Overview, cluster.check_services)) == []
    (found,) = queries.coverage()
    assert found.level == "unknown"
    assert "recovery token" in found.text


def test_a_service_that_is_reached_without_a_sidecar_does_not_fail_for_lack_of_one():
    (found,) = diagnosed(edge("web", "plain", failed=100), outbound=[Call("outbound", 500, endpoint="10.0.0.1:80")])
    assert found.text == "100 of 100 calls failed in the last 60 s (from web)"


def test_another_cluster_with_this_datacenters_name_is_a_failure():
    members = [server("s1", dc="dc1", cid="a"), CLIENT]
    harmless = [
        server("s1.dc1", dc="dc1", cid="a"),
        server("new.dc1", dc="dc1"),
        server("former.dc1", FAILED, dc="dc1", cid="b"),
        server("s1.dc2", dc="dc2", cid="c"),
    ]
    assert not list(connection.check_datacenter_name(members, harmless))
    (found,) = connection.check_datacenter_name(members, [*harmless, server("other.dc1", dc="dc1", cid="b")])
    assert (found.level, found.text.rpartition(": ")[2]) == ("failure", "other.dc1")


def test_a_blocked_external_host_is_reported_until_it_is_allowed_or_no_longer_called():
    now = datetime(2030, 1, 1, tzinfo=UTC)
    rows = [("git", "blocked", 1), ("old", "blocked", 60), ("fixed", "blocked", 2), ("fixed", "listed", 1)]
    calls = (ExternalCalls("shop", host, 22, outcome, now - timedelta(minutes=ago)) for host, outcome, ago in rows)
    (finding,) = check_egress(ObservedEgress(tuple(calls)), now)
    assert (finding.name, finding.level) == ("shop", "warning")
    assert "to git:22 were blocked" in finding.text


POD = {"external-source": "kubernetes", "pod-name": "api-0", "service-account": "api"}


@pytest.mark.parametrize("failed", [2, 20])
@pytest.mark.parametrize(
    ("callee", "caller", "fix"),
    [
        (POD, {}, "nodePorts=true"),
        (POD | {"kubernetes-node-port": "10.99.0.1:61000"}, {}, "61000 to 64999"),
        ({"external-source": "kubernetes", "pod-name": "api-0"}, {}, "add its pods to the mesh"),
        (POD, POD, "tests the way to 10.244.0.7"),
        ({}, {}, "tests the way to 10.244.0.7"),
    ],
)
def test_a_pod_network_that_only_hosts_cannot_reach_is_named(callee, caller, fix, failed):
    edge = EdgeRow(source="billing", destination="api", requests=failed, failed=failed)
    instance = InstanceRow(service="api", text="unreachable", address="10.244.0.7:20001", causes={"unreachable": 2})
    traffic = Traffic(60, (), (edge,), (), failing_instances=(instance,))
    catalog = {"api": [CatalogInstance(service_meta=callee)], "billing": [CatalogInstance(service_meta=caller)]}
    overview = Overview((Service("api", 0, 1, ""),))
    (finding,) = check_traffic(traffic, overview, (), lambda _: (), find_instances=catalog.get)
    assert fix in finding.fix


@pytest.mark.parametrize(("meta", "fix"), [(POD, "the appProtocol or the name"), ({}, "service-defaults of api")])
def test_a_wrong_protocol_is_corrected_where_the_service_declares_it(meta, fix):
    traffic, overview = Traffic(60, (), (edge("web", "api", failed=100),), ()), Overview((Service("api", 0, 1, ""),))
    calls, rows = [Call("inbound", 502, "UPE", "127.0.0.1:80")], [CatalogInstance(service_meta=meta)]
    (finding,) = check_traffic(traffic, overview, (), lambda _: calls, find_instances=lambda _: rows)
    assert fix in finding.fix


def test_a_missing_address_is_not_blamed_on_the_firewall():
    agent = AgentSelf({}, {"join": {"missing_address": "10.0.0.2"}, "serf_lan": {"udp_blocked": "true"}})
    members = [CLIENT, server("s1", FAILED)]
    found = [*cluster.check_agent(agent), *check_connection(agent, members, None), *cluster.check_members(members)]
    assert "open port" in str(found)
    assert not any(advice in str(connection.without_effects(found)) for advice in ("open port", "force-leave"))
