"""Istio's standard metrics, from manifests and real calls to the text that Prometheus reads."""

from contextlib import asynccontextmanager

import pytest
import trio

from agent.dataplane.telemetry.istio_counts import KEYS_MAX, IstioCounts
from agent.host.workers.istio_series import IDLE_S, LINES_MAX, IstioSeries
from mesh.kubernetes.catalog import instance_labels
from mesh.names import ServiceRef
from mesh.proxy.telemetry.istio_metrics import Party, Reporter
from mesh.proxy.telemetry.istio_metrics.edges import inbound_edge, instance_party, naming_tags
from tests.support.sidecars.istio_metrics import sums, telemetry
from tests.support.sidecars.manifest_mesh import manifest_mesh

AUTO = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto"}}
REQUESTS = "istio_requests_total"


@asynccontextmanager
async def shop(*manifests):
    """Yield a mesh in which two Deployments share a Service and an account, and a function that scrapes it."""
    series = IstioSeries()

    def scrape():
        series.add(mesh.tables.take_istio_metrics(), trio.current_time())
        series.keep({sidecar.istio_metrics for sidecar in mesh.tables.config.sidecars})
        return "".join(series.lines())

    async with manifest_mesh() as mesh:
        for deployment, version in (("api", "v2"), ("api-primary", "v1")):
            labels = {"app": deployment, "app.kubernetes.io/version": version, "pod-template-hash": "5d8f"}
            meta, tags = instance_labels("shop", "backend", f"{deployment}-5d8f-x7k2p", labels)
            await mesh.add("api_shop", deployment, tags=tuple(tags), **meta)
        await mesh.add("web", calls=("api_shop", "gone_shop"), version="v7")
        await mesh.apply(*manifests)
        yield mesh, scrape


async def test_both_reporters_distinguish_deployments_with_one_account(autojump_clock):
    async with shop(AUTO, telemetry()) as (mesh, scrape):
        mesh.apps["api"].status = 418
        apps = [(await mesh.request(to="api_shop", method="PUT", body="x" * 30)).app for _ in range(20)]
        text = scrape()
    common = {
        "source_workload": "web",
        "source_workload_namespace": "default",
        "source_principal": "spiffe://cluster.local/ns/default/sa/web",
        "destination_principal": "spiffe://cluster.local/ns/shop/sa/backend",
        "destination_service": "api.shop.svc.cluster.local",
        "destination_workload_namespace": "shop",
        "destination_cluster": "dc1",
        "connection_security_policy": "mutual_tls",
        "request_protocol": "http",
        "response_flags": "-",
    }
    by = "destination_workload", "destination_canonical_revision", "response_code"
    expected = {"api v2 418": apps.count("api"), "api-primary v1 200": apps.count("api-primary")}
    for reporter in ("source", "destination"):
        assert sums(text, REQUESTS, *by, reporter=reporter, **common) == expected
        sizes = sums(text, "istio_request_bytes_bucket", "le", reporter=reporter)
        assert (sizes["25"], sizes["50"], sizes["3600000"], sizes["+Inf"]) == (0, 20, 20, 20)
        assert sums(text, "istio_response_bytes_sum", reporter=reporter) == {"": 40}
    assert sums(text, REQUESTS, "source_version", reporter="source") == {"v7": 20}
    assert "istio_tcp" not in text


async def test_calls_that_reach_no_application_count(autojump_clock):
    denial = {"Kind": "service-intentions", "Name": "api_shop", "Sources": [{"Name": "web", "Action": "deny"}]}
    async with shop(AUTO, telemetry(), denial) as (mesh, scrape):
        for service in ("api_shop", "gone_shop"):
            await mesh.request(to=service)
        text = scrape()
    counts = sums(text, REQUESTS, "reporter", "destination_service_name", "response_code")
    assert counts == {"source api 403": 1, "destination api 403": 1, "source gone 503": 1}
    assert sums(text, REQUESTS, "destination_workload", "response_flags", response_code="503") == {"unknown UH": 1}


