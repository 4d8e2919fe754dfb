"""Workers that load while their agent does."""

import os
import signal
import socket
from pathlib import Path

import pytest
import trio

from agent.host.workers import preloading
from agent.host.workers.process import WorkerDirectory, WorkerStarter, stopped_groups
from mesh.errors import Unreachable
from tests.support.agents.processes import cluster_of, is_alive, wait_until


def is_preloaded(pid):
    return "--preload" in Path(f"/proc/{pid}/cmdline").read_text()


async def test_only_the_groups_that_had_workers_and_have_none_are_expected(tmp_path):
    async def expected(*, has_broker=False):
        groups = await stopped_groups(tmp_path, has_broker=has_broker)
        return ["workers" if group.path == sidecars.path else "edge" for group in groups]

    assert await expected(has_broker=True) == list(tmp_path.iterdir()) == []
    sidecars = WorkerDirectory(tmp_path)
    os.close(sidecars.open_log())
    assert (await expected(), await expected(has_broker=True)) == ([], ["workers"])
    WorkerDirectory(tmp_path, "edge")
    (tmp_path / "leaves").mkdir()
    (tmp_path / "leaves/edge.leaf").touch()
    assert await expected() == ["edge"]
    (tmp_path / "leaves/web.leaf").touch()
    with socket.create_server(str(sidecars.next_socket()), family=socket.AF_UNIX):
        assert await expected() == ["edge"]
    assert await expected() == ["workers", "edge"]


@pytest.fixture
async def preloaded(tmp_path, monkeypatch):
    """A preloaded process, and the agent's connection to it."""
    monkeypatch.setattr(preloading, "UNUSED_S", 0)
    await WorkerDirectory(tmp_path).preload_worker()
    yield preloading._waiting[0]
    await preloading.dismiss_unused()


async def test_an_unused_process_is_ended(preloaded):
    await preloading.dismiss_unused()
    assert preloaded[0].returncode is not None


@pytest.mark.slow
async def test_a_waiting_process_exits_quietly_with_its_agent(preloaded, tmp_path):
    process, channel = preloaded
    channel.close()
    assert (await process.wait(), (tmp_path / "worker.log").read_text()) == (0, "")


@pytest.mark.slow
async def test_a_launch_does_without_a_process_that_has_died(preloaded, tmp_path):
    preloaded[0].kill()
    await preloaded[0].wait()
    async with trio.open_nursery() as nursery:
        _, client = await WorkerStarter(WorkerDirectory(tmp_path), exit_with_agent=True).start(nursery)
        try:
            assert not is_preloaded(client.pid)
        finally:
            client.kill()


@pytest.mark.slow
def test_the_workers_of_a_boot_are_forked_from_a_preloaded_process(tmp_path):
    with cluster_of(tmp_path, servers=1, clients=0) as cluster:
        (agent,) = cluster.agents

        def workers():
            wait_until(lambda: len(agent.worker_pids()) == 2)
            agent.wait_for_proxies()
            return agent.worker_pids()

        agent.register("web", 8080, sidecar_port=21000)
        first = workers()
        assert not any(map(is_preloaded, first))
        agent.stop(signal.SIGKILL)
        agent.kill_workers()
        wait_until(lambda: not any(map(is_alive, first)))
        agent.start()
        agent.wait_ready()
        assert all(map(is_preloaded, workers()))
        socket.create_connection((agent.address, 21000)).close()


async def test_a_process_that_hangs_in_its_imports_is_killed(preloaded, tmp_path, monkeypatch):
    monkeypatch.setattr("agent.host.workers.process.START_TIMEOUT_S", 1)
    process, _ = preloaded
    process.send_signal(signal.SIGSTOP)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            with pytest.raises(Unreachable, match="not ready within"):
                await WorkerStarter(WorkerDirectory(tmp_path), exit_with_agent=True).start(nursery)
    assert process.returncode == -signal.SIGKILL


def process_ids(pid):
    """Return the IDs of a process's parent and session."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return int(fields[1]), int(fields[3])


@pytest.mark.slow
async def test_one_process_imports_the_code_for_all_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(preloading, "UNUSED_S", 0)
    groups = [WorkerDirectory(tmp_path, name) for name in ("", "edge")]
    await groups[0].preload_worker(launches=3)
    clients = []
    async with trio.open_nursery() as nursery:
        try:
            for group in groups:
                clients.append((await WorkerStarter(group, exit_with_agent=True).start(nursery))[1])
            sidecars, gateway = (client.pid for client in clients)
            (command,) = {await trio.Path(f"/proc/{pid}/cmdline").read_text() for pid in (sidecars, gateway)}
            assert "--preload" in command
            parent, session = process_ids(gateway)
            assert parent != sidecars
            assert session == gateway
            ((_, unused),) = preloading._waiting
            unused.shutdown(socket.SHUT_WR)
            await trio.lowlevel.wait_readable(unused)  # the copy has exited, and no worker has inherited its end
            assert unused.recv(1) == b""
        finally:
            await preloading.dismiss_unused()
            for client in clients:
                client.kill()
