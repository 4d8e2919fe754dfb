"""The counting of access log entries in the cases that `tests/envoy` would have to wait long for."""

import logging

import pytest
from msgspec.structs import replace

from agent.envoy.log_entries import EntryCounter
from agent.envoy.protos import from_dict
from agent.envoy.proxy import ServedProxy
from agent.envoy.records import ProxyRecords
from agent.host.services.local_state import LocalState
from agent.host.services.owners import ProxyOwners
from agent.host.sidecars.external_proxies import ExternalProxies, ExternalProxy
from agent.host.workers.external_traffic import ExternalTraffic
from agent.system.logs.repeats import RepeatedLog
from agent.system.runtime import Runtime
from mesh.envoy.telemetry import DESTINATION_KEY
from mesh.model.catalog import Proxy
from mesh.proxy.sidecar_config import (
    ChainIdentity,
    EndpointConfig,
    FilterChain,
    GatewayListener,
    OutboundListener,
    SidecarConfig,
    TargetConfig,
    WorkerConfig,
)
from mesh.rules.traffic.credentials import Credential

ID = "spiffe://x.consul/ns/default/dc/{}/svc/{}"
CHAIN = FilterChain("db", "tcp", mesh_tls=True, identity=ChainIdentity("db", ID.format("dc1", "db"), Credential()))
BARE = SidecarConfig("out", "out", "dc1", "x.consul", ID.format("dc1", "out"), "", "", ())
GATEWAY = replace(BARE, gateway=(GatewayListener("::", 8443, 8443, (CHAIN,)),))
TARGETS = {
    "up": TargetConfig("up", (), (EndpointConfig("a", "10.0.0.1", 80),), service="up"),
    "down": TargetConfig("down", (), (EndpointConfig("a", "10.0.0.2", 80, rank="failing"),), service="down"),
}
DENIED = {"connection_termination_details": "rbac_access_denied_matched_policy[none]"}


def graph(log_name, *connections):
    """Return the source, the destination, and the numbers of all, failed and denied connections of each edge."""
    traffic = ExternalTraffic(lambda: 0.0)
    entries = [
        from_dict("envoy.data.accesslog.v3.TCPAccessLogEntry", {"common_properties": one}) for one in connections
    ]
    EntryCounter(GATEWAY, TARGETS, log_name, traffic, RepeatedLog(logging.getLogger())).count(entries, http=False)
    rows = traffic.shown().rows
    return [
        (one.source, one.destination, one.counts.requests, one.counts.failed_at_either_end, one.counts.denied)
        for one in rows
    ]


def mtls(datacenter):
    names = {"peer": ID.format(datacenter, "web"), "local": ID.format("dc1", "db")}
    properties = {f"{end}_certificate_properties": {"subject_alt_name": [{"uri": one}]} for end, one in names.items()}
    return {"tls_properties": properties}


def test_an_edge_gateway_counts_a_denied_connection_but_no_failed_handshake():
    unverified = {"downstream_transport_failure_reason": "verify cert failed: SAN matcher"}
    assert graph("edge", DENIED, unverified) == [("", "out", 0, 0, 1)]


@pytest.mark.parametrize("log_name", ["inbound", "edge"])
def test_an_invalid_jwt_does_not_count_as_a_denial_by_a_rule(log_name):
    traffic = ExternalTraffic(lambda: 0.0)
    counter = EntryCounter(GATEWAY, TARGETS, log_name, traffic, RepeatedLog(logging.getLogger()))
    for details in ("jwt_authn_access_denied{Jwt_is_expired}", "rbac_access_denied_matched_policy[none]"):
        fields = {"common_properties": mtls("dc1"), "response": {"response_code_details": details}}
        counter.count([from_dict("envoy.data.accesslog.v3.HTTPAccessLogEntry", fields)], http=True)
    assert sum(row.counts.denied for row in traffic.shown().rows) == 1


def test_a_terminating_gateway_counts_a_denial_for_its_linked_service():
    assert graph("meshed", mtls("dc1") | DENIED) == [("web", "db", 0, 0, 1)]


def test_a_connection_that_the_application_refuses_fails_for_its_caller():
    refused = {"response_flags": {"upstream_connection_failure": True, "upstream_retry_limit_exceeded": True}}
    assert graph("inbound", mtls("dc1") | refused, mtls("dc1")) == [("web", "out", 0, 1, 0)]


def test_a_terminating_gateway_counts_each_connection_from_another_datacenter_once():
    [(source, *rest)] = graph("meshed", mtls("dc2") | {"access_log_type": "TcpUpstreamConnected"}, mtls("dc2"))
    assert ("dc2" in source, rest) == (True, ["db", 1, 0, 0])


