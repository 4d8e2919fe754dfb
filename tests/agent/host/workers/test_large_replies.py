"""Real workers whose replies exceed the frame limit of their control connection."""

import pytest
import trio
from msgspec.structs import replace

from agent.dataplane.control import Describe, Ping
from agent.host.workers.place import TEXT_FAILURES_MAX
from mesh.errors import Unreachable
from mesh.proxy.sidecar_config import OutboundListener, TargetConfig
from tests.agent.host.workers.test_enforcer import denying
from tests.agent.host.workers.upgraded_host import OUTBOUND, echoes
from tests.support.agents.clusters import until
from tests.support.host.deadlines import DEADLINE_S
from tests.tools.record_release import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


def with_long_names(host, sidecar, count, length):
    """Return a sidecar with more upstreams. Their long names stand in for thousands of upstreams."""
    identities = (host.authority.spiffe_id("api"),)
    targets = [TargetConfig(f"{number}{'x' * length}", identities) for number in range(count)]
    listeners = [OutboundListener(host.address, 12000 + at, target, "http") for at, target in enumerate(targets)]
    return replace(sidecar, outbound=(*sidecar.outbound, *listeners))


async def test_a_reply_that_is_too_large_fails_only_its_query(host):
    web, api, idle = host.config.sidecars
    idle = with_long_names(host, replace(idle, proxy_id="x" * 1_000_000), 70, 1)
    host.config = replace(host.config, sidecars=(web, api, idle))
    async with host.agent() as workers:
        stream, pid = await host.connect()
        client = workers.workers[0].client
        with pytest.raises(Unreachable, match=r"cannot reply to Describe: .* larger than the wire limit"):
            await client.call(Describe(), timeout_s=DEADLINE_S)
        assert (await client.call(Ping(), timeout_s=DEADLINE_S)).pid == pid
        assert await echoes(stream)


@pytest.mark.parametrize("is_in_use", [True, False])
async def test_a_previous_worker_with_too_many_metrics_keeps_its_connections_until_a_deny(host, is_in_use):
    usual, (web, api, idle) = host.config, host.config.sidecars
    large = with_long_names(host, web if is_in_use else idle, 10, 25_000)
    host.config = replace(usual, sidecars=(large, api, idle) if is_in_use else (web, api, large))
    previous = await host.start_worker_of(RELEASES[-1])
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    host.config = usual
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        # The worker drops an unused proxy, and its metrics fit from then on.
        await until(lambda: worker.text_failures == TEXT_FAILURES_MAX if is_in_use else worker.last_statistics)
        await until(lambda: not worker.client.over.is_set())
        assert "larger than the wire limit" in previous.log.read_text()
        assert "envoy_server_live 1" in await workers.stats()
        assert (worker.pid, worker.is_retained, worker.unconfirmed) == (previous.pid, True, None)
        assert await echoes(stream)
        await host.supervisor.configure(denying(usual))
        assert not await echoes(stream)
    await stream.aclose()
    await trio.to_thread.run_sync(previous.close)
