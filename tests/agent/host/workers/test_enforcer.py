"""An agent enforces its rules on the real workers that it has replaced."""

import os
import signal

import pytest
import trio

from agent.dataplane.control import Drain, ListConnections
from agent.dataplane.tls.contexts import client_context
from agent.host.workers import enforcer as enforcer_module
from agent.host.workers.control_client import ControlClient, connect
from agent.host.workers.supervisor import WorkerSupervisor
from agent.system.runtime import Runtime
from tests.agent.host.workers.upgraded_host import OUTBOUND, denying, echoes, with_inbound
from tests.support import crashes
from tests.support.agents.clusters import until
from tests.support.agents.processes import gone
from tests.support.host.deadlines import DEADLINE_S
from tests.tools.record_release import RELEASES

WITHOUT_ENFORCEMENT = "174bd849"  # the last release whose workers cannot list their connections

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


@pytest.fixture
def lists(monkeypatch):
    """The requests for connections that agents have sent."""
    sent, call = [], ControlClient.call

    async def record(client, request, **options):
        if isinstance(request, ListConnections):
            sent.append(request)
        return await call(client, request, **options)

    monkeypatch.setattr(ControlClient, "call", record)
    return sent


async def test_a_deny_is_in_effect_on_all_replaced_workers_when_configure_returns(host):
    async with host.agent():
        retained, _pid = await host.connect()
    async with host.agent("B"):
        draining, _pid = await host.connect()
    async with host.agent("B"):
        await host.supervisor.configure(denying(host.config, "other"))
        assert [await echoes(retained), await echoes(draining)] == [True, True]
        await host.supervisor.replace_workers()
        await host.supervisor.configure(denying(host.config))
        assert [await echoes(retained), await echoes(draining)] == [False, False]
    await until(lambda: (host.folder / "worker.log").read_text().count("the current rules deny it") == 2)


@pytest.mark.parametrize("is_replaced_before", [False, True])
async def test_a_deny_that_was_written_while_the_agent_was_down_applies_at_its_start(host, is_replaced_before):
    async with host.agent():
        stream, _pid = await host.connect()
    if is_replaced_before:
        async with host.agent("B"):
            pass
    host.config = denying(host.config)
    async with host.agent("B"):
        assert not await echoes(stream)


async def test_an_agent_without_a_configuration_lists_and_closes_nothing(host, nursery, lists):
    async with host.agent():
        stream, _pid = await host.connect()
        await host.supervisor.replace_workers()
    supervisor = WorkerSupervisor(runtime=Runtime(seed=1), data_dir=host.folder)
    lists.clear()
    await nursery.start(supervisor.run)
    await until(lambda: supervisor.is_complete and supervisor.replaced)
    assert await echoes(stream)
    assert not lists
    await supervisor.configure(host.config)
    assert await echoes(stream)
    assert len(lists) == 1
    await supervisor.configure(with_inbound(host.config, connect_timeout_s=3.0))
    assert len(lists) == 1


async def test_a_call_that_the_old_rules_admit_after_the_deny_is_closed(host):
    async with host.agent():
        late = await trio.open_tcp_stream(host.address, 21000)  # its handshake begins only after the deny
        await host.connect()
    host.config = denying(host.config)
    async with host.agent("B"):
        web = host.config.sidecars[0]
        context = client_context(web.certificate_chain_pem, web.private_key_pem, web.trust_roots_pem)
        stream = trio.SSLStream(late, context, https_compatible=True)
        await stream.do_handshake()
        while await echoes(stream):
            await trio.sleep(0.05)
    await late.aclose()


async def test_a_worker_that_does_not_reply_is_killed_before_configure_returns(host, monkeypatch, caplog):
    async with host.agent():
        stream, pid = await host.connect()
    async with host.agent("B"):
        monkeypatch.setattr(enforcer_module, "HUNG_S", 0.2)
        crashes.allow("killing proxy worker process")
        os.kill(pid, signal.SIGSTOP)
        await host.supervisor.configure(denying(host.config))
        assert "the current rules cannot be enforced on it" in caplog.text
        await gone(pid)
        assert not await echoes(stream)


@pytest.mark.parametrize("release", RELEASES[-2:])
async def test_a_worker_of_the_last_two_releases_keeps_its_connections_until_a_deny(host, release):
    previous = await host.start_worker_of(release)
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    async with host.agent("B") as workers:
        assert [(worker.pid, worker.is_retained) for worker in workers.replaced] == [(previous.pid, True)]
        assert await echoes(stream)
        await host.supervisor.configure(denying(host.config))
        assert not await echoes(stream)
    await stream.aclose()
    await trio.to_thread.run_sync(previous.close)


@pytest.mark.parametrize("is_draining", [False, True])
async def test_a_worker_that_cannot_enforce_denies_is_killed_and_replaced(host, is_draining):
    old = await host.start_worker_of(WITHOUT_ENFORCEMENT)
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    if is_draining:
        async with trio.open_nursery() as nursery:
            await nursery.start((client := await connect(host.folder / "workers/1.sock")).run)
            await client.call(Drain(deadline_s=600.0), timeout_s=DEADLINE_S)
            client.close()
    crashes.expect(f"process {old.pid} was ended by SIGKILL")
    async with host.agent("B") as workers:
        assert not await echoes(stream)
        _stream, pid = await host.connect()
        assert (pid != old.pid, workers.sidecars.outgoing) == (True, ())
    assert old.process.wait(DEADLINE_S) == -signal.SIGKILL
