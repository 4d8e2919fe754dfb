"""/v1/mesh/traffic and /v1/mesh/history: what is shown of what agents counted, and to whom."""

import json
import time

import pytest
import trio

from agent.api.observability.egress import EgressApi
from agent.api.observability.traffic_metrics import TrafficMetricsApi
from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGathered
from agent.system.runtime import Runtime
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.errors import InvalidRequest
from mesh.model.change import Change, Journal
from mesh.model.security.acl import Rule
from mesh.traffic_metrics.counts import Counts
from mesh.traffic_metrics.egress import EgressKey, EgressRow
from mesh.traffic_metrics.gaps import Gap
from mesh.traffic_metrics.instances import InstanceMetrics
from mesh.traffic_metrics.report import EdgeMetrics, MetricsRequest, Silent, TrafficMetrics
from mesh.traffic_metrics.trends import Period, Trend

BUSY = EdgeMetrics("web", "api", "http", 20.0, Counts(1200, 12, 30, 10, (0, 0, 0, 600, 600)), 60.0)
TCP = EdgeMetrics("api", "db", "tcp", 0.0, Counts(), 30.0)
CHANGES = (
    Change(60.0, "check", "api-1 on n1", "check 'http' turned critical", "critical", node="n1", service="api"),
    Change(61.0, "intention", "web → db", "created: deny", entry=("service-intentions", "db")),
    Change(62.0, "leader", "s2", "leads, after s1"),
)
NO_BYTES = {"BytesSent": 0, "BytesReceived": 0}
REFUSED = EdgeMetrics("", "db", "tcp", 0.0, Counts(denied=3), 30.0)


async def ask(
    path: str, query: str = "", *, authorizer: AclAuthorizer = ALLOW_ALL, signals: TrafficMetrics | None
) -> dict:
    async def gather(asked: MetricsRequest) -> EdgesGathered:
        return EdgesGathered((), ("n1",), ("n2",), signals=signals)

    routes = (*TrafficMetricsApi("dc1", gather, journal, Runtime()).routes(), *EgressApi("dc1", gather).routes())
    handlers = {route.pattern: route.handler for route in routes}
    request = ApiRequest("GET", path, Params(query))
    request.authorizer = authorizer
    return json.loads((await handlers[path](request)).body)


async def journal() -> Journal:
    await trio.lowlevel.checkpoint()
    return Journal(9, CHANGES, removed={"old": time.time() - 60, "older": time.time() - 900})


async def test_an_edge_has_its_summary_metrics():
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics((BUSY, TCP, REFUSED)))
    assert (shown["WindowS"], shown["Missing"]) == (60, ["n2"])
    assert shown["Edges"][0] == {
        "Source": "web",
        "Destination": "api",
        "Protocol": "http",
        "State": "degraded",
        "Rate": 20.0,
        "Requests": 1200,
        "Failed": 12,
        "Overflowed": 0,
        "NotHttp": 0,
        "Retries": 0,
        "RetriesDenied": 0,
        "Limited": 0,
        "ClientErrors": 20,
        "Denied": 10,
        "FailedAtLeast": 0.0057,
        "P50Ms": 10.0,
        "P99Ms": 24.7,
        "IsUpperBound": False,
        "Atmost": False,
        "LastAt": "1970-01-01T00:01:00Z",
        "Open": 0,
        "SentRate": 0.0,
        "ReceivedRate": 0.0,
        **NO_BYTES,
    }
    services = {row["Name"]: (row["Requests"], row["Denied"], row["P99Ms"]) for row in shown["Services"]}
    assert services == {"api": (1200, 10, 24.7), "db": (3, 3, None)}


async def test_a_service_has_the_open_connections_and_bytes_of_all_callers():
    pool = EdgeMetrics("api", "db", "tcp", 0.0, Counts(bytes_sent=60, bytes_received=600), 60.0, 8, 1.0, 10.0)
    reset = EdgeMetrics("web", "db", "tcp", 0.0, Counts(failed=1), 60.0, 1)
    (db,) = (await ask("/v1/mesh/traffic", signals=TrafficMetrics((pool, reset))))["Services"]
    assert [db[name] for name in ("Open", "BytesSent", "BytesReceived", "SentRate", "ReceivedRate")] == [
        9,
        60,
        600,
        1,
        10,
    ]
    assert (db["Failed"], db["Requests"]) == (1, 10)


async def test_one_service_is_shown_with_its_neighbours():
    shown = await ask("/v1/mesh/traffic", "service=API&window=30", signals=TrafficMetrics((BUSY, TCP, REFUSED)))
    assert [(edge["Source"], edge["Destination"]) for edge in shown["Edges"]] == [("web", "api"), ("api", "db")]
    assert [row["Name"] for row in shown["Services"]] == ["api"]
    with pytest.raises(InvalidRequest):
        await ask("/v1/mesh/traffic", "window=5", signals=None)


