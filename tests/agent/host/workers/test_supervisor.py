"""The supervisor with real worker processes: started, fed, taken over, restarted, replaced, drained."""

import logging
import os
import shutil
import signal
import stat
import sys

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from agent.dataplane.io.sockets import listen
from agent.host.workers import place as place_module
from agent.host.workers import supervisor as supervisor_module
from agent.host.workers.supervisor import WorkerSupervisor
from agent.system.runtime import Runtime
from mesh.errors import Refused, Unreachable
from mesh.proxy.sidecar_config import ListenerKey, OutboundListener, TargetConfig, WorkerConfig
from tests.support import crashes
from tests.support.agents.clusters import until
from tests.support.agents.processes import gone, is_alive
from tests.support.agents.workers import Authority, metrics_text
from tests.support.crashes.logs import log_file
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import loopback_address

EMPTY = WorkerConfig(version=0)

# Workers that outlive their agent are the point here: their process objects are dropped while they run.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


@pytest.fixture
def reaper():
    """Kills the workers that a test leaves running."""
    pids: list[int] = []
    yield pids
    for pid in pids:
        if is_alive(pid):
            os.kill(pid, signal.SIGKILL)


def new(tmp_path, **options) -> WorkerSupervisor:
    crashes.watch(log_file(tmp_path / "worker.log"))
    return WorkerSupervisor(runtime=Runtime(seed=1), data_dir=tmp_path, **options)


async def test_worker_starts_with_the_first_configuration_and_is_fed_by_acknowledged_versions(
    tmp_path, nursery, reaper
):
    supervisor = new(tmp_path)
    assert not supervisor.fresh  # it has not looked yet: a worker may be serving
    looked = trio.Event()
    supervisor.subscribe(looked.set)
    await nursery.start(supervisor.run)
    await looked.wait()
    assert supervisor.fresh
    assert not supervisor.running
    assert await supervisor.stats() == ""
    with trio.fail_after(DEADLINE_S):
        await supervisor.configure(EMPTY)
    reaper.append(supervisor.pid)
    assert supervisor.starts == 1
    assert not supervisor.fresh
    assert "envoy_server_live 1" in await supervisor.stats()
    assert stat.S_IMODE((tmp_path / "workers").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "worker.log").stat().st_mode) == 0o600
    assert os.getsid(supervisor.pid) == supervisor.pid != os.getsid(0)

    bad = Authority().two_hops(outbound_port=7, inbound_port=7, app_port=8080, address=loopback_address(), version=0)
    bad = WorkerConfig(version=0, sidecars=(bad.sidecars[0], bad.sidecars[0]))
    with pytest.raises(Refused, match="appears twice"):
        await supervisor.configure(bad)
    await supervisor.configure(EMPTY)  # the refusal broke nothing


async def test_a_dead_worker_is_replaced_and_gets_the_last_accepted_configuration(tmp_path, nursery, reaper):
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    changes = []
    address = loopback_address()
    config = Authority().two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, address=address, version=0)
    with trio.fail_after(DEADLINE_S):
        await supervisor.configure(config)
    first = supervisor.pid
    supervisor.subscribe(lambda: supervisor.pid and changes.append(supervisor.pid))
    os.kill(first, signal.SIGKILL)
    with trio.fail_after(20):
        while not changes:
            await trio.sleep(0.02)
    reaper.append(supervisor.pid)
    assert supervisor.pid not in (0, first)
    assert supervisor.starts == 2
    stream = await trio.open_tcp_stream(address, 9191)  # its listeners are back
    await stream.aclose()


