"""A client that has dialed one instance gets replies to its PINGs only while that instance responds."""

import logging
import os
import random

import h2.config
import h2.connection
import h2.events
import pytest
import trio
from msgspec.structs import replace

from agent.dataplane.io.reactor import Reactor
from agent.dataplane.tables import Tables
from agent.system.netns.broker import Broker
from agent.system.netns.namespace import new_namespace
from mesh.authz.rules import SourceRule
from mesh.http2 import frames
from mesh.proxy.health.freeze_watch import LINGER_S, REPLIES_MAX
from mesh.proxy.limits.host_counts import PART_WORDS, HostCounts
from mesh.proxy.sidecar_config import HoldConfig, WorkerConfig
from tests.agent.dataplane.keepalive_peers import Application, KeepaliveClient
from tests.agent.dataplane.own_sidecars import AUTHORITY
from tests.support.host.loopback import loopback_address
from tests.support.host.needs import needs

# The caller's protocol and the callee's. A pod's own address and `DialedDirectly` have a caller that relays TCP.
PATHS = {"auto": ("auto", "auto"), "grpc": ("grpc", "grpc"), "relayed": ("tcp", "auto"), "tcp-callee": ("grpc", "tcp")}
on_each_path = pytest.mark.parametrize("path", PATHS)


class FreeTurn:
    def take(self, at):
        return True

    def end(self, at):
        pass


class Worker:
    """A worker's tables, whose event loop can be frozen."""

    def __init__(self, nursery, host_counts=None):
        self.reactor, self._nursery = Reactor(), nursery
        self.tables = Tables(self.reactor, random.Random(1), host_counts=host_counts)
        self.thaw()

    def serve(self, sidecar):
        self.tables.apply(WorkerConfig(self.tables.config.version + 1, (sidecar,)))

    def thaw(self):
        self._scope = trio.CancelScope()
        self._nursery.start_soon(self._run, self._scope)

    async def _run(self, scope):
        with scope:
            await self.reactor.run()

    def freeze(self):
        self._scope.cancel()


class Scene:
    """The sidecars web and api in workers of their own, and api's application."""

    def __init__(self, nursery):
        self.nursery, self.address, self.clients = nursery, loopback_address(), []
        self.app = Application(nursery, self.address)
        self._words = memoryview(bytearray(8 * PART_WORDS)).cast("q")
        self.workers = []
        self.web, self.api = self.add_caller_worker(), Worker(nursery)
        self.workers.append(self.api)

    def add_caller_worker(self):
        self.workers.append(
            Worker(self.nursery, HostCounts(self._words, len(self.workers), FreeTurn(), trio.current_time))
        )
        return self.workers[-1]

    def apply(self, path="auto", *, dialed="api-1", hold=None, **inbound):
        caller, callee = PATHS.get(path, (path, path))
        http2 = "always" if caller == "grpc" else "never"
        web, api = AUTHORITY.two_hops(
            outbound_port=9191, inbound_port=21000, app_port=8080, address=self.address,
            protocol="tcp" if caller in ("tcp", "auto") else "http",
            inbound_protocol="tcp" if callee in ("tcp", "auto") else "http",
            target={"http2": http2, "detects": caller == "auto", "request_timeout_s": 0},
            detects=callee == "auto", local_http2=callee == "grpc", **inbound,
        ).sidecars  # fmt: skip
        self.caller = replace(
            web, outbound=(replace(web.outbound[0], detects=caller == "auto", dialed_instance=dialed),)
        )
        self.api.serve(replace(api, hold=hold))
        self.web.serve(self.caller)

    async def connect(self, port=9191):
        client = KeepaliveClient(await trio.open_tcp_stream(self.address, port))
        self.clients.append(client)
        await client.flush()
        self.nursery.start_soon(client.listen)
        await trio.sleep(0.1)
        return client


@pytest.fixture
async def scene(nursery):
    made = Scene(nursery)
    yield made
    for client in made.clients:
        await client.stream.aclose()
    for worker in made.workers:
        worker.tables.close()
        worker.reactor.turn()
        assert worker.reactor.faults == 0
    if made.app.listener.fileno() >= 0:
        made.app.stop_listening()