@pytest.mark.parametrize(("clusters", "expected"), [("up\ndown", [("out", "down", 1, 1, 0)]), ("up\nclosed", [])])
def test_an_unserved_connection_of_a_split_counts_for_the_target_without_endpoints(clusters, expected):
    state = {DESTINATION_KEY: {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": clusters}}
    unserved = {"response_flags": {"no_healthy_upstream": True}, "filter_state_objects": state}
    assert graph("outbound", unserved) == expected


def test_an_outbound_connection_is_open_for_its_target_until_its_last_entry():
    traffic, opened = ExternalTraffic(lambda: 0.0), []
    counter = EntryCounter(BARE, TARGETS, "outbound", traffic, RepeatedLog(logging.getLogger()))
    for kind in ("TcpUpstreamConnected", "TcpPeriodic", "TcpConnectionEnd"):
        fields = {"common_properties": {"upstream_cluster": "up", "access_log_type": kind}}
        counter.count([from_dict("envoy.data.accesslog.v3.TCPAccessLogEntry", fields)], http=False)
        opened.append(sum(one.details.open_connections for one in traffic.reports("n1") if one.target == "up"))
    assert opened == [1, 1, 0]


async def test_a_connection_is_open_for_a_target_that_was_removed_before_its_first_entry_arrived():
    external = ExternalProxies(ProxyOwners(LocalState("n1", Runtime(seed=1)), None))
    proxy, clusters = ServedProxy("out", external, ProxyRecords(None)), []
    for name in ("up", "down"):
        sidecar = replace(BARE, outbound=(OutboundListener("127.0.0.1", 1, TARGETS[name]),))
        await proxy.snapshot(ExternalProxy(sidecar, Proxy("out"), WorkerConfig(1)))
        clusters += proxy.rendered[1]
    traffic = ExternalTraffic(lambda: 0.0)
    fields = {"common_properties": {"upstream_cluster": clusters[0], "access_log_type": "TcpUpstreamConnected"}}
    counter = EntryCounter(*proxy.rendered, "outbound", traffic, RepeatedLog(logging.getLogger()))
    counter.count([from_dict("envoy.data.accesslog.v3.TCPAccessLogEntry", fields)], http=False)
    assert traffic.of("out", "out").open_targets() == {"up": 1}


@pytest.mark.parametrize(
    ("detects", "protocol", "is_undetected"), [(False, "tcp", False), (True, "tcp", True), (True, "http", False)]
)
def test_connections_under_auto_are_undetected_until_the_listener_serves_http(detects, protocol, is_undetected):
    listener = OutboundListener("127.0.0.1", 1, TARGETS["up"], protocol=protocol, detects=detects)
    sidecar = replace(BARE, outbound=(listener,))
    external = ExternalProxies(ProxyOwners(LocalState("n1", Runtime(seed=1)), None))
    external.put("out", ExternalProxy(sidecar, Proxy("out"), WorkerConfig(1)))
    traffic = ExternalTraffic(lambda: 0.0, external.sidecars)
    fields = {"common_properties": {"upstream_cluster": "up", "access_log_type": "TcpUpstreamConnected"}}
    counter = EntryCounter(sidecar, TARGETS, "outbound", traffic, RepeatedLog(logging.getLogger()))
    counter.count([from_dict("envoy.data.accesslog.v3.TCPAccessLogEntry", fields)], http=False)
    assert [one.details.is_undetected for one in traffic.reports("n1")] == [is_undetected, is_undetected]


def test_a_request_is_unfinished_while_its_response_does_not_grow():
    traffic, ages = ExternalTraffic(lambda: 0.0), []
    counter = EntryCounter(BARE, TARGETS, "outbound", traffic, RepeatedLog(logging.getLogger()))
    for seconds, size, kind in ((10, 0, "Periodic"), (20, 5, "Periodic"), (30, 5, "Periodic"), (31, 5, "End")):
        common = {"upstream_cluster": "up", "access_log_type": f"Downstream{kind}", "duration": f"{seconds}s"}
        fields = {"common_properties": common, "response": {"response_body_bytes": size}}
        counter.count([from_dict("envoy.data.accesslog.v3.HTTPAccessLogEntry", fields)], http=True)
        ages.append([one.age_s for report in traffic.reports("n1") for one in report.details.unfinished])
    assert ages == [[10.0], [], [30.0], []]


@pytest.mark.parametrize(("status", "expected_ms"), [(101, 200), (200, 15_000)])
def test_the_latency_of_a_websocket_ends_with_its_headers(status, expected_ms):
    traffic = ExternalTraffic(lambda: 0.0)
    times = {"duration": "15s", "time_to_first_upstream_rx_byte": "0.2s"}
    fields = {"common_properties": times, "response": {"response_code": status}}
    counter = EntryCounter(GATEWAY, TARGETS, "edge", traffic, RepeatedLog(logging.getLogger()))
    counter.count([from_dict("envoy.data.accesslog.v3.HTTPAccessLogEntry", fields)], http=True)
    assert [row.counts.total_ms for row in traffic.shown().rows] == [pytest.approx(expected_ms)]
