"""The default timeouts and limits that config entries lead to, in sidecars, `mesh explain` and Envoy's resources."""

import pytest
from msgspec import json

from agent.common.rpc.calls import EdgesGathered
from agent.interfaces.analysis.explanation import ExplainedRequest, explain
from mesh.envoy.options import Options
from mesh.envoy.render import render
from mesh.proxy.sidecar_config import NO_LIMIT, NO_LIMITS, LimitsConfig
from tests.support.resources.field_table import manifest
from tests.support.sidecars.manifest_mesh import manifest_mesh

HTTP = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
RESOLVER = {"Kind": "service-resolver", "Name": "api", "RequestTimeout": "40s"}
ROUTER = {"Kind": "service-router", "Name": "api", "Routes": [{"Match": {"HTTP": {"PathPrefix": "/"}}}]}


def defaults(**config):
    return {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto", **config}}


def caller(**settings):
    return {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": settings}}


def virtual_service():
    return manifest("VirtualService", {"hosts": ["api"], "http": [{"route": [{"destination": {"host": "api"}}]}]})


def http_route(**fields):
    rule = {"backendRefs": [{"name": "api", "port": 80}], **fields}
    return manifest("HTTPRoute", {"parentRefs": [{"group": "", "kind": "Service", "name": "api"}], "rules": [rule]})


async def no_reports(_service):
    return EdgesGathered((), (), ())


async def start(mesh, *entries, **api):
    """Apply the entries, and return the configurations of web's sidecar and of api's."""
    await mesh.add("api", **api)
    await mesh.add("web", calls=("api",))
    await mesh.apply(*entries)
    by_service = {one.service: one for one in mesh.tables.config.sidecars}
    return by_service["web"], by_service["api"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entries", "timeout_s"),
    [
        ([defaults()], None),
        ([defaults(), HTTP], 15),
        ([defaults(protocol="http")], 15),
        ([defaults(), caller(Protocol="http")], 15),
        ([defaults(response_timeout_ms=30_000)], 30),
        ([defaults(response_timeout_ms=400_000), HTTP], 400),
        ([defaults(response_timeout_ms=30_000), RESOLVER], 40),
        ([defaults(response_timeout_ms=30_000), virtual_service()], 30),
        ([defaults(response_timeout_ms=30_000), http_route()], 30),
        ([defaults(response_timeout_ms=30_000), http_route(timeouts={"request": "0s"})], 0),
    ],
)
async def test_a_request_of_ten_minutes_has_only_the_timeout_that_explain_shows(autojump_clock, entries, timeout_s):
    async with manifest_mesh() as mesh:
        await start(mesh, *entries)
        response = await mesh.request(headers={"x-delay": "600"})
        asked = ExplainedRequest("web", "api")
        found = await explain(mesh.backend, asked, (), datacenter="dc1", default_allow=True, gather=no_reports)
    assert response.status == (504 if timeout_s else 200)
    assert response.elapsed_s == pytest.approx(timeout_s or 600, abs=1)
    assert (f"timeout {timeout_s}s" if timeout_s else "no timeout") in found.extras


async def test_the_timeout_of_the_mesh_does_not_end_a_response_that_is_quiet_for_an_hour(autojump_clock):
    async with manifest_mesh() as mesh:
        await start(mesh, defaults(response_timeout_ms=30_000))
        assert (await mesh.request(headers={"x-body-delay": "3700"})).body == "ok"


async def test_the_timeout_of_the_mesh_can_remove_consuls_default(autojump_clock):
    async with manifest_mesh() as mesh:
        await start(mesh, defaults(response_timeout_ms=0), HTTP)
        assert (await mesh.request(headers={"x-delay": "100"})).status == 200


@pytest.mark.parametrize(
    ("entries", "limits", "connections_max"),
    [
        ([defaults()], NO_LIMITS, NO_LIMIT),
        ([defaults(), caller(Limits={"MaxConnections": 7})], LimitsConfig(7, NO_LIMIT, NO_LIMIT), NO_LIMIT),
        ([defaults(), HTTP], LimitsConfig(1024, 1024, 1024), 8192),
        ([], NO_LIMITS, NO_LIMIT),
        pytest.param(
            [],
            LimitsConfig(1024, 1024, 1024),
            8192,
            marks=pytest.mark.opposite_setting("protocol", reason="it relays TCP"),
        ),
    ],
)
async def test_only_auto_has_no_limits_that_nobody_set(autojump_clock, entries, limits, connections_max):
    async with manifest_mesh() as mesh:
        web, api = await start(mesh, *entries, admin_port=7000)
    assert web.outbound[0].target.limits == limits
    assert {one.connections_max for one in (*web.outbound, *api.inbound.ports)} == {connections_max}


@pytest.mark.parametrize("entries", [[], [ROUTER]], ids=["as TCP", "as HTTP"])
async def test_envoy_gets_no_timeouts_and_no_limits_under_auto(autojump_clock, entries):
    async with manifest_mesh() as mesh:
        web, _ = await start(mesh, defaults(), *entries)
    resources = json.decode(json.encode(render(web, Options()).by_type, enc_hook=vars))

    def values(node, key):
        items = node.items() if isinstance(node, dict) else enumerate(node) if isinstance(node, list) else ()
        return {one for name, value in items for one in ([str(value)] if name == key else values(value, key))}

    routing = {kind: one for kind, one in resources.items() if not kind.endswith("Cluster")}
    assert values(routing, "idle_timeout") == {"0s"}
    assert values(routing, "timeout") <= {"0s"}
    assert not values(routing, "per_try_timeout")
    assert values(resources, "max_connections") == values(resources, "max_requests") == {str(NO_LIMIT)}


async def test_explain_shows_the_mesh_wide_retry_policy(autojump_clock):
    async with manifest_mesh() as mesh:
        await start(mesh, HTTP, {"defaultHttpRetryPolicy": {"attempts": 2, "retryOn": "gateway-error"}})
        asked = ExplainedRequest("web", "api")
        found = await explain(mesh.backend, asked, (), datacenter="dc1", default_allow=True, gather=no_reports)
    assert "gateway-error" in " ".join(found.extras)
