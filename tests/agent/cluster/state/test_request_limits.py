"""How many requests a server takes, and what it says to those beyond."""

import pytest
import trio

from agent.cluster.state.request_limits import CallRate, RequestLimits
from agent.common.config.values import Limits
from agent.common.rpc.calls import ApplyCall, ReadCall
from agent.common.telemetry import Metrics
from mesh.errors import Overloaded, Throttled
from mesh.model.command import AuditReport, KvSet
from mesh.model.query import GetKv, ReadOptions

READ, WRITE = ReadCall(GetKv("k"), ReadOptions()), ApplyCall(KvSet("k"))
LIMITS = Limits(request_mode="enforcing", read_rate=0.5, write_rate=0.1)


def refusals(limits: RequestLimits, call: object, times: int) -> list[type[Exception]]:
    found = []
    for _ in range(times):
        try:
            limits.check_call(call)
        except (Throttled, Overloaded) as error:
            found.append(type(error))
    return found


async def test_a_server_allows_a_burst_of_ten_seconds_and_then_the_rate(autojump_clock):
    leads = False
    metrics = Metrics(lambda: 0.0)
    limits = RequestLimits(LIMITS, metrics, is_leader=lambda: leads)
    assert refusals(limits, READ, 7) == [Throttled] * 2
    assert refusals(limits, WRITE, 2) == [Throttled]
    leads = True
    assert refusals(limits, WRITE, 1) == [Overloaded]
    assert refusals(limits, READ, 1) == [Throttled]
    assert refusals(limits, ApplyCall(AuditReport(1, 1, "s", 1)), 9) == []
    await trio.sleep(4)
    assert refusals(limits, READ, 3) == [Throttled]
    assert 'rate_limit_exceeded{limit_type="global/write",mode="enforcing",op="KvSet"} 2' in metrics.prometheus_text()


@pytest.mark.parametrize("changed", [{"request_mode": "permissive"}, {"request_mode": "disabled"}, {"read_rate": -1}])
async def test_a_reload_changes_limits(autojump_clock, changed):
    values = {"request_mode": "enforcing", "read_rate": 0.1, "write_rate": 0.1}
    limits = RequestLimits(Limits(**values), Metrics(lambda: 0.0), is_leader=lambda: False)
    assert refusals(limits, READ, 3) == [Throttled] * 2
    limits.reload(Limits(**values | changed))
    assert refusals(limits, READ, 3) == []


async def test_a_rate_of_zero_lets_only_the_burst_through(autojump_clock):
    rate = CallRate(0, 2)
    assert [rate.take() for _ in range(3)] == [True, True, False]
    await trio.sleep(1e6)
    assert not rate.take()
    rate.change(1, 1)
    assert [rate.take(), rate.take()] == [True, False]