@on_each_path
@pytest.mark.parametrize("part", ["app", "api"])
async def test_replies_wait_while_the_application_or_its_host_is_frozen(scene, autojump_clock, path, part):
    scene.apply(path)
    client = await scene.connect()
    assert await client.ping(wait_s=1) == 1
    getattr(scene, part).freeze()
    assert await client.ping(2, wait_s=30) == 1
    getattr(scene, part).thaw()
    await trio.sleep(1)
    assert (client.replies, client.goaways) == (3, [])
    assert scene.app.count(h2.events.PingReceived) == scene.app.resets == 0


@on_each_path
async def test_client_that_reconnects_is_greeted_only_after_the_thaw(scene, autojump_clock, path):
    scene.apply(path)
    first = await scene.connect()
    scene.app.freeze()
    await first.ping(wait_s=1)
    await first.stream.aclose()
    await trio.sleep(20)
    second = await scene.connect()
    await trio.sleep(5)
    assert second.heard == b""
    scene.app.thaw()
    await trio.sleep(0.1)
    assert second.frames.settled
    assert scene.app.connections == 1


async def test_client_that_reconnects_to_another_worker_is_not_greeted(scene, autojump_clock):
    scene.apply()
    scene.add_caller_worker().serve(
        replace(scene.caller, outbound=(replace(scene.caller.outbound[0], bind_port=9192),))
    )
    scene.app.freeze()
    await (await scene.connect()).ping(wait_s=1)
    second = await scene.connect(9192)
    assert second.heard == b""
    scene.app.thaw()
    await trio.sleep(0.1)
    assert second.frames.settled


async def test_client_that_calls_without_a_greeting_gets_its_responses(scene, autojump_clock):
    scene.apply()
    scene.app.freeze()
    await (await scene.connect()).ping()
    second = await scene.connect()
    await second.call(b"/slow", (b"grpc-timeout", b"1S"))
    await trio.sleep(2)
    assert list(second.answers) == [1]


async def test_frozen_instance_and_its_recovery_are_logged(scene, autojump_clock, caplog):
    caplog.set_level(logging.INFO, "mesh.dataplane")
    scene.apply()
    scene.app.freeze()
    await (await scene.connect()).ping(wait_s=3)
    scene.app.thaw()
    await trio.sleep(1)
    for subject in (f"api: instance api-1 at {scene.address}:21000", f"api: the application at {scene.address}:8080"):
        assert f"{subject} does not respond and may be frozen" in caplog.text
        assert f"{subject} responds again after 3 s" in caplog.text


async def test_clients_share_probes_which_are_no_requests_and_end_with_the_pings(scene, autojump_clock):
    scene.apply()
    clients = [await scene.connect() for _ in range(10)]
    await trio.sleep(5)
    assert scene.app.connections == 0
    for client in clients:
        await client.ping(wait_s=0.01)
    await trio.sleep(70)
    assert [client.replies for client in clients] == [1] * 10
    assert (scene.app.connections, scene.app.count(h2.events.RequestReceived)) == (1, 0)
    assert scene.api.tables.open_connections == 0
    for worker in scene.workers:
        counts = [value for name, _, value in worker.tables.samples() if name.endswith("rq_total")]
        assert counts
        assert not any(counts)