async def test_a_port_moves_between_sidecars_and_is_released_when_unused(tmp_path, nursery, reaper):
    supervisor = new(tmp_path, workers=2)
    await nursery.start(supervisor.run)
    address, authority = loopback_address(), Authority()
    leaf, target = authority.leaf("web"), TargetConfig("api", (authority.spiffe_id("api"),))

    def sidecar(name, *ports):
        outbound = [OutboundListener(address, port, target) for port in ports]
        return authority.sidecar(name, outbound=outbound, leaf=leaf)

    with trio.fail_after(30):
        for sidecars, served in (
            ((sidecar("a", 7001), sidecar("b", 7002)), {7001, 7002}),
            ((sidecar("a", 7001), sidecar("b", 7002), sidecar("c", 7003)), {7001, 7002, 7003}),
            ((sidecar("a", 7002), sidecar("b", 7001), sidecar("c", 7003)), {7001, 7002, 7003}),
            ((sidecar("b", 7001, 7003),), {7001, 7003}),
            ((sidecar("b", 7001, 7003), sidecar("a", 7002)), {7001, 7002, 7003}),
        ):
            assert not await supervisor.configure(WorkerConfig(0, sidecars))
            reaper[:] = [worker.pid for worker in supervisor.workers]
            for port in (7001, 7002, 7003):
                assert supervisor.listens(port) == (port in served)
                if port in served:
                    await (await trio.open_tcp_stream(address, port)).aclose()
                else:
                    listen(ListenerKey(address, port)).close()


async def test_worker_outlives_its_agent_and_the_next_agent_takes_it_over(tmp_path, reaper):
    async with trio.open_nursery() as agent:
        supervisor = new(tmp_path)
        await agent.start(supervisor.run)
        with trio.fail_after(DEADLINE_S):
            await supervisor.configure(EMPTY)
            await supervisor.configure(EMPTY)
        pid = supervisor.pid
        reaper.append(pid)
        agent.cancel_scope.cancel()  # as a crash does: nothing is said to the worker
    assert is_alive(pid)
    (tmp_path / "workers" / "99.sock").touch()  # and a dead socket of some earlier worker
    async with trio.open_nursery() as agent:
        supervisor = new(tmp_path)
        await agent.start(supervisor.run)
        with trio.fail_after(DEADLINE_S):
            while not supervisor.running:
                await trio.sleep(0.01)
        assert supervisor.pid == pid
        assert supervisor.starts == 0
        assert not supervisor.fresh  # it serves what its last agent said
        await supervisor.configure(EMPTY)
        assert [path.name for path in supervisor._directory.sockets()] == ["1.sock"]
        await supervisor.stop(drain=True)
        await gone(pid)


async def test_a_worker_exits_when_its_control_socket_is_gone(tmp_path, reaper):
    async with trio.open_nursery() as agent:
        supervisor = new(tmp_path)
        await agent.start(supervisor.run)
        with trio.fail_after(DEADLINE_S):
            await supervisor.configure(EMPTY)
        pid = supervisor.pid
        reaper.append(pid)
        shutil.rmtree(tmp_path / "workers")
        await supervisor.configure(EMPTY)  # while it has an agent, nothing is lost
        agent.cancel_scope.cancel()
    await gone(pid)


async def test_a_deleted_worker_directory_is_recreated_for_replacements_that_the_next_agent_finds(
    tmp_path, nursery, reaper, monkeypatch
):
    monkeypatch.setattr(supervisor_module, "FILES_INTERVAL_S", 0.1)
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    with trio.fail_after(30):
        await supervisor.configure(EMPTY)
        first = supervisor.pid
        reaper.append(first)
        shutil.rmtree(tmp_path / "workers")
        await gone(first)  # it has a successor
        second = supervisor.pid
        reaper.append(second)
        assert [path.name for path in supervisor._directory.sockets()] == ["2.sock"]
        shutil.rmtree(tmp_path / "workers")
        os.kill(second, signal.SIGKILL)
        while supervisor.pid in (0, second):
            await trio.sleep(0.02)
        reaper.append(supervisor.pid)


async def test_an_orphaned_worker_leaves_its_successors_socket_alone(tmp_path, nursery, reaper):
    async with trio.open_nursery() as agent:
        first, second = new(tmp_path), new(tmp_path)
        await agent.start(first.run)
        with trio.fail_after(DEADLINE_S):
            await first.configure(EMPTY)
        pid = first.pid
        reaper.append(pid)
        shutil.rmtree(tmp_path / "workers")
        (tmp_path / "workers").mkdir()
        await nursery.start(second.run)
        with trio.fail_after(DEADLINE_S):
            await second.configure(EMPTY)
        reaper.append(second.pid)
        agent.cancel_scope.cancel()
    await gone(pid)
    assert (tmp_path / "workers" / "1.sock").is_socket()


async def test_a_worker_of_another_build_serves_until_it_is_replaced(tmp_path, nursery, reaper, monkeypatch):
    address = loopback_address()
    config = Authority().two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, address=address, version=0)
    async with trio.open_nursery() as agent:
        supervisor = new(tmp_path)
        await agent.start(supervisor.run)
        with trio.fail_after(DEADLINE_S):
            await supervisor.configure(config)
        old = supervisor.pid
        reaper.append(old)
        agent.cancel_scope.cancel()
    monkeypatch.setattr("agent.host.workers.adoption.worker_code", lambda: "of another build")
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    with trio.fail_after(DEADLINE_S):
        while not supervisor.running:
            await trio.sleep(0.01)
        assert not supervisor.fresh  # so nobody hands over a part of the picture
        assert supervisor.pid == 0
        await (await trio.open_tcp_stream(address, 9191)).aclose()
        await supervisor.configure(config)
        reaper.append(supervisor.pid)
        assert supervisor.pid not in (0, old)
        await (await trio.open_tcp_stream(address, 9191)).aclose()
        await gone(old)
    await supervisor.configure(config)


async def test_worker_of_dev_mode_ends_with_its_agent_and_leaves_its_ports_to_the_next(nursery, reaper):
    address = loopback_address()
    config = Authority().two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, address=address, version=0)
    async with trio.open_nursery() as agent:
        supervisor = WorkerSupervisor(runtime=Runtime(seed=1), data_dir=None)
        await agent.start(supervisor.run)
        with trio.fail_after(DEADLINE_S):
            await supervisor.configure(config)
        pid = supervisor.pid
        reaper.append(pid)
        await supervisor.stop(drain=False)
        listen(ListenerKey(address, 9191)).close()
    assert not supervisor._directory.path.exists()
    await gone(pid)


async def test_a_configuration_that_a_drain_overtakes_is_no_failure(tmp_path, nursery, reaper, caplog):
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    await supervisor.configure(EMPTY)
    reaper.append(supervisor.pid)
    (worker,) = supervisor.workers
    slot = place_module.WorkerSlot(0, worker)
    await supervisor.dismiss()
    await worker.client.over.wait()
    slot.give_up(worker, "the control connection to the worker has ended")
    assert not worker.failure
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def paused_worker(tmp_path, nursery, reaper):
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    with trio.fail_after(DEADLINE_S):
        await supervisor.configure(EMPTY)
    reaper.append(supervisor.pid)
    os.kill(supervisor.pid, signal.SIGSTOP)
    return supervisor, supervisor.pid


async def test_hung_worker_is_killed_and_replaced(tmp_path, nursery, reaper, monkeypatch, caplog):
    monkeypatch.setattr(supervisor_module, "PING_INTERVAL_S", 0.1)
    monkeypatch.setattr(supervisor_module, "PING_TIMEOUT_S", 0.5)
    monkeypatch.setattr(place_module, "CALL_TIMEOUT_S", 0.5)
    caplog.set_level(logging.INFO)
    supervisor, hung = await paused_worker(tmp_path, nursery, reaper)
    await until(lambda: supervisor.pid not in (0, hung))
    reaper.append(supervisor.pid)
    await gone(hung)
    killed = f"killing proxy worker process {hung}, unless it has exited: the worker did not reply to Ping within 0.5 s"
    assert caplog.messages.index(f"started worker {supervisor.pid}") < caplog.messages.index(killed)