async def test_metrics_that_a_token_may_not_read_are_omitted():
    authorizer = AclAuthorizer([Rule("service", name, False, "read") for name in ("api", "web")])
    shown = await ask("/v1/mesh/traffic", authorizer=authorizer, signals=TrafficMetrics((BUSY, TCP, REFUSED)))
    assert [edge["Destination"] for edge in shown["Edges"]] == ["api"]
    minutes = TrafficMetrics(minutes={1: Counts(7, 1), 2: Counts()})
    shown = await ask("/v1/mesh/history", "service=api", authorizer=authorizer, signals=minutes)
    assert shown["Minutes"] == [
        {
            "At": "1970-01-01T00:01:00Z",
            "State": "healthy",
            "Requests": 7,
            "Failed": 1,
            "Denied": 0,
            "P99Ms": None,
            **NO_BYTES,
        },
        {
            "At": "1970-01-01T00:02:00Z",
            "State": "unknown",
            "Requests": 0,
            "Failed": 0,
            "Denied": 0,
            "P99Ms": None,
            **NO_BYTES,
        },
    ]
    assert [change["What"] for change in shown["Changes"]] == ["leader"]  # it may not read the node
    assert (await ask("/v1/mesh/history", authorizer=authorizer, signals=minutes))["Minutes"] == []


async def test_the_minutes_that_a_restarted_agent_has_lost_are_null_or_partial():
    signals = TrafficMetrics(minutes={97: Counts(), 98: Counts(3), 99: Counts(), 101: Counts(5)}, recorded_from=99)
    minutes = (await ask("/v1/mesh/history", "service=api", signals=signals))["Minutes"]
    assert [minute["Requests"] for minute in minutes] == [None] * 56 + [3, 0, None, 5]
    assert [minute["At"] for minute in minutes if minute.get("IsPartial")] == ["1970-01-01T01:38:00Z"]
    assert set(minutes[0].values()) == {"1970-01-01T00:42:00Z", "unknown", None}


async def test_applications_that_do_not_listen_are_shown_only_to_their_readers():
    signals = TrafficMetrics(silent=(Silent("api", "n1", "127.0.0.1:80"), Silent("db", "n1", "127.0.0.1:81")))
    api, db = ({"Service": one.service, "Node": "n1", "Address": one.address} for one in signals.silent)
    shown = await ask("/v1/mesh/traffic", signals=signals)
    assert shown["NotListening"] == shown["Silent"] == [api, db]
    assert shown["CertificateExpiry"] == shown["CertificateEnds"]
    assert (await ask("/v1/mesh/traffic", "service=DB", signals=signals))["Silent"] == [db]
    authorizer = AclAuthorizer([Rule("service", "api", False, "read"), Rule("node", "", True, "read")])
    assert (await ask("/v1/mesh/traffic", authorizer=authorizer, signals=signals))["Silent"] == [api]
    authorizer = AclAuthorizer([Rule("service", "", True, "read")])
    assert (await ask("/v1/mesh/traffic", authorizer=authorizer, signals=signals))["Silent"] == []


async def test_changes_are_listed_newest_first():
    shown = await ask("/v1/mesh/history", signals=TrafficMetrics())
    assert [change["What"] for change in shown["Changes"]] == ["leader", "intention", "check"]
    assert shown["Changes"][2] == {
        "At": "1970-01-01T00:01:00Z",
        "What": "check",
        "Subject": "api-1 on n1",
        "Title": "api-1 on n1",
        "Text": "check 'http' turned critical",
        "Status": "critical",
    }
    shown = await ask("/v1/mesh/history", "service=API", signals=TrafficMetrics())
    assert [change["What"] for change in shown["Changes"]] == ["leader", "check"]


async def test_denied_tcp_connections_are_not_also_counted_as_failed():
    denied = EdgeMetrics("web", "db", "tcp", 1.0, Counts(61, failed=19, denied=61))
    failing = EdgeMetrics("api", "db", "tcp", 1.0, Counts(10, failed=7, overflowed=7))
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics((denied, failing)))
    rows = [(one["Failed"], one["Overflowed"], one["Denied"]) for one in (*shown["Edges"], *shown["Services"])]
    assert rows == [(0, 0, 61), (7, 7, 0), (7, 7, 61)]


async def test_external_hosts_are_shown_only_for_readable_callers():
    keys = (EgressKey(name, "default", f"{name}.example", 443, "tls", "unlisted") for name in ("web", "api"))
    signals = TrafficMetrics(egress=tuple(EgressRow(key, 1, 60.0) for key in keys))
    shown = await ask(
        "/v1/mesh/egress", authorizer=AclAuthorizer([Rule("service", "web", False, "read")]), signals=signals
    )
    assert ([row["Host"] for row in shown["Hosts"]], shown["Missing"]) == (["web.example"], ["<hidden>"])


def instance(node: str, service: str = "api", **fields) -> InstanceMetrics:
    return InstanceMetrics(service=service, id=f"{node}/{service}", address="10.0.0.2:21000", **fields)