@pytest.mark.parametrize("path", ["auto", "relayed"])
async def test_ping_that_follows_data_needs_no_probe(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    await client.call(b"/quick")
    scene.app.freeze()
    assert await client.ping(wait_s=0.001) == 1


@on_each_path
@pytest.mark.parametrize("is_full", [False, True])
async def test_slow_call_is_not_frozen_even_if_the_server_accepts_no_more(scene, autojump_clock, path, is_full):
    scene.apply(path)
    scene.app.connections_max = 1 if is_full else 100
    client = await scene.connect()
    await client.call(b"/slow")
    assert [await client.ping(wait_s=1) for _ in range(3)] == [1, 2, 3]
    assert scene.app.count(h2.events.PingReceived) == scene.app.count(h2.events.StreamReset) == 0


@pytest.mark.parametrize("path", ["auto", "relayed"])
async def test_held_restart_is_not_frozen(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    scene.app.freeze()  # like a socket that systemd keeps open
    assert await client.ping(wait_s=1) == 0
    scene.apply(path, hold=HoldConfig(began_at=1.0, requests_s=30.0, connections_s=30.0))
    await trio.sleep(1)
    assert client.replies == 1
    assert await client.ping() == 2


@on_each_path
async def test_stopped_application_is_not_frozen(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    scene.app.stop_listening()
    assert await client.ping() == 1


@pytest.mark.parametrize("path", ["auto", "grpc"])
async def test_calls_to_a_closed_port_are_returned_and_connections_closed_until_it_opens(scene, autojump_clock, path):
    scene.apply(path)
    scene.add_caller_worker().serve(
        replace(scene.caller, outbound=(replace(scene.caller.outbound[0], bind_port=9192),))
    )
    client = await scene.connect()
    scene.app.stop_listening()
    await client.call(b"/quick")
    await trio.sleep(0.5)
    assert frames.goaway_frame(0, 0) in client.heard
    assert client.codes(frames.RST_STREAM) == [frames.REFUSED_STREAM]
    for port in (9192, 9191):
        assert (await scene.connect(port)).heard == b""
    scene.app = Application(scene.nursery, scene.address)
    client = await scene.connect()
    assert client.answers[(await client.call(b"/quick")).number] == bytes(5)


@needs(as_root=True)
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"], ids=["ENETUNREACH", "EADDRNOTAVAIL"])
async def test_calls_to_a_container_that_has_lost_its_address_are_returned(scene, autojump_clock, tmp_path, address):
    broker = Broker(path := tmp_path / "broker", user=os.getuid())
    with new_namespace(), open("/proc/thread-self/ns/net", "rb") as namespace:
        broker.add("api", namespace.fileno())
    await scene.nursery.start(broker.run)
    scene.apply()
    (api,) = scene.api.tables.config.sidecars
    api = replace(api, network_namespace="api", mtls_on_host=True, inbound=replace(api.inbound, local_address=address))
    scene.api.tables.apply(WorkerConfig(2, (api,), netns_broker=str(path)))
    client = await scene.connect()
    await client.call(b"/quick")
    await trio.sleep(0.5)
    assert frames.goaway_frame(0, 0) in client.heard
    assert client.codes(frames.RST_STREAM) == [frames.REFUSED_STREAM]
    assert (await scene.connect()).heard == b""


async def test_goaway_for_a_closed_port_spares_a_call_in_flight(scene, autojump_clock):
    scene.apply()
    scene.app.streams_max = 1
    client = await scene.connect()
    slow = await client.call(b"/slow")
    scene.app.stop_listening()
    await client.call(b"/quick")
    await trio.sleep(0.5)
    assert frames.goaway_frame(slow.number, 0) in client.heard


async def test_client_that_calls_a_closed_port_by_name_keeps_its_connection(scene, autojump_clock):
    scene.apply(dialed="")
    client = await scene.connect()
    scene.app.stop_listening()
    await client.call(b"/quick")
    await trio.sleep(2)
    assert (list(client.answers), client.codes(frames.RST_STREAM), client.goaways) == ([1], [], [])


@on_each_path
async def test_denied_caller_causes_no_connection_to_the_application(scene, autojump_clock, path):
    scene.apply(path, intentions=(SourceRule("web", "deny"),))
    client = await scene.connect()
    assert await client.ping(wait_s=1) == 1
    assert scene.app.connections == 0


async def test_application_is_probed_only_once_calls_have_reached_it_over_http2(scene, autojump_clock):
    scene.apply("http")
    client = await scene.connect()
    assert await client.ping(wait_s=1) == 1
    assert scene.app.connections == 0
    await client.call(b"/slow")
    scene.app.freeze()
    assert await client.ping(wait_s=5) == 1


async def test_client_that_calls_by_name_gets_its_replies(scene, autojump_clock):
    scene.apply(dialed="")
    scene.app.freeze()
    assert await (await scene.connect()).ping() == 1
    assert scene.api.tables.open_connections == 0


async def test_withheld_replies_are_limited(scene, autojump_clock):
    scene.apply()
    scene.app.freeze()
    assert await (await scene.connect()).ping(REPLIES_MAX + 3) == 3


async def test_replies_are_sent_when_the_listener_no_longer_stands_for_the_instance(scene, autojump_clock):
    scene.apply()
    scene.app.freeze()
    client = await scene.connect()
    assert await client.ping(wait_s=2) == 0
    scene.apply(dialed="")
    await trio.sleep(0.1)
    assert client.replies == 1


@pytest.mark.slow
async def test_probes_end_some_time_after_the_last_client(scene, autojump_clock):
    scene.apply()
    scene.app.freeze()
    client = await scene.connect()
    await client.ping()
    await client.stream.aclose()
    await trio.sleep(LINGER_S + 5)
    assert scene.api.tables.open_connections == 0
    assert (await scene.connect()).frames.settled


async def test_probe_leaves_its_place_under_a_connection_limit(scene, autojump_clock):
    scene.apply(connections_max=1)
    client = await scene.connect()
    assert await client.ping() == 1
    stream = await client.call(b"/quick")
    assert client.answers[stream.number] == bytes(5)


@pytest.mark.parametrize("path", ["auto", "relayed"])
async def test_call_that_its_client_cancels_at_the_deadline_causes_no_frame(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    scene.app.freeze()
    heard = client.heard
    stream = await client.call(b"/slow", (b"grpc-timeout", b"50m"))
    client.frames.reset(stream, frames.CANCEL)
    await client.flush()
    await trio.sleep(5)
    assert client.heard == heard
    scene.app.thaw()
    assert client.answers[(await client.call(b"/quick")).number] == bytes(5)


@on_each_path
async def test_application_goaway_reaches_its_clients_and_spares_their_streams(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    for _round in range(2):
        stream = await client.call(b"/slow")
        await scene.app.send_goaway()
        await trio.sleep(2)
        assert set(client.goaways) == {frames.NO_ERROR}
        assert stream.number in client.frames.streams
        client = await scene.connect()
        assert client.answers[(await client.call(b"/quick")).number] == bytes(5)


@on_each_path
async def test_goaway_on_an_idle_connection_spares_the_stream_of_another_client(scene, autojump_clock, path):
    scene.apply(path)
    scene.app.streams_max = 1
    streaming = await scene.connect()
    await streaming.call(b"/slow")
    other = await scene.connect()
    stream = await other.call(b"/slow")
    other.frames.reset(stream, frames.CANCEL)
    await other.flush()
    await trio.sleep(3)
    assert scene.app.connections == 2
    await scene.app.send_goaway(first=1)
    await trio.sleep(3)
    assert streaming.goaways == []


@pytest.mark.parametrize("path", ["auto", "grpc", "relayed"])
async def test_goaway_reaches_only_the_clients_that_use_its_connection(scene, autojump_clock, path):
    scene.apply(path)
    idle, streaming, between_calls = [await scene.connect() for _ in range(3)]
    for client, pause_s in ((idle, 3), (between_calls, 0)):
        stream = await client.call(b"/quick")
        client.frames.reset(stream, frames.CANCEL)
        await client.flush()
        await trio.sleep(pause_s)
    await streaming.call(b"/slow")
    await scene.app.send_goaway()
    await trio.sleep(3)
    assert [bool(client.goaways) for client in (idle, streaming, between_calls)] == [False, True, True]


@on_each_path
async def test_a_graceful_shutdown_reaches_idle_clients(scene, autojump_clock, path):
    scene.apply(path)
    client = await scene.connect()
    client.frames.reset(await client.call(b"/quick"), frames.CANCEL)
    await client.flush()
    await trio.sleep(3)
    scene.app.stop_listening()
    await scene.app.send_goaway()
    await trio.sleep(1)
    assert set(client.goaways) == {frames.NO_ERROR}


@pytest.mark.parametrize(
    "settings",
    [{"dialed": ""}, {"hold": HoldConfig(began_at=1.0, requests_s=30.0, connections_s=10.0)}],
    ids=["by name", "held restart"],
)
async def test_application_goaway_ends_at_the_sidecar(scene, autojump_clock, settings):
    scene.apply()
    client = await scene.connect()
    await client.call(b"/quick")
    scene.apply(**settings)
    await scene.app.send_goaway()
    assert client.goaways == []


async def test_goaway_of_a_sidecar_does_not_reach_the_client(scene, autojump_clock):
    scene.apply()
    client = await scene.connect()
    await client.call(b"/quick")
    scene.api.tables.end_keep_alive(5.0)
    await trio.sleep(3)
    assert client.answers[(await client.call(b"/quick")).number] == bytes(5)
    assert client.goaways == []


async def test_call_is_returned_if_the_sidecar_of_its_instance_has_left(scene, autojump_clock):
    scene.apply()
    client = await scene.connect()
    await client.call(b"/quick")
    scene.api.tables.apply(WorkerConfig(scene.api.tables.config.version + 1, ()))
    await trio.sleep(3)
    stream = await client.call(b"/quick")
    await trio.sleep(1)
    assert (stream.number, client.frames.going_away) == (3, True)
    assert not stream.answered
    assert not (await scene.connect()).frames.settled