async def test_hung_worker_is_killed_if_the_agent_has_no_configuration(tmp_path, nursery, reaper, monkeypatch, caplog):
    former = new(tmp_path)
    await nursery.start(former.run)
    with trio.fail_after(DEADLINE_S):
        await former.configure(EMPTY)
    reaper.append(hung := former.pid)
    await former.stop(drain=False)
    monkeypatch.setattr(supervisor_module, "PING_INTERVAL_S", 0.1)
    monkeypatch.setattr(supervisor_module, "PING_TIMEOUT_S", 0.5)
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    await until(lambda: supervisor.pid == hung)
    os.kill(hung, signal.SIGSTOP)
    await gone(hung)
    await until(lambda: supervisor.fresh)
    assert "no configuration for a replacement yet" in caplog.text


async def test_paused_worker_survives_queries_that_time_out_and_a_new_sidecar(tmp_path, nursery, reaper, monkeypatch):
    monkeypatch.setattr(place_module, "CALL_TIMEOUT_S", 0.05)
    supervisor, paused = await paused_worker(tmp_path, nursery, reaper)
    address = loopback_address()
    config = Authority().two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, address=address, version=0)
    async with trio.open_nursery() as updates:
        updates.start_soon(supervisor.configure, config)
        for _ in range(3):
            with pytest.raises(Unreachable, match="did not reply"):
                await supervisor.workers[0].statistics()
        os.kill(paused, signal.SIGCONT)
    monkeypatch.setattr(place_module, "CALL_TIMEOUT_S", 30.0)
    assert (supervisor.pid, supervisor.starts) == (paused, 1)
    assert "envoy_server_live 1" in await supervisor.stats()


async def test_worker_survives_an_agent_that_stops_during_an_update(tmp_path, nursery, reaper):
    supervisor, paused = await paused_worker(tmp_path, nursery, reaper)

    async def stop_during_the_update() -> None:
        await wait_all_tasks_blocked()
        await supervisor.stop(drain=False)

    nursery.start_soon(stop_during_the_update)
    with pytest.raises(Unreachable, match="closed before it replied"):
        await supervisor.configure(EMPTY)
    os.kill(paused, signal.SIGCONT)
    successor = new(tmp_path)
    await nursery.start(successor.run)
    await successor.configure(EMPTY)
    assert (successor.pid, successor.starts) == (paused, 0)


async def test_hung_worker_that_recovers_is_drained_not_killed(tmp_path, nursery, reaper, monkeypatch, caplog):
    supervisor, paused = await paused_worker(tmp_path, nursery, reaper)
    with monkeypatch.context() as patch:
        patch.setattr(place_module, "CONFIGURE_TIMEOUT_S", 0.1)
        with pytest.raises(Unreachable, match="did not reply"):
            await supervisor.configure(EMPTY)
    os.kill(paused, signal.SIGCONT)
    await until(lambda: supervisor.pid not in (0, paused))
    reaper.append(supervisor.pid)
    await gone(paused)
    assert f"replacing proxy worker process {paused}" in caplog.text
    assert "killing" not in caplog.text


async def test_worker_that_cannot_start_is_an_error_with_a_reason(tmp_path, nursery, monkeypatch, caplog):
    monkeypatch.setattr(sys, "executable", "/bin/false")
    monkeypatch.setattr(supervisor_module, "CONFIGURE_TIMEOUT_S", 0.5)
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    with pytest.raises(Unreachable, match="no worker was ready"):
        await supervisor.configure(EMPTY)
    with trio.fail_after(20):  # the timeout may have expired before the process exited
        while "the worker exited during startup" not in caplog.text:
            await trio.sleep(0.02)


async def test_replacement_and_leave_during_a_ping_are_no_errors(tmp_path, nursery, reaper, monkeypatch, caplog):
    monkeypatch.setattr(supervisor_module, "PING_INTERVAL_S", 0.0)  # a ping is always in flight
    supervisor = new(tmp_path)
    await nursery.start(supervisor.run)
    with trio.fail_after(30):
        await supervisor.configure(EMPTY)
        reaper.append(supervisor.pid)
        await supervisor.replace_workers()
        (successor,) = supervisor.workers
        reaper.append(successor.pid)
        assert "envoy_server_live 1" in await metrics_text(successor)
        await supervisor.stop(drain=True)
    assert [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")] == []
