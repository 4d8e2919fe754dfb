"""The registrations that killed processes leave behind, on a real agent with a simulated clock and kernel."""

import json
from functools import partial

import pytest
import trio

from mesh.workloads.lifecycle.applications import SUPERSEDED_MAX
from mesh.workloads.unit_failure import UnitFailure
from mesh.workloads.units import UnitDefinition
from tests.sim.tenant_host import ANY, OPERATOR, SharedHost

pytestmark = [pytest.mark.slow, pytest.mark.sources]

TEMPLATE = UnitDefinition(service="worker", is_port_instance=True)


async def register(host, service_id, port, name="worker", **fields):
    body = {"ID": service_id, "Name": name, "Port": port, "Check": {"TTL": "1h", "Status": "passing"}, **fields}
    await host.call(OPERATOR, "PUT", "/v1/agent/service/register", body)
    await host.settle()


async def listed(host, path="service/worker"):
    return {row["Service"]["ID"] for row in json.loads(await host.call(OPERATOR, "GET", f"/v1/health/{path}"))}


async def start(host, port):
    host.root.add(name := f"worker@{port}", TEMPLATE)
    host.kernel.listen(name, ANY, port, 1001, host.root.units[name].cgroup.inode)
    await host.settle()
    return host.root.units[name]


async def report_stop(host, unit):
    await host.call(OPERATOR, "PUT", f"/v1/agent/workload/{unit.id}/drain")


async def kill(host, unit):
    """End a run without a deregistration, and start the next."""
    await report_stop(host, unit)
    await start_again(host, unit)


async def start_again(host, unit):
    await trio.sleep(1)
    unit.last_failure, unit.started_at = UnitFailure(result="signal", exit_status=9), host.runtime.unix_time_s()
    unit.restart()
    await host.settle()


async def test_a_killed_instance_of_a_template_is_unlisted(autojump_clock, tmp_path):
    async with SharedHost(tmp_path, ()).running() as host:
        unit, _ = await start(host, 9001), await start(host, 9002)
        await register(host, "killed", 9001)
        await register(host, "other", 9002)
        await kill(host, unit)
        await register(host, "next", 9001)
        assert await listed(host) == {"next", "other"}


@pytest.mark.parametrize("is_read_late", [False, True])
async def test_a_run_that_is_killed_while_it_registers_is_unlisted(autojump_clock, tmp_path, is_read_late):
    async with SharedHost(tmp_path, ()).running() as host:
        unit = await start(host, 9001)
        await register(host, "first", 9001)
        await kill(host, unit)
        steps = partial(register, host, "killed", 9001), partial(report_stop, host, unit)
        async with trio.open_nursery() as nursery:
            for step in reversed(steps) if is_read_late else steps:
                nursery.start_soon(step)
                await trio.sleep(0.001)
        await start_again(host, unit)
        await host.call(OPERATOR, "PUT", "/v1/agent/check/warn/service:killed")  # while it is linked
        await register(host, "next", 9001)
        assert await listed(host) == {"next"}


async def test_a_registration_stays_listed_if_it_gets_its_own_sidecar_later(autojump_clock, tmp_path):
    async with SharedHost(tmp_path, ()).running() as host:
        unit = await start(host, 9001)
        await register(host, "killed", 9001)
        proxy = {"DestinationServiceName": "worker", "DestinationServiceID": "killed"}
        await register(host, "proxy", 21999, "worker-sidecar-proxy", Kind="connect-proxy", Proxy=proxy)
        await kill(host, unit)
        await register(host, "next", 9001)
        assert await listed(host) == {"killed", "next"}


async def test_a_crash_loop_on_random_ports_leaves_one_instance_and_few_registrations(autojump_clock, tmp_path):
    ids = {port: f"run-{port}" for port in range(9000, 9003 + SUPERSEDED_MAX)}
    async with SharedHost(tmp_path, ()).running() as host:
        host.root.add("worker", UnitDefinition(service="worker", is_port_registered=True))
        unit = host.root.units["worker"]
        await host.settle()
        for port, service_id in ids.items():
            host.kernel.programs.clear()
            await kill(host, unit)
            host.kernel.listen("worker", ANY, port, 1001, unit.cgroup.inode)
            await register(host, service_id, port)
            assert await listed(host) == {service_id}
        local = json.loads(await host.call(OPERATOR, "GET", "/v1/agent/services"))
        assert local.keys() - {"worker-sidecar-proxy"} == {*list(ids.values())[2:]}
