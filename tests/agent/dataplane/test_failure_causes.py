"""A caller's sidecar counts the causes of failed calls that `mesh check` and `mesh stat` report."""

import pytest
import trio

from agent.dataplane.telemetry.traffic_metrics import count_calls
from mesh.proxy.sidecar_config import LimitsConfig
from tests.agent.dataplane.own_sidecars import until_end


def counts_of(world):
    return [one.counts for one in count_calls(world.tables._acceptors.values())]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        pytest.param(bytes.fromhex("0000000804d2162f"), [(1, 1, 1)], id="PostgreSQL"),
        pytest.param(b"*1\r\n$4\r\nPING\r\n", [(1, 1, 1)], id="Redis"),
        pytest.param(b"GET key\r\n", [(1, 1, 1)], id="Redis inline"),
        pytest.param(b"\x16\x03\x01\x02\x00\x01", [(1, 1, 1)], id="TLS"),
        pytest.param(b"GET / HTTP/1.1\r\nbad header\r\n\r\n", [], id="malformed HTTP"),
    ],
)
async def test_another_protocol_on_an_http_upstream_is_a_failed_call(world_of, data, expected):
    world = world_of(target={"service": "api"})
    caller = await world.connect()
    await caller.send_all(data)
    assert (await until_end(caller))[0].startswith(b"HTTP/1.1 400")
    assert [(one.requests, one.failed, one.not_http) for one in counts_of(world)] == expected


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_calls_that_the_circuit_breaker_rejects_are_counted(autojump_clock, world_of, protocol):
    limits = LimitsConfig(connections_max=1, pending_requests_max=0)
    world = world_of(protocol=protocol, target={"service": "api", "limits": limits})
    for _ in range(3):
        await (await world.connect()).send_all(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
        await trio.sleep(0.1)
    assert [(one.failed, one.overflowed) for one in counts_of(world)] == [(2, 2)]
