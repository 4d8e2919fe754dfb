"""A worker keeps nothing of the sidecars, targets, endpoints and gateway hosts that have left its configuration."""

import gc
import socket
from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from mesh.proxy.sidecar_config import EndpointConfig, OutboundListener, WorkerConfig
from mesh.traffic_metrics.memory import Memory, Shown
from tests.agent.dataplane.own_sidecars import AUTHORITY, until_end
from tests.support.gateways.gateway_listeners import routes_to

OK = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"
SETTLE_S = 30  # for idle connections and grace periods, but far below the drain time
STAGES = 3  # the first fills what is cached once
# A callee cannot know that a caller has left, so it caches a limited number. Cancelled timers are swept in batches.
CACHED = {"Svid", "SpiffeId", "_CallerRules", "_Cell", "RequestHead", "ResponseHead", "_Line", "Timer"}


@pytest.fixture(autouse=True)
def _without_earlier_objects():
    """Keep the objects of other tests out of the census, which also makes it fast."""
    gc.freeze()
    yield
    gc.unfreeze()


def census():
    """Count the reachable objects of Mesh's classes."""
    gc.collect()
    kinds = Counter(map(type, gc.get_objects()))
    ours = (kind for kind in kinds if str(kind.__module__).startswith(("agent.", "mesh.")))
    return Counter({kind.__name__: kinds[kind] for kind in ours if kind.__name__ not in CACHED})


async def call(world, port, host=b"api", *, before_response=lambda: None):
    client = await world.connect(port)
    await client.send_all(b"GET / HTTP/1.1\r\nHost: %b\r\nConnection: close\r\n\r\n" % host)
    application = await world.app()
    await application.receive_some()
    before_response()
    await application.send_all(OK)
    assert (await until_end(client))[0].endswith(b"ok")
    await client.aclose()
    await application.aclose()


async def assert_nothing_accumulates(world, come_and_go):
    counts = []
    for number in range(STAGES):
        await come_and_go(number)
        await trio.sleep(SETTLE_S)
        for _ in range(2):
            world.tables.forget_departed()
        world.tables.counted(), world.tables.take_instances(), world.tables.take_routes()
        counts.append(census())
    assert counts[-1] - counts[0] == {}
    return counts[-1]


def with_target(config, **fields):
    web, api = config.sidecars
    (listener,) = web.outbound
    listener = replace(listener, target=replace(listener.target, **fields))
    return replace(config, sidecars=(replace(web, outbound=(listener,)), api))


@pytest.mark.slow
@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_a_departed_sidecar_is_freed(world_of, autojump_clock, is_in_flight):
    world = world_of()
    lasting = world.tables.config
    before = census()

    async def come_and_go(number):
        upstream = OutboundListener(world.address, 9200 + number, lasting.sidecars[0].outbound[0].target, "http")
        job = AUTHORITY.sidecar(f"job-{number}", outbound=[upstream])
        world.tables.apply(WorkerConfig(1, (*lasting.sidecars, job)))
        await call(world, 9200 + number, before_response=lambda: is_in_flight and world.tables.apply(lasting))
        world.tables.apply(lasting)

    after = await assert_nothing_accumulates(world, come_and_go)
    assert after["SidecarIdentity"] == before["SidecarIdentity"]


async def test_the_calls_of_an_exited_caller_are_in_the_next_reading_only(world_of, autojump_clock):
    world = world_of(target={"service": "api"})
    await call(world, 9191)
    await trio.sleep(SETTLE_S)
    world.tables.apply(WorkerConfig(2))
    assert [sum(one.counts.requests for one in world.tables.counted()) for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("part", ["subset", "instance", "sidecars"])
async def test_a_call_counts_once_although_its_counters_depart(world_of, autojump_clock, part, is_in_flight):
    world, memory = world_of(target={"service": "api"}), Memory()
    tables = world.tables
    departed = {
        "subset": with_target(tables.config, name="v1.api"),
        "instance": with_target(tables.config, endpoints=()),
        "sidecars": WorkerConfig(2),
    }[part]

    def poll():
        shown = Shown(0.0, tables.counted(), (), tables.take_instances(), tables.take_routes())
        memory.take({1: shown}, trio.current_time(), trio.current_time())
        tables.forget_departed()

    def depart_in_flight():
        tables.apply(departed)
        poll(), poll(), poll()

    poll()
    await call(world, 9191, before_response=lambda: is_in_flight and depart_in_flight())
    await trio.sleep(1)
    tables.apply(departed)
    list(tables.samples())  # a scrape
    poll(), poll(), poll()

    assert {edge: counts.requests for edge, counts in memory.window(60.0)[1].items()} == {("web", "api", "http"): 1}
    assert [(bool(row.id), row.succeeded) for row in memory.instances(60.0, ["api"])] == [(True, 1)]
    assert [row.counts.requests for row in memory.routes("api", 60.0)] == [1]


async def test_a_departed_sidecar_is_freed_without_another_configuration(world_of, autojump_clock):
    world = world_of(target={"service": "api"})
    before = census()["SidecarIdentity"]

    await call(world, 9191, before_response=lambda: world.tables.apply(WorkerConfig(2)))
    await trio.sleep(SETTLE_S)
    world.tables.forget_departed()
    assert sum(one.counts.requests for one in world.tables.counted())  # the agent can still read the last call
    world.tables.forget_departed()

    assert census()["SidecarIdentity"] == before - 2


@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_a_departed_target_is_freed(world_of, autojump_clock, is_in_flight):
    world = world_of()
    lasting = world.tables.config

    async def come_and_go(number):
        world.tables.apply(with_target(lasting, name=f"v{number}.api"))
        await call(world, 9191, before_response=lambda: is_in_flight and world.tables.apply(lasting))
        world.tables.apply(lasting)

    await assert_nothing_accumulates(world, come_and_go)


async def test_a_departed_endpoint_is_freed_with_its_counters(world_of, autojump_clock):
    world = world_of()
    lasting = world.tables.config

    async def come_and_go(number):
        web, api = with_target(
            lasting, endpoints=(EndpointConfig(f"{number}", world.address, 21001 + number),)
        ).sidecars
        world.tables.apply(WorkerConfig(1, (web, replace(api, inbound=replace(api.inbound, bind_port=21001 + number)))))
        await call(world, 9191)
        world.tables.apply(lasting)

    await assert_nothing_accumulates(world, come_and_go)


@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_a_departed_host_of_a_gateway_is_freed(gateway_of, autojump_clock, is_in_flight):
    world = gateway_of()
    edge = world.edge
    lasting = edge.config(edge.chain())
    world.tables.apply(lasting)
    before = census()

    async def come_and_go(number):
        name = f"shop-{number}"
        world.tables.apply(edge.config(edge.chain(name, routes=routes_to(name, name), targets=(edge.target(name),))))
        await call(
            world, edge.port, name.encode(), before_response=lambda: is_in_flight and world.tables.apply(lasting)
        )
        if not is_in_flight:
            world.tables.apply(lasting)

    after = await assert_nothing_accumulates(world, come_and_go)
    assert after["GatewayTls"] == before["GatewayTls"]


async def test_a_socket_that_a_successor_has_shut_down_is_no_fault(world_of, autojump_clock, caplog):
    world = world_of()
    for _, sock in world.tables.listening():
        sock.shutdown(socket.SHUT_RDWR)
    await trio.sleep(1)
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []
