"""A rule that needs HTTP is rejected for a `tcp` service, in either order and by every way to write it."""

import base64
import json

import pytest

from agent.common.definitions.resources import read_resources
from mesh.model.catalog import SIDECAR_KIND, Node, Proxy, Service, ServicePort
from mesh.model.command import Applied, EntriesApply, FormatsBegin, Register
from mesh.model.formats import LEVEL
from tests.support.credentials import issuers
from tests.support.resources.ext_authz import extension
from tests.support.resources.field_table import manifest
from tests.support.sidecars.manifest_mesh import manifest_mesh


@pytest.fixture
async def api(api):
    await api.backend.apply(FormatsBegin(LEVEL))
    return api


def entry(kind, name="api", **fields):
    return {"Kind": kind, "Name": name, **fields}


def mesh_wide(protocol):
    return entry("proxy-defaults", "global", Config={"protocol": protocol})


def limited(rate=1, **fields):
    return entry("service-defaults", RateLimits={"InstanceLevel": {"RequestsPerSecond": rate}}, **fields)


def hashed(**policy):
    return entry("service-resolver", LoadBalancer={"Policy": "maglev", "HashPolicies": [policy]})


def with_protocol(rule, protocol):
    """Return the manifests that have a rule and declare a protocol, the declaration first."""
    declared = entry("service-defaults", Protocol=protocol)
    return [rule | declared] if rule.get("Kind") == "service-defaults" else [declared, rule]


def accepted(*manifests):
    return read_resources({str(number): json.dumps(one).encode() for number, one in enumerate(manifests)}).accepted


async def by_apply(api, given):
    response = await api.http.put("/v1/resources", content=json.dumps(given))
    return "" if response.status_code == 200 else response.text


async def by_config(api, given):
    if "Kind" not in given:
        return await by_apply(api, given)
    response = await api.put("/v1/config", given)
    return "" if response.status_code == 200 else response.text


async def by_controller(api, given):
    stored = accepted(given)[0].entry
    change = {"Kind": stored.kind, "Name": stored.name, "Manifest": given}
    (result,) = (await api.put("/v1/owners/east", [change])).json()
    return result["Message"]


async def register(api, **fields):
    sidecar = Service("sidecar", "api-sidecar-proxy", port=21000, kind=SIDECAR_KIND, proxy=Proxy("api", **fields))
    result = await api.backend.apply(Register(Node("host", "127.0.0.1"), sidecar))
    assert isinstance(result, Applied), result


ROUTES = {"hosts": [{"rules": [{"action": {"type": "Forward", "targets": [{"target": "api"}]}}]}]}
BY_PATH = {"InstanceLevel": {"Routes": [{"PathPrefix": "/a", "RequestsPerSecond": 1}]}}
REQUEST_LIMIT = manifest(
    "Sidecar",
    {"workloadSelector": {"labels": {"app": "api"}}, "inboundConnectionPool": {"http": {"http2MaxRequests": 5}}},
)
RULES = [
    ("service-defaults api: RateLimits", limited()),
    ("service-defaults api: RateLimits", entry("service-defaults", RateLimits=BY_PATH)),
    ("service-defaults api: LocalRequestTimeoutMs", entry("service-defaults", LocalRequestTimeoutMs=5)),
    ("service-resolver api: RequestTimeout", entry("service-resolver", RequestTimeout="1s")),
    ("service-resolver api: LoadBalancer.HashPolicies", hashed(Field="header", FieldValue="x-user")),
    ("service-traffic api: Traffic.routes", entry("service-traffic", Traffic={"routes": ROUTES})),
]
SIDECAR_RULE = "Sidecar default/api: inboundConnectionPool.http.http2MaxRequests", REQUEST_LIMIT
EXTENSION_RULE = "service-defaults api: EnvoyExtensions", extension()
ROUTE = manifest("VirtualService", {"hosts": ["api"], "http": [{"route": [{"destination": {"host": "api"}}]}]})
FIX = "set Protocol to auto or http in the service-defaults of api"
every_writer = pytest.mark.parametrize("write", [by_apply, by_config, by_controller])


