"""Real workers whose replies exceed the frame limit of their control connection."""

import pytest
import trio
from msgspec.structs import replace

from agent.dataplane.control import Describe, Ping, Stats
from mesh.errors import Unreachable
from mesh.proxy.sidecar_config import OutboundListener, TargetConfig
from mesh.wire import WIRE_BYTES_MAX
from tests.agent.host.workers.upgraded_host import OUTBOUND, denying, echoes, total
from tests.support.agents.workers import metrics_text
from tests.support.host.deadlines import DEADLINE_S
from tests.tools.record_release import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]

WITHOUT_PAGES = "89038bac"  # the last release whose workers send all metrics in one frame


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


async def test_a_worker_without_pages_is_not_asked_for_metrics_and_keeps_its_connections_until_a_deny(host):
    usual, (web, api, idle) = host.config, host.config.sidecars
    host.config = replace(usual, sidecars=(with_long_names(host, web, 10, 25_000), api, idle))
    old = await host.start_worker_of(WITHOUT_PAGES)
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    host.config = usual
    async with host.agent("B") as workers:
        (worker,) = workers.replaced
        assert "envoy_server_live 1" in "".join(await workers.stats())
        assert "larger than the wire limit" not in old.log.read_text()
        assert (worker.pid, worker.is_retained, worker.unconfirmed) == (old.pid, True, None)
        assert await echoes(stream)
        await host.supervisor.configure(denying(usual))
        assert not await echoes(stream)
    await stream.aclose()
    old.process.kill()  # it would wait for a last reading
    await trio.to_thread.run_sync(old.close)


async def test_counters_continue_from_those_of_a_previous_worker(host):
    web, api, idle = host.config.sidecars
    host.config = replace(host.config, sidecars=(with_long_names(host, web, 60, 1), api, idle))  # several pages
    previous = await host.start_worker_of(RELEASES[-1])
    stream = await trio.open_tcp_stream(host.address, OUTBOUND)
    assert await echoes(stream)
    async with host.agent("B") as workers:
        new, _pid = await host.connect()
        own, former = [await metrics_text(worker) for worker in (*workers.workers, *workers.replaced)]
        assert series_names(own) >= series_names(former) - series_names(former, "mesh_") != set()
        merged = "".join(await workers.stats())
        assert len(series_names(merged)) == sum(line[0] != "#" for line in merged.splitlines())
        assert total(merged, "envoy_listener_downstream_cx_total") == 4
        await new.aclose()
    await stream.aclose()
    previous.process.kill()
    await trio.to_thread.run_sync(previous.close)


def series_names(text, prefix=""):
    return {line.rpartition(" ")[0] for line in text.splitlines() if line[0] != "#" and line.startswith(prefix)}


async def test_a_worker_sends_more_metrics_than_fit_into_a_frame_to_concurrent_scrapes(host):
    web, api, idle = host.config.sidecars
    host.config = replace(host.config, sidecars=(web, api, with_long_names(host, idle, 100, 2500)))
    async with host.agent() as workers:
        stream, _pid = await host.connect()
        sizes = []

        async def scrape():
            sizes.append(sum(len(piece) for piece in await workers.stats() if not piece.startswith("envoy_server")))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(scrape)
            nursery.start_soon(scrape)
        assert sizes[0] == sizes[1] > WIRE_BYTES_MAX
        with pytest.raises(Unreachable, match="no reading of the metrics is in progress"):
            await workers.workers[0].client.call(Stats(continues=True), timeout_s=DEADLINE_S)
        await workers.replace_workers()
        assert await echoes(stream)