async def test_a_connection_counts_once_and_its_bytes_while_it_is_open(autojump_clock):
    def counts():
        text, names = scrape(), ("connections_opened", "connections_closed", "received_bytes", "sent_bytes")
        found = [sums(text, f"istio_tcp_{name}_total", "reporter") for name in names]
        assert all(totals["source"] == totals["destination"] for totals in found)
        return [totals["source"] for totals in found]

    async with shop(telemetry()) as (mesh, scrape):
        (await trio.open_tcp_stream(mesh.address, mesh.sidecar_ports["api"])).socket.close()  # like a health check
        request, response = b"ping / 1\r\n\r\n", b""  # not HTTP, but the application responds
        async with await trio.open_tcp_stream(mesh.address, mesh.upstream_ports["web", "api_shop"]) as stream:
            for number in (1, 2):
                await stream.send_all(request)
                await trio.sleep(1)
                response += await stream.receive_some()
                assert counts() == [1, 0, number * len(request), len(response)]
                await mesh.restart("web")
        await trio.sleep(1)
        assert counts() == [1, 1, 2 * len(request), len(response)]


async def test_metrics_follow_each_edit_of_the_telemetry(autojump_clock):
    async def after(*manifests):
        await mesh.apply(AUTO, *manifests)
        await mesh.request(to="api_shop")
        return scrape()

    tags = {"response_code": {"operation": "REMOVE"}, "team": {"value": "'a'"}}
    relabel = {"match": {"metric": "REQUEST_COUNT", "mode": "CLIENT"}, "tagOverrides": tags}
    async with shop() as (mesh, scrape):
        assert await after() == ""
        assert sums(await after(telemetry(namespace="shop")), REQUESTS, "reporter") == {"destination": 1}
        text = await after(telemetry(relabel, {"match": {"metric": "REQUEST_SIZE"}, "disabled": True}))
        assert {*sums(text, REQUESTS, "reporter", "response_code", "team")} == {
            "source (none) a",
            "destination 200 (none)",
        }
        assert "istio_request_bytes" not in text
        assert await after() == ""
        text = await after({"defaultProviders": {"metrics": ["prometheus"]}})
        assert sums(text, REQUESTS, "reporter") == {"source": 1, "destination": 1}


@pytest.mark.parametrize(
    ("pod", "labels"),
    [
        ("my-db", {}),
        ("my-db-0", {"statefulset.kubernetes.io/pod-name": "my-db-0"}),
        ("my-db-x7k2p", {"pod-template-generation": "1"}),
        ("my-db-5d8f-x7k2p", {"rollouts-pod-template-hash": "5d8f"}),
        ("my-db-29384756-x7k2p", {"job-name": "my-db-29384756"}),
    ],
)
def test_a_workload_has_no_name_that_changes_with_each_pod(pod, labels):
    meta, tags = instance_labels("shop", "default", pod, labels)
    assert instance_party("store_shop", meta, naming_tags(tags), "dc1").workload == "my-db"


def test_series_are_bounded_without_losing_calls_or_crowding_out_other_workloads(caplog):
    def call(service, callers, now):
        reporter = Reporter(service=service, party=Party(workload=service))
        for caller in callers:
            counts.requests(inbound_edge(reporter, ServiceRef(caller)), 503, None, "").add(1.0, 0, 0)
        increases = counts.take()
        assert len(increases) <= KEYS_MAX + 1
        series.add(increases, now)
        return [line for line in series.lines() if "_total" in line]

    counts, series, callers, room = IstioCounts(), IstioSeries(), KEYS_MAX + 10, LINES_MAX // 2 // 67
    text = "".join(call("busy", map(str, range(callers)), 0.0))
    assert sums(text, REQUESTS, "response_code") == {"503": room, "500": callers - room}
    assert sums(text, "mesh_istio_overflow_total") == {"": callers - room}
    assert "so busy counts peers as `other`" in caplog.text
    assert sums("".join(call("quiet", ["web"], IDLE_S)), REQUESTS, "source_workload") == {"web": 1}


async def test_a_stream_counts_with_its_whole_duration(autojump_clock):
    async with shop(AUTO, telemetry()) as (mesh, scrape):
        for app in mesh.apps.values():
            app.headers, app.body_delay_s = {"content-type": "text/event-stream"}, 3.0
        await mesh.request(to="api_shop")
        durations_ms = sums(scrape(), "istio_request_duration_milliseconds_sum", "reporter")
        assert sum(row.counts.total_ms for row in mesh.tables.counted()) < 100
    assert durations_ms == pytest.approx({"source": 3000, "destination": 3000}, abs=100)