@every_writer
@pytest.mark.parametrize(("name", "rule"), [*RULES, SIDECAR_RULE, EXTENSION_RULE])
async def test_a_rule_is_rejected_under_a_declared_tcp(api, write, name, rule):
    results = [await write(api, one) for one in with_protocol(rule, "tcp")]
    assert f"{name} needs HTTP, but api has the protocol tcp; {FIX}" in results[-1]


@every_writer
@pytest.mark.parametrize(("name", "rule"), [*RULES, SIDECAR_RULE, EXTENSION_RULE, ("default/api: spec", ROUTE)])
async def test_declaring_tcp_is_rejected_under_a_rule(api, write, name, rule):
    assert not any([await write(api, one) for one in with_protocol(rule, "auto")])
    assert f"{name} needs HTTP" in await write(api, with_protocol(rule, "tcp")[0])


@every_writer
@pytest.mark.parametrize(("name", "rule"), [*RULES, SIDECAR_RULE])
async def test_a_rule_and_a_mesh_wide_tcp_are_rejected_in_either_order(api, write, name, rule):
    await register(api)
    expected = f"{name} needs HTTP, but api has the mesh-wide protocol tcp; {FIX}"
    assert await write(api, mesh_wide("tcp")) == ""
    assert expected in await write(api, rule)
    assert [await write(api, mesh_wide("auto")), await write(api, rule)] == ["", ""]
    assert expected in await write(api, mesh_wide("tcp"))


@pytest.mark.parametrize(
    "manifests",
    [
        [mesh_wide("http"), limited()],
        [mesh_wide("tcp"), ROUTE, limited()],
        [mesh_wide("tcp"), extension()],
        [mesh_wide("tcp"), hashed(SourceIP=True)],
        [mesh_wide("tcp"), limited(0), entry("service-defaults", "web", MaxRequestHeadersKB=96)],
        [mesh_wide("tcp"), REQUEST_LIMIT],  # no service is known to have that label
    ],
)
async def test_a_rule_that_takes_effect_is_accepted(api, manifests):
    assert not any([await by_apply(api, one) for one in manifests])


@pytest.mark.parametrize(
    "proxy",
    [
        {"config": {"protocol": "http"}},
        {
            "local_service_port": 5432,
            "local_service_ports": (ServicePort("db", 5432, default=True), ServicePort("http", 80)),
        },
    ],
)
async def test_a_rate_limit_is_accepted_if_a_registered_port_is_http(api, proxy):
    await register(api, **proxy)
    assert await by_config(api, limited(Protocol="tcp")) == ""


async def test_a_stored_conflict_blocks_only_a_change_of_its_rule(api):
    stored = accepted(limited(Protocol="tcp"), ROUTE)
    await api.backend.apply(EntriesApply(tuple(one.entry for one in stored)))
    for given in (mesh_wide("tcp"), entry("service-defaults", "web"), limited(Protocol="tcp", MaxInboundConnections=9)):
        assert await by_apply(api, given) == ""
    assert FIX in await by_apply(api, limited(2, Protocol="tcp"))
    assert await by_apply(api, limited(2, Protocol="auto")) == ""


async def test_a_rate_limit_takes_effect_without_a_declared_protocol(autojump_clock):
    async with manifest_mesh() as mesh:
        await mesh.add("api")
        await mesh.add("web", calls=("api",))
        await mesh.apply(mesh_wide("auto"), limited())
        assert [(await mesh.request()).status for _ in range(3)] == [200, 429, 429]


@every_writer
async def test_a_jwt_requirement_and_tcp_are_rejected_in_either_order(api, write):
    keys = base64.b64encode(issuers.jwks(issuers.jwk("ES256")).encode()).decode()
    provider = entry("jwt-provider", "shop", Issuer="shop", JSONWebKeySet={"Local": {"JWKS": keys}})
    required = entry(
        "service-intentions", JWT={"Providers": [{"Name": "shop"}]}, Sources=[{"Name": "web", "Action": "allow"}]
    )
    tcp, auto = (entry("service-defaults", Protocol=protocol) for protocol in ("tcp", "auto"))
    assert not any([await write(api, one) for one in (provider, tcp)])
    assert 'service "api" has protocol "tcp"' in await write(api, required)
    assert not any([await write(api, one) for one in (auto, required)])
    assert 'service "api" has protocol "tcp"' in await write(api, tcp)
