"""Metrics reach collectors in the forms that these read, and a collector that is away holds nobody up."""

import random
import socket

import pytest
import trio
import trio.testing

from agent.common.telemetry import Metrics, senders
from agent.common.telemetry.names import MetricNames
from agent.common.telemetry.senders import PACKET_BYTES_MAX, MetricSender


def some_metrics() -> Metrics:
    metrics = Metrics(lambda: 0.0, MetricNames(hostname="vm", rules=("-consul.dns",)))
    metrics.gauge("consul.members.servers", lambda: 3, datacenter="dc1")
    return metrics


def count_some(metrics: Metrics) -> None:
    metrics.count("consul.rpc.query")
    metrics.count("consul.dns.dropped")
    metrics.sample("consul.api.http", 0.25, method="GET", path="v1 x")


@pytest.mark.parametrize(
    ("protocol", "options", "lines"),
    [
        ("statsd", {}, ["consul.vm.members.servers.dc1:3.000000|g", "consul.rpc.query:1.000000|c",
                        "consul.api.http.GET.v1_x:0.250000|ms"]),
        ("dogstatsd", {"hostname": "vm", "tags": ("team:web", "x")},
         ["consul.members.servers:3|g|#team:web,x,datacenter:dc1", "consul.rpc.query:1|c|#team:web,x",
          "consul.api.http:0.25|ms|#team:web,x,method:GET,path:v1_x"]),
    ],
)  # fmt: skip
async def test_packets_have_the_collectors_format(autojump_clock, nursery, protocol, options, lines):
    metrics = some_metrics()
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as collector:
        await collector.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{collector.getsockname()[1]}"
        nursery.start_soon(MetricSender(metrics, protocol, address, random.Random(1), **options).run)
        received = (await collector.recv(2000)).decode()
        count_some(metrics)
        received += (await collector.recv(2000)).decode()
        assert received.splitlines() == lines
        for _ in range(200):
            metrics.count("consul.rpc.query")
        packets = [await collector.recv(65_000) for _ in range(5)]
        assert max(map(len, packets)) <= PACKET_BYTES_MAX
        assert all(packet.endswith(b"\n") for packet in packets)


async def test_collectors_are_added_and_removed_independently():
    metrics = some_metrics()
    with metrics.tapped(1) as first:
        with metrics.tapped(1):
            pass
        metrics.count("consul.rpc.query")
        assert len(first) == 1


async def test_a_stream_reconnects_when_its_collector_is_back(autojump_clock, nursery, caplog, monkeypatch):
    monkeypatch.setattr(senders, "EVENTS_MAX", 10)
    metrics = some_metrics()
    listener = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener[0].socket.getsockname()[1]
    nursery.start_soon(MetricSender(metrics, "statsite", f"127.0.0.1:{port}", random.Random(1)).run)
    stream = await listener[0].accept()
    assert await stream.receive_some() == b"consul.vm.members.servers.dc1:3.000000|g\n"
    await stream.aclose()
    await listener[0].aclose()
    await trio.sleep(60)
    for _ in range(100_000):  # nobody takes them, nobody waits
        metrics.count("consul.rpc.query")
    assert [record.getMessage().partition(": ")[0] for record in caplog.records if record.name == "mesh.telemetry"] == [
        f"cannot send metrics to statsite at 127.0.0.1:{port}"
    ]
    again = await trio.open_tcp_listeners(port, host="127.0.0.1")
    stream = await again[0].accept()
    assert (await stream.receive_some()).startswith(b"consul.vm.members.servers.dc1")
    await stream.aclose()
    await again[0].aclose()
