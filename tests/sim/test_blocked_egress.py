"""A write and a dry run name the recorded calls to external hosts that they block, on a real agent."""

import json

import pytest

from mesh.traffic_metrics.egress import EgressHistory, EgressKey, EgressRow
from tests.sim.tenant_host import OPERATOR, SharedHost
from tests.support.credentials.certificates import NOW_S
from tests.support.resources.egress_manifests import service_entry

pytestmark = [pytest.mark.slow, pytest.mark.sources]

CLOSED = {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}
PAY, DATABASE = service_entry("pay.example", "TLS", 443), service_entry("db.example", "TCP", 5432)
CALLS = [
    EgressRow(EgressKey("web", "", host, port, protocol, outcome), 1, NOW_S - age_s)
    for host, port, protocol, outcome, age_s in [
        ("pay.example", 443, "tls", "listed", 0),
        ("git.example", 443, "tls", "unlisted", 0),
        ("192.0.2.1", 5432, "tcp", "listed", 0),
        ("last-week.example", 443, "tls", "unlisted", 7 * 86400),
        ("denied.example", 443, "tls", "denied", 0),
    ]
]


@pytest.mark.parametrize(
    ("stored", "method", "changed", "blocked"),
    [
        pytest.param([], "PUT", [CLOSED], "git.example:443", id="REGISTRY_ONLY"),
        pytest.param([], "PUT", [CLOSED, service_entry("*.example", "TLS", 443)], "", id="with an entry"),
        pytest.param([CLOSED], "DELETE", [PAY], "pay.example:443", id="a deleted entry"),
        pytest.param([CLOSED], "DELETE", [DATABASE], "192.0.2.1:5432", id="a deleted TCP entry"),
        pytest.param([], "DELETE", [PAY], "", id="all hosts stay open"),
    ],
)
async def test_the_blocked_calls_are_named(autojump_clock, tmp_path, monkeypatch, stored, method, changed, blocked):
    monkeypatch.setattr(EgressHistory, "rows", lambda _history: tuple(CALLS))  # the host has no workers
    async with SharedHost(tmp_path, ()).running() as host:
        sidecar = {"SidecarService": {"Proxy": {"Mode": "transparent"}}}
        await host.call(OPERATOR, "PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": sidecar})
        await host.apply(OPERATOR, PAY, DATABASE, *stored)
        await host.settle()
        body = "\n---\n".join(map(json.dumps, changed)).encode()
        preview = await host.call(OPERATOR, "POST", "/v1/resources/dry-run", body, "delete" * (method == "DELETE"))
        written = await host.call(OPERATOR, method, "/v1/resources", body)
    expected = [f"the change blocks recent calls to external hosts: web => {blocked}"] if blocked else []
    assert [json.loads(response).get("Warnings", []) for response in (preview, written)] == [expected] * 2
