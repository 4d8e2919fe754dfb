"""Real workers that keep their connections through upgrades of their agent."""

import logging
import os
import re
import shutil
import signal
import time

import msgspec
import pytest
import trio
from msgspec.structs import replace

from agent.api.local.workers import list_workers, replaced_rows
from agent.cli.local.workers import _state
from agent.dataplane.control import Describe, Ping, Retain
from agent.diagnosis.checks.cluster import Proxies, check_proxies
from agent.host.workers import replaced as replaced_module
from agent.host.workers.edges import TrafficMemory
from agent.host.workers.groups import HostWorkers
from agent.system.runtime import Runtime
from mesh.errors import Unreachable
from mesh.proxy.sidecar_config import WorkerConfig
from mesh.wire import encode
from tests.agent.host.workers.upgraded_host import OUTBOUND, RESPONSE, echoes, total
from tests.support import crashes
from tests.support.agents.clusters import until
from tests.support.agents.processes import gone
from tests.support.agents.workers import REPOSITORY, WorkerProcess, metrics_text
from tests.support.host.deadlines import DEADLINE_S
from tests.tools.record_release import RELEASES, run_in_release

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.filterwarnings("ignore::ResourceWarning")]

ROLLBACK = """
import pathlib, sys, trio
from agent.host.workers.supervisor import WorkerSupervisor
from agent.system.runtime import Runtime
from mesh.proxy.sidecar_config import WorkerConfig
from mesh.wire import Codec
async def main():
    supervisor = WorkerSupervisor(runtime=Runtime(seed=1), data_dir=pathlib.Path({!r}))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.run)
        await supervisor.configure(Codec(WorkerConfig).decode(sys.stdin.buffer.read()))
        print(supervisor.pid, *(worker.pid for worker in supervisor.replaced if worker.is_retained))
        nursery.cancel_scope.cancel()
trio.run(main)
"""


def reasons(workers):
    return {row["Pid"]: row["Replaced"]["DrainReason"] for row in replaced_rows(workers)}


def hints(workers):
    return list(check_proxies(msgspec.convert({"Problems": [], "ReplacedWorkers": replaced_rows(workers)}, Proxies)))


async def test_a_connection_outlives_two_upgrades_and_a_restart_but_not_a_third_upgrade(host):
    async with host.agent():
        first, oldest = await host.connect()
    async with host.agent("B", drain_time_s=0.0) as workers:
        second, older = await host.connect()
        assert reasons(workers) == {oldest: ""}
    for _restart in range(2):
        async with host.agent("C", drain_time_s=0.0) as workers:
            assert {row["Pid"]: row["Replaced"]["Upgrades"] for row in replaced_rows(workers)} == {oldest: 2, older: 1}
            assert [await echoes(first), await echoes(second)] == [True, True]
    async with host.agent("D", drain_time_s=0.0):
        await gone(oldest)
        assert [await echoes(first), await echoes(second)] == [False, True]


@pytest.mark.parametrize("options", [{"has_drain_time": True}, {"revision": 1}], ids=str)
@pytest.mark.parametrize("is_retained", [False, True])
async def test_an_explicit_drain_time_or_a_security_fix_closes_the_connections(host, options, is_retained):
    async with host.agent():
        stream, pid = await host.connect()
    if is_retained:
        async with host.agent("B"):
            pass
    async with host.agent("C", drain_time_s=0.0, **options):
        await gone(pid)
    assert not await echoes(stream)


