"""Rules keep applying to the right port and workload while a registration changes."""

import pytest
import trio

from tests.support.resources.field_table import manifest
from tests.support.sidecars.both_settings import in_both_settings
from tests.support.sidecars.port_mesh import CLOSED, QUERY, REQUEST, exchange, port_mesh


def deny(rule, namespace="default", **spec):
    policy = manifest("AuthorizationPolicy", {"action": "DENY", "rules": [rule], **spec})
    policy["metadata"]["namespace"] = namespace
    return policy


async def test_a_pooled_connection_stays_with_its_port_when_the_default_port_changes(autojump_clock):
    async with port_mesh() as mesh:
        await mesh.serve("api", {"http-a": 8080, "http-b": 8081}, "one")
        await mesh.serve("api", {"http-b": 8091, "http-a": 8090}, "two")
        await mesh.caller("web", "api:http-a")
        assert set(await mesh.calls(4, "api:http-a")) == {"one/http-a", "two/http-a"}
        await mesh.serve("api", {"http-b": 8081, "http-a": 8080}, "one")
        assert set(await mesh.calls(4, "api:http-a")) == {"one/http-a", "two/http-a"}


@pytest.mark.parametrize(
    ("upstream", "number", "ports"),
    [
        ("api", 8080, {"two": 8081, "one": 8080, "three": 8082}),
        ("api:two", 8081, {"one": 8080, "two": 8082, "three": 8081}),
    ],
    ids=["another default", "swapped numbers"],
)
@in_both_settings("protocol")
async def test_an_open_connection_follows_the_rules_of_the_port_that_it_reached(
    autojump_clock, upstream, number, ports, is_default
):
    async with port_mesh() as mesh:
        await mesh.serve("api", {"one": 8080, "two": 8081, "three": 8082})
        await mesh.caller("web", upstream)
        before, after = await mesh.connect(upstream), await mesh.connect(upstream)
        await trio.sleep(1)
        await mesh.serve("api", ports)
        data = QUERY if is_default else REQUEST  # a detected request is forwarded by the current rules
        assert await exchange(before, data) == ("api/one" if number == 8080 else "api/two")
        await mesh.apply(deny({"to": [{"operation": {"ports": [str(number)]}}]}))
        assert await exchange(after, data) == CLOSED


async def test_the_connections_to_a_default_port_end_when_it_is_no_longer_served(autojump_clock):
    async with port_mesh() as mesh:
        await mesh.serve("api", {"one": 8080, "two": 8081})
        await mesh.caller("web", "api")
        stream = await mesh.connect("api")
        await trio.sleep(1)
        await mesh.serve("api", {"two": 8081})
        assert await exchange(stream, REQUEST) == CLOSED


@pytest.mark.parametrize(
    ("declared", "policy"),
    [
        ("Prod", deny({}, "prod")),
        ("", deny({})),
        ("Prod", deny({}, "istio-system", selector={"matchLabels": {"namespace": "Prod"}})),
    ],
    ids=["upper case", "empty", "selector"],
)
async def test_a_workload_gets_the_policies_of_the_namespace_in_its_certificate(autojump_clock, declared, policy):
    async with port_mesh() as mesh:
        await mesh.serve("api", 8080, meta={"namespace": declared})
        await mesh.caller("web", "api")
        assert await mesh.call("api") == "api"
        await mesh.apply(policy)
        assert [await mesh.call("api"), await mesh.call("api", QUERY)] == ["403", CLOSED]


@pytest.mark.parametrize("namespace", ["prod", "Prod"])
async def test_a_route_to_a_namespace_ignores_its_case(autojump_clock, namespace):
    async with port_mesh() as mesh:
        await mesh.serve("api", 8080)
        await mesh.serve("next", 8081, "upper", meta={"namespace": "Prod"})
        await mesh.serve("next", 8082, "other")
        await mesh.caller("web", "api")
        rule = {"route": [{"destination": {"host": f"next.{namespace}.svc.cluster.local"}}]}
        await mesh.apply(manifest("VirtualService", {"hosts": ["api"], "tcp": [rule]}))
        assert set(await mesh.calls(2, "api")) == {"upper"}
