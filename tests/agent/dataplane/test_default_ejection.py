"""Real sidecars avoid a sick instance by default. `tests/sim` has the statistics."""

import contextlib
import socket
from collections import Counter

import pytest
import trio
from msgspec.structs import replace

from agent.dataplane.upstream.target import PooledTarget
from mesh.model.check import SERF_HEALTH_ID, Check
from mesh.proxy.sidecar_config import CONNECT_TIMEOUT_S
from tests.support.resources.field_table import manifest
from tests.support.sidecars.both_settings import in_both_settings
from tests.support.sidecars.managed_sidecars import settle
from tests.support.sidecars.manifest_mesh import CLOSE, manifest_mesh

pytestmark = pytest.mark.slow

WITHOUT_AVOIDANCE = pytest.mark.opposite_setting("avoid_unhealthy_instances", reason="it keeps Consul's balancing")
UPGRADE = {"connectionPool": {"http": {"h2UpgradePolicy": "UPGRADE"}}}


def defaults(protocol="auto", **config):
    return {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": protocol, **config}}


@contextlib.asynccontextmanager
async def calling(*manifests, instances=("good", "sick")):
    async with manifest_mesh() as mesh:
        await mesh.apply(*manifests)
        for name in instances:
            await mesh.add("api", name)
        await mesh.add("web", calls=("api",))
        yield mesh


def target_of(mesh) -> PooledTarget:
    targets = [getattr(one, "target", None) for one in mesh.tables._acceptors.values()]
    return next(one for one in targets if one is not None and one.config.service == "api")


def causes(mesh):
    gates = {one.id.rpartition("/")[2]: one.health.gate for one in target_of(mesh).endpoints}
    return {name.removesuffix("-sidecar-proxy"): gate.cause for name, gate in gates.items() if gate.cause}


async def served(mesh, count, **options):
    """Send POSTs, 20 a second. Return their results by instance or status, with `late` for those over a second."""
    results = Counter()

    async def send():
        with trio.move_on_after(1.0):
            response = await mesh.request(method="POST", body="x", **options)
            results[response.app if response.status == 200 else response.status] += 1
            return
        results["late"] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(send)
            await trio.sleep(0.05)
    return results


@pytest.mark.extended
@pytest.mark.parametrize(
    ("protocol", "fault", "cause"),
    [
        ("auto", {"status": 503}, "errors"),
        ("auto", {"status": CLOSE}, "errors"),
        ("auto", {"delay_s": 60.0}, "hanging"),
        ("auto", {"body_delay_s": 60.0}, "hanging"),
        ("tcp", {"status": CLOSE}, "errors"),
        ("tcp", {"delay_s": 60.0}, "hanging"),
    ],
)
async def test_a_sick_instance_is_ejected_and_returns(autojump_clock, caplog, protocol, fault, cause):
    caplog.set_level("INFO", "mesh.dataplane")
    async with calling(defaults(protocol)) as mesh:
        assert await served(mesh, 4) == {"good": 2, "sick": 2}
        vars(mesh.apps["sick"]).update(fault)
        assert (await served(mesh, 160 if cause == "hanging" else 60))["good"] >= (150 if cause == "hanging" else 50)
        assert causes(mesh) == {"sick": cause}
        vars(mesh.apps["sick"]).update(status=200, delay_s=0.0, body_delay_s=0.0)
        await settle(16.0)
        await served(mesh, 2)  # one is the probe
        assert await served(mesh, 10) == {"good": 5, "sick": 5}
        assert [one.health.gate.count for one in target_of(mesh).endpoints] == [0, 1]
    ejected, returned = (one for one in caplog.messages if "instance host/sick" in one)
    assert (ejected.endswith(f"is ejected ({cause})"), "is no longer ejected" in returned) == (True, True)


async def test_the_4xx_responses_of_each_instance_are_reported_once(autojump_clock):
    async with calling(defaults()) as mesh:
        mesh.apps["sick"].status = 404
        await served(mesh, 10)
        assert {row.id: row.refused for row in mesh.tables.take_instances() if row.refused} == {
            "host/sick-sidecar-proxy": 5
        }
        mesh.apps["sick"].status = 200
        await served(mesh, 10)
        assert not any(row.refused for row in mesh.tables.take_instances())


async def test_a_slow_instance_gets_fewer_calls_and_is_reported_with_its_latency(autojump_clock):
    async with calling(defaults()) as mesh:
        await served(mesh, 16)
        mesh.apps["sick"].delay_s = 0.2
        assert 4 <= (await served(mesh, 60))["sick"] <= 15
        assert [round(one.latency_s, 1) for one in mesh.tables.take_instances() if one.has_problem] == [0.2]
        assert not causes(mesh)


@pytest.mark.parametrize("protocol", ["auto", "tcp"])
@pytest.mark.parametrize("instances", [("sick",), ("good", "sick")])
async def test_a_restarted_application_gets_calls_before_its_port_check_passes(autojump_clock, protocol, instances):
    async with calling(defaults(protocol), instances=instances) as mesh:
        closed = Check("host", "alias", "alias", cause="port_closed", service_id="sick-sidecar-proxy")
        await mesh.backend.apply(replace(mesh._rows["sick"], checks=(closed,)))
        await settle(1.0)
        assert await served(mesh, 4) == {instances[0]: 4}
        if "good" in instances:
            mesh.apps["good"].scope.cancel()
            await settle(0.1)
            assert await served(mesh, 8) == {"sick": 8}


def policy(**fields):
    return manifest("DestinationRule", {"host": "api", "trafficPolicy": fields})


async def fail_check(mesh, instance, check_id="alias", cause=None):
    """Give one instance a critical check. All share a node, so that of gossip is the instance's own here."""
    row = mesh._rows[instance]
    check = Check("host", check_id, check_id, cause=cause, service_id=row.service.service_id)
    await mesh.backend.apply(replace(row, checks=(check,)))
    await settle(1.0)


@in_both_settings("avoid_unhealthy_instances")
async def test_panic_mode_overrides_a_failing_check_but_not_maintenance(autojump_clock, is_default):
    rule = policy(outlierDetection={"minHealthPercent": 60})
    async with calling(defaults(), rule, instances=("good", "failing", "closed")) as mesh:
        await fail_check(mesh, "closed", "maintenance", "maintenance")
        await fail_check(mesh, "failing")
        assert (await served(mesh, 30)).keys() == {"good", "failing"}
        await fail_check(mesh, "failing", cause="maintenance")
        await fail_check(mesh, "good", "another", "maintenance")
        assert await served(mesh, 3) == {503: 3}


@in_both_settings("avoid_unhealthy_instances")
async def test_a_silent_instance_reinforces_a_failing_one_under_outlier_detection(autojump_clock, is_default):
    async with calling(defaults(), policy(outlierDetection={"consecutive5xxErrors": 50})) as mesh:
        await fail_check(mesh, "good", SERF_HEALTH_ID)
        assert await served(mesh, 10) == {"sick": 10}
        mesh.apps["sick"].status = 503
        assert (await served(mesh, 20))["good"] >= 6


@in_both_settings("avoid_unhealthy_instances")
@pytest.mark.parametrize("protocol", ["auto", "tcp"])
async def test_hashed_calls_stay_with_a_silent_instance(autojump_clock, is_default, protocol):
    async with calling(defaults(protocol), policy(loadBalancer={"consistentHash": {"useSourceIp": True}})) as mesh:
        (home,) = await served(mesh, 4)
        await fail_check(mesh, home, SERF_HEALTH_ID)
        assert await served(mesh, 4) == {home: 4}
        await fail_check(mesh, home, cause="port_closed")
        assert home not in await served(mesh, 4)


@in_both_settings("avoid_unhealthy_instances")
async def test_a_dead_host_delays_one_hashed_call_and_gets_no_probes(autojump_clock, is_default):
    rule = policy(loadBalancer={"consistentHash": {"httpHeaderName": "x-user"}})
    async with calling(defaults(), rule, instances=("good",)) as mesh:
        with await mesh.add_silent("api", "dead") as listener, socket.socket() as filler:
            listener.listen(0)
            filler.connect(listener.getsockname())  # Linux drops further SYNs while the queue is full
            await fail_check(mesh, "dead", SERF_HEALTH_ID)
            responses = []
            for user in range(40):
                responses.append(await mesh.request(method="POST", body="x", headers={"x-user": str(user)}))
                await settle(2.0)
    assert {response.app for response in responses} == {"good"}
    (delay_s,) = (response.elapsed_s for response in responses if response.elapsed_s > 0.2)
    assert delay_s <= 0.51


async def test_a_session_stays_with_an_instance_that_pauses(autojump_clock):
    rule = {"backendRefs": [{"name": "api", "port": 80}], "sessionPersistence": {"type": "Cookie"}}
    route = manifest("HTTPRoute", {"parentRefs": [{"group": "", "kind": "Service", "name": "api"}], "rules": [rule]})
    async with calling(defaults(), route) as mesh, trio.open_nursery() as nursery:
        first = await mesh.request()
        mesh.apps[first.app].delay_s = 4.0
        for _ in range(60):
            nursery.start_soon(mesh.request)
            await trio.sleep(0.05)
        assert (await mesh.request(headers={"cookie": first.headers["set-cookie"].partition(";")[0]})).app == first.app


@pytest.mark.parametrize("protocol", ["auto", "tcp"])
async def test_an_instance_whose_application_is_down_is_ejected(autojump_clock, protocol):
    async with calling(defaults(protocol)) as mesh:
        mesh.apps["sick"].scope.cancel()
        await settle(0.1)
        assert (await served(mesh, 50))["good"] == 50
        assert causes(mesh) == {"sick": "application_down"}


@pytest.mark.parametrize("protocol", ["auto", "http2", "tcp"])
async def test_a_call_moves_from_a_port_that_drops_packets_and_is_sent_once(autojump_clock, protocol):
    async with calling(defaults("tcp" if protocol == "tcp" else "auto"), instances=("good",)) as mesh:
        if protocol == "http2":  # between the sidecars
            await mesh.apply(defaults("http"), manifest("DestinationRule", {"host": "api", "trafficPolicy": UPGRADE}))
        with await mesh.add_silent("api", "sick") as listener, socket.socket() as filler:
            listener.listen(0)
            filler.connect(listener.getsockname())  # Linux drops further SYNs while the queue is full
            await settle(1.0)
            for _ in range(6):
                response = await mesh.request(method="POST", body="x")
                assert (response.app, len(response.received)) == ("good", 1)
                assert response.elapsed_s <= 0.51
                await settle(0.7)
            assert causes(mesh) == {"sick": "unreachable"}


async def test_a_frozen_sidecar_is_ejected_and_its_waiting_requests_move(autojump_clock):
    async with calling(defaults(), instances=("good",)) as mesh:
        with await mesh.add_silent("api", "sick"):
            await settle(1.0)
            results = await served(mesh, 80)
            assert results.keys() <= {"good", "late"}
            assert results["late"] <= 4
            assert causes(mesh).keys() == {"sick"}


@pytest.mark.parametrize("protocol", ["auto", "tcp"])
async def test_the_handshake_with_the_last_instance_has_the_whole_connect_timeout(autojump_clock, protocol):
    async with calling(defaults(protocol), instances=("stopped",)) as mesh:
        mesh.apps["stopped"].scope.cancel()
        with await mesh.add_silent("api", "busy"):
            await settle(1.0)
            assert (await mesh.request()).elapsed_s >= CONNECT_TIMEOUT_S


@pytest.mark.parametrize("protocol", ["auto", "tcp"])
async def test_a_call_finds_the_only_running_instance_of_eight(autojump_clock, protocol):
    async with calling(defaults(protocol), instances=(*"abcdefg", "good")) as mesh:
        for name in "abcdefg":
            mesh.apps[name].scope.cancel()
        await settle(0.1)
        assert await served(mesh, 8) == {"good": 8}


async def test_an_instance_that_loses_requests_is_ejected_although_they_are_resent(autojump_clock):
    as_http = {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": {"Protocol": "http"}}}
    async with calling(defaults("tcp"), as_http) as mesh:
        mesh.apps["sick"].status = CLOSE
        responses = [await mesh.request() for _ in range(20)]
        assert {one.status for one in responses} == {200}
        assert causes(mesh) == {"sick": "errors"}


async def test_callers_get_the_error_that_all_instances_return(autojump_clock):
    async with calling(defaults()) as mesh:
        await served(mesh, 4)
        assert await served(mesh, 30, headers={"x-status": "500"}) == {500: 30}
        assert not causes(mesh)


async def test_a_retry_does_not_go_to_an_ejected_instance(autojump_clock):
    router = {"Kind": "service-router", "Name": "api", "Routes": [{"Destination": {"RetryOnStatusCodes": [500]}}]}
    async with calling(defaults("http"), router) as mesh:
        mesh.apps["sick"].status = 503
        while not causes(mesh):
            await mesh.request()
        response = await mesh.request(headers={"x-status": "500"})
        assert [one.app for one in response.received] == ["good", "good"]


PASSIVE = {"UpstreamConfig": {"Defaults": {"PassiveHealthCheck": {"MaxFailures": 5}}}}
RANDOM = {"Kind": "service-resolver", "Name": "api", "LoadBalancer": {"Policy": "random"}}


@pytest.mark.parametrize(
    ("manifests", "by_default", "kind"),
    [
        ([defaults()], True, "least_request"),
        ([defaults(), RANDOM], True, "random"),
        pytest.param([], False, "round_robin", marks=WITHOUT_AVOIDANCE),
        ([defaults(avoid_unhealthy_instances=False)], False, "round_robin"),
        ([defaults(), {"Kind": "service-defaults", "Name": "web", **PASSIVE}], False, "least_request"),
        (
            [defaults(), manifest("DestinationRule", {"host": "api", "trafficPolicy": {"outlierDetection": {}}})],
            False,
            "least_request",
        ),
    ],
)
async def test_a_clusters_own_settings_win(autojump_clock, manifests, by_default, kind):
    async with calling(*manifests, instances=("good",)) as mesh:
        config = target_of(mesh).config
        assert (config.avoids_unhealthy, config.outlier is None) == (kind != "round_robin", by_default)
        assert (config.load_balancing.kind, config.has_own_balancer) == (kind, RANDOM in manifests)