async def test_other_code_in_the_same_folder_closes_the_connections(host, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    async with host.agent():
        _stream, pid = await host.connect()
    monkeypatch.setattr("agent.host.workers.adoption.worker_code", lambda: "changed")
    async with host.agent(drain_time_s=0.0):
        await gone(pid)
    assert "changed in place" in caplog.text


@pytest.mark.parametrize("action", ["replace_workers", "dismiss"])
async def test_a_replacement_or_the_removal_of_its_gateway_drains_a_retained_worker(host, action):
    async with host.agent(group="edge"):
        _stream, pid = await host.connect()
    async with host.agent("B", group="edge", drain_time_s=0.0) as workers:
        assert [row["Gateway"] for row in replaced_rows(workers)] == ["edge"]
        await getattr(host.supervisor, action)()
        await gone(pid)


async def test_a_leave_drains_a_retained_worker(host, monkeypatch):
    monkeypatch.setattr("agent.host.workers.supervisor.DRAIN_TIMEOUT_S", 0.0)
    async with host.agent():
        _stream, pid = await host.connect()
    async with host.agent("B") as workers:
        await workers.stop(drain=True)
        await gone(pid)


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_the_end_of_a_retention_reaches_a_worker_whose_control_connection_is_down(host, monkeypatch, is_leaving):
    monkeypatch.setattr("agent.host.workers.supervisor.DRAIN_TIMEOUT_S", 0.0)
    async with host.agent():
        _stream, pid = await host.connect()
    async with host.agent("B", drain_time_s=0.0) as workers:
        monkeypatch.setattr(replaced_module, "RECONNECT_S", 2.0)
        workers.replaced[0].client.close()
        await (workers.stop(drain=True) if is_leaving else workers.replace_workers())
        await gone(pid)


async def test_a_draining_worker_is_listed_with_its_connections_and_its_time_left(host):
    old = await host.start_worker_of(RELEASES[-1])
    streams = [await trio.open_tcp_stream(host.address, OUTBOUND) for _ in range(2)]
    assert [await echoes(stream) for stream in streams] == [True, True]
    # The second agent finds the drain in progress.
    for drain_time_s, reason in ((600.0, "proxy_drain_time is set"), (9000.0, "it was replaced")):
        async with host.agent(drain_time_s=drain_time_s, has_drain_time=True) as workers:
            await until(lambda: [row["Replaced"]["Connections"] for row in replaced_rows(workers)] == [4])
            _current, row = await list_workers(workers)
            assert row["Pid"] == old.pid
            assert 0 < row["Replaced"]["SecondsLeft"] <= 600
            expected = rf"replaced; runs \S+ for 4 connections; draining, resets them in \w+: {reason}"
            assert re.fullmatch(expected, _state(row))
            (hint,) = hints(workers)
            assert "still carry 4 connections, and are draining" in hint.text
            assert re.search(r"resets those connections in \d+m", hint.fix)
    async with host.agent() as workers:
        await streams[0].aclose()
        await until(lambda: replaced_rows(workers)[0]["Replaced"]["Connections"] == 2)
        await streams[1].aclose()
        await until(lambda: not replaced_rows(workers))
    await trio.to_thread.run_sync(old.close)


async def test_a_worker_that_the_operator_has_replaced_is_listed_while_it_drains(host):
    async with host.agent(drain_time_s=300.0) as workers:
        _stream, pid = await host.connect()
        await workers.replace_workers()
        (row,) = replaced_rows(workers)
        assert (row["Pid"], row["Listeners"], row["Replaced"]["DrainReason"]) == (pid, 0, "it was replaced")
        assert 0 < row["Replaced"]["SecondsLeft"] <= 300


async def test_a_draining_worker_counts_each_upgrade_and_keeps_its_deadline(host):
    async with host.agent():
        _stream, _pid = await host.connect()
    deadlines = []
    for version, upgrades in (("B", 1), ("C", 2), ("D", 3), ("D", 3), ("E", 4)):
        async with host.agent(version) as workers:
            await until(lambda: len(workers.replaced) == 1)
            (row,) = replaced_rows(workers)
            assert (row["Replaced"]["Upgrades"], "SecondsLeft" in row["Replaced"]) == (upgrades, upgrades > 2)
            deadlines.append(workers.replaced[0].drains_until_s)
    assert deadlines[3:] == pytest.approx([deadlines[2]] * 2, abs=0.001)


@pytest.mark.parametrize("group", ["", "edge"])
async def test_the_list_waits_for_the_adoption_and_has_the_workers_that_await_a_replacement(
    host, nursery, monkeypatch, group
):
    async with host.agent(group=group):
        pid = host.supervisor.pid
    monkeypatch.setattr("agent.host.workers.adoption.worker_code", lambda: "changed")
    options = {"exit_with_agent": False, "workers": 1, "drain_time_s": 600.0, "clock_ahead_s": float}
    workers = HostWorkers(runtime=Runtime(seed=1), data_dir=host.folder, broker=None, before_drain=None, **options)
    if group:
        await nursery.start(workers.sidecars.run)
    with monkeypatch.context() as patch:
        patch.setattr("agent.api.local.workers.ADOPTION_WAIT_S", 0.05)
        with pytest.raises(Unreachable, match="still adopting"):
            await list_workers(workers)
    nursery.start_soon((workers.add(group, group) if group else workers.sidecars).run)
    assert [(row["Pid"], _state(row)) for row in await list_workers(workers)] == [(pid, "being replaced")]


async def test_a_worker_keeps_its_connections_through_a_rollback(host):
    async with host.agent():
        stream, pid = await host.connect()
    script = ROLLBACK.format(str(host.folder))
    output = await trio.to_thread.run_sync(run_in_release, RELEASES[-1], script, encode(host.config))
    successor, retained = map(int, output.split())
    host.pids.add(successor)
    assert (retained, await echoes(stream)) == (pid, True)
    async with host.agent() as workers:
        assert reasons(workers)[pid] == ""
        assert await echoes(stream)


async def test_a_connection_outlives_the_certificates_of_its_retained_worker(host):
    async with host.agent():
        renewed, expiry_s = host.config, time.time() + 10
        leaves = [host.authority.leaf(sidecar.service, not_after_s=expiry_s) for sidecar in renewed.sidecars]
        sidecars = [
            replace(sidecar, certificate_chain_pem=chain, private_key_pem=key)
            for sidecar, (chain, key) in zip(renewed.sidecars, leaves, strict=True)
        ]
        await host.supervisor.configure(replace(renewed, sidecars=tuple(sidecars)))
        stream, _pid = await host.connect()
    async with host.agent("B"):
        logged = (host.folder / "worker.log").read_text()
        await trio.sleep(max(0.0, expiry_s + 2 - time.time()))
    async with host.agent("C") as workers:
        assert await echoes(stream)
        assert "has expired" not in (host.folder / "worker.log").read_text().removeprefix(logged)
        assert [hint.code for hint in hints(workers)] == ["old-workers"]


async def test_http_that_is_relayed_as_tcp_is_asked_to_reconnect(host):
    async def exchange():
        await stream.send_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n")
        return await stream.receive_some()

    async with host.agent():
        stream = await trio.open_tcp_stream(host.address, OUTBOUND)
        assert await exchange() == RESPONSE
    async with host.agent("B"):
        assert b"connection: close" in (await exchange()).lower()


async def test_a_worker_that_no_agent_can_find_drains_by_itself(host):
    async with host.agent():
        _stream, _pid = await host.connect()
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        worker.path.unlink()
    await until(lambda: "its control socket was removed" in (host.folder / "worker.log").read_text())


async def test_a_worker_drains_by_itself_once_its_files_are_gone(host):
    installed = host.folder / "installed"
    for package in ("agent", "mesh"):
        shutil.copytree(REPOSITORY / package, installed / package)
    worker = WorkerProcess(host.folder, checkout=installed)
    host.pids.add(worker.pid)
    worker.configure(host.config)
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    worker.ask(Retain(agent_code="B", idle_s=0.0))
    assert not worker.ask(Ping()).retention.drain_reason
    shutil.rmtree(installed)
    await until(lambda: "files of its version" in worker.ask(Ping()).retention.drain_reason)
    assert worker.counter("mesh_worker_connections_open") == 2
    assert await echoes(stream)
    await stream.aclose()
    await trio.to_thread.run_sync(worker.close)


async def test_the_agent_reconnects_to_a_retained_worker_and_kills_one_that_hangs(host, monkeypatch):
    async with host.agent():
        _stream, pid = await host.connect()
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        worker.client.close()
        await until(lambda: not worker.client.over.is_set())
        assert not (await worker.client.call(Ping(), timeout_s=DEADLINE_S)).retention.drain_reason
        monkeypatch.setattr(replaced_module, "HUNG_S", 0.2)
        crashes.allow("killing proxy worker process")
        await worker.client.call(Ping(), timeout_s=DEADLINE_S)
        os.kill(pid, signal.SIGSTOP)
        await gone(pid)
        await until(lambda: not replaced_rows(workers))


async def test_a_query_during_a_reconnect_does_not_end_the_retention(host):
    async with host.agent():
        _stream, _pid = await host.connect()
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        worker.client.close()
        while worker.client.over.is_set():
            await trio.lowlevel.checkpoint()
        assert not (await worker.client.call(Ping(), timeout_s=DEADLINE_S)).retention.drain_reason


async def test_a_retained_worker_drops_unused_proxies_and_its_traffic_counts_until_it_exits(host):
    async with host.agent() as workers:
        stream, pid = await host.connect()
        await (await host.connect())[0].aclose()
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        text = "".join(await workers.stats())
        description = (await worker.client.call(Describe(), timeout_s=DEADLINE_S)).description
        assert {certificate.service for certificate in description.certificates} == {"web", "api"}
        assert (total(text, "mesh_workers"), total(text, "mesh_worker_connections_open")) == (1, 2)
        assert total(text, "envoy_cluster_membership_total") == total(
            await metrics_text(host.supervisor.workers[0]), "envoy_cluster_membership_total"
        )
        (listener,) = await TrafficMemory(workers, replaced=lambda: workers.replaced).observed(60.0)
        assert [(edge.source, edge.open) for edge in listener.edges] == [("web", 1)]
        assert await echoes(stream)
        await stream.aclose()
        await gone(pid)
        text = "".join(await workers.stats())
        assert total(text, "envoy_listener_downstream_cx_total") == 4
        assert total(text, "mesh_worker_connections_open") == 0
        await until(lambda: not replaced_rows(workers))


async def test_a_worker_without_connections_exits_at_its_replacement(host):
    host.config = WorkerConfig(0)
    async with host.agent():
        pid = host.supervisor.pid
    async with host.agent("B"):
        await gone(pid)