SICK = instance(
    "c1", succeeded=1, failures={"reset": 1, "status-503": 8}, ejection="errors", ejected_s=9, nodes=("s1",)
)


async def test_a_failing_instance_is_named_with_its_cause_and_an_occasional_error_is_not():
    rows = (SICK, instance("c2", succeeded=999, failures={"status-500": 6}))
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics((BUSY,), instances=rows))
    (row,) = shown["FailingInstances"]
    text = "c1 (10.0.0.2:21000): it responds with 503 (most attempts), ejected for 9s (errors), seen from s1"
    assert (row["Node"], row["WorkingPeers"], row["Text"], shown["Services"][0]["Why"]) == ("c1", 1, text, text)


async def test_the_predecessor_of_a_redeployed_container_is_not_another_instance():
    predecessor = InstanceMetrics(service="api", id="c1/api-old", address=SICK.address, succeeded=99)
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics((BUSY,), instances=(SICK, predecessor)))
    assert [row["WorkingPeers"] for row in shown["FailingInstances"]] == [0]


async def test_a_slow_instance_is_described_but_not_blamed():
    rows = (instance("c1", succeeded=9, latency_s=0.2, fastest_s=0.002), instance("c2", ejection="slow"))
    signals = TrafficMetrics((BUSY,), instances=rows)
    shown = await ask("/v1/mesh/traffic", signals=signals)
    text = "c1 (10.0.0.2:21000) responds in about 200 ms, and another in 2 ms"
    assert ([one["Text"] for one in shown["SlowInstances"]], shown["FailingInstances"]) == ([text], [])
    authorizer = AclAuthorizer([Rule("service", "api", False, "read")])
    assert not (await ask("/v1/mesh/traffic", authorizer=authorizer, signals=signals))["SlowInstances"]


async def test_denied_connections_are_no_fault_of_an_instance():
    rows = (instance("c1", "db", failures={"reset": 9}),)
    assert not (await ask("/v1/mesh/traffic", signals=TrafficMetrics((REFUSED,), instances=rows)))["FailingInstances"]


@pytest.mark.parametrize(("service", "node", "callers"), [("api", "c1", [[]]), ("api", "s1", []), ("web", "c1", [])])
async def test_a_failing_instance_is_shown_only_with_its_service_and_node(service, node, callers):
    authorizer = AclAuthorizer([Rule("service", service, False, "read"), Rule("node", node, False, "read")])
    shown = await ask("/v1/mesh/traffic", authorizer=authorizer, signals=TrafficMetrics((BUSY,), instances=(SICK,)))
    assert [one["CallerNodes"] for one in shown["FailingInstances"]] == callers
    assert "s1" not in json.dumps(shown)


async def test_an_instance_has_its_own_counts_if_retries_hide_its_failures():
    edge = EdgeMetrics("web", "api", "http", 20.0, Counts(1200))
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics((edge,), instances=(SICK,)))
    assert "(9 of 10 attempts)" in shown["Services"][0]["Why"]


async def test_a_suspect_has_the_error_rate_of_its_service_if_only_one_caller_fails():
    trend = Trend(normal=Period(counts=Counts(600)))
    edges = tuple(
        EdgeMetrics(source, "api", "http", 1.0, Counts(59, failed), trend=trend)
        for source, failed in (("admin", 0), ("web", 55))
    )
    shown = await ask("/v1/mesh/traffic", signals=TrafficMetrics(edges))
    assert (shown["Services"][0]["Failed"], shown["Services"][0]["Requests"]) == (55, 118)
    assert shown["Suspects"][0]["Text"] == "47 % of calls fail or hang (normally 0 %), all of them from web"


@pytest.mark.parametrize(
    ("source", "destination", "state", "query", "is_shown"),
    [
        ("web", "api", "idle", "", True),
        ("web", "Old", "idle", "", False),
        ("old", "api", "idle", "", False),
        ("web", "old", "called", "", True),
        ("web", "old", "idle", "service=old", True),
        ("old", "api", "stopped", "", True),
        ("older", "api", "stopped", "", False),
        ("old", "older", "stopped", "", False),
    ],
)
async def test_the_idle_edges_of_a_removed_service_are_omitted(source, destination, state, query, is_shown):
    gap = Gap(seconds=90.0, since_s=60.0, was_steady=state == "stopped", is_idle=state != "called")
    edge = EdgeMetrics(source, destination, "http", 0.0, Counts(int(state == "called")), trend=Trend(gap=gap))
    shown = await ask("/v1/mesh/traffic", query, signals=TrafficMetrics((edge,)))
    assert (len(shown["Edges"]), len(shown["Services"])) == (is_shown, is_shown)
    assert bool(shown["Stopped"]) == (is_shown and state == "stopped")


async def test_a_token_sees_only_the_removed_services_that_it_may_read():
    authorizer = AclAuthorizer([Rule("service", name, False, "read") for name in ("api", "db", "old")])
    assert (await ask("/v1/mesh/traffic", authorizer=authorizer, signals=TrafficMetrics((TCP,))))["Removed"] == ["old"]
