"""Observed traffic and dry runs over the API: proposals, windows, audit, and what is told of the agents asked."""

import json

import pytest
import yaml
from msgspec.structs import replace

from agent.api.observability.traffic import TrafficApi
from agent.common.definitions.resources import read_resources
from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.rpc.calls import EdgesGathered
from mesh.authz.coverage import describe_gaps
from mesh.authz.edges import Edge, ObservedListener
from mesh.errors import InvalidRequest, Refused
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.command import ConfigEntrySet, EntriesApply, IntentionUpsert, Register
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.intentions.intention import Intention
from mesh.model.intentions.pairs import Pair, Seen
from mesh.parsing.strict_json import MalformedJson
from tests.support.resources.field_table import manifest
from tests.support.state.state_backend import MemoryBackend

DRY_RUN, ALL, LOCAL = "/v1/connect/intentions/dry-run", "/v1/connect/edges", "/v1/agent/proxy/edges"
MANIFESTS = "/v1/resources/dry-run"
API = ObservedListener("api", True, 300.0, (Edge("web", "GET", "/a", 7, 0, ("/a",)),), 2)
SHAPE = {
    "Service": "api", "Protocol": "http", "Seconds": 300.0, "LeftOut": 2,
    "Edges": [
        {"Source": "web", "SourceNamespace": "", "Method": "GET", "Path": "/a",
         "Samples": ["/a"], "Allowed": 7, "Denied": 0, "Open": 0},
    ],
}  # fmt: skip


class Mesh:
    """The API over real state, and agents that saw `API`."""

    def __init__(self, *, default_allow: bool = False, pairs=None) -> None:
        self.backend = MemoryBackend()
        self.asked: list[float] = []
        family = TrafficApi(
            self.backend, "dc1", gather=self.gather, observed_here=self.here, default_allow=default_allow, pairs=pairs
        )
        self.handlers = {route.pattern: route.handler for route in family.routes()}

    async def gather(self, token: str, since_s: float, services: tuple[str, ...]) -> EdgesGathered:
        self.asked.append(since_s)
        return EdgesGathered((API,), ("c1", "c2"), ("c3",))

    async def here(self, since_s: float) -> tuple[ObservedListener, ...]:
        self.asked.append(since_s)
        return (API,)

    async def call(self, path: str, query: str = "", body: object = None) -> object:
        request = ApiRequest("PUT", path, Params(query), body=json.dumps(body).encode())
        response = await self.handlers[path](request)
        return json.loads(response.body)

    async def change(self, body: object, query: str = "") -> str:
        (edge,) = (await self.call(DRY_RUN, query, body))["Edges"]
        return edge["Change"]


def entry(*sources: dict, name: str = "api", **more: object) -> dict:
    return {"Kind": "service-intentions", "Name": name, "Sources": list(sources), **more}


async def test_observed_calls_are_listed_locally_and_cluster_wide():
    mesh = Mesh()
    assert await mesh.call(LOCAL, "since=5m") == [SHAPE]
    gaps = list(describe_gaps([API], ["c3"], 900.0))
    assert await mesh.call(ALL) == {"Services": [SHAPE], "Answered": ["c1", "c2"], "Missing": ["c3"], "NotSeen": gaps}
    assert mesh.asked == [300.0, 900.0]


async def test_a_dry_run_reports_each_edge_and_writes_nothing():
    mesh = Mesh()
    await mesh.backend.apply(IntentionUpsert(Intention("web", "api", "allow")))
    written = len(mesh.backend.commands)
    report = await mesh.call(DRY_RUN, "since=10m", entry({"Name": "web", "Action": "deny"}))
    assert report == {
        "Since": 600.0,
        "Destinations": ["api"],
        "Edges": [
            {
                "Effect": "newly-denied",
                "Change": "cut", "Source": "web", "Destination": "api", "Method": "GET", "Path": "/a",
                "Samples": ["/a"], "Allowed": 7, "Denied": 0, "Now": "allow", "Proposed": "deny", "SourceNamespace": "",
                "Rules": ["web=>api deny"], "Open": 0,
            }
        ],
        "Observed": [{"Service": "api", "Seconds": 300.0, "LeftOut": 2}],
        "Answered": ["c1", "c2"],
        "Missing": ["c3"],
        "NotSeen": list(describe_gaps([API], ["c3"], 600.0)),
    }  # fmt: skip
    assert len(mesh.backend.commands) == written


async def test_proposals_take_snake_case_lists_and_entries_that_remove_all_rules():
    mesh = Mesh()
    await mesh.backend.apply(IntentionUpsert(Intention("web", "api", "allow")))
    assert await mesh.change(entry()) == "cut"
    assert await mesh.change([entry(name="other"), entry({"name": "web", "action": "allow"})]) == "none"
    permissions = [{"action": "allow", "http": {"path_prefix": "/a", "methods": ["get"]}}]
    assert await mesh.change(entry({"Name": "web", "Permissions": permissions})) == "none"
    assert await mesh.change(entry({"Name": "*", "Action": "allow"}, name="*")) == "none"


async def test_a_dry_run_can_leave_out_the_services_that_it_cannot_affect():
    mesh = Mesh()
    await mesh.backend.apply(IntentionUpsert(Intention("web", "api", "allow")))
    assert await mesh.change(entry(name="other")) == "none"
    assert (await mesh.call(DRY_RUN, "only-affected", entry(name="other")))["Edges"] == []
    assert await mesh.call(DRY_RUN, "only-affected", entry()) == await mesh.call(DRY_RUN, "", entry())


async def test_audit_mode_denies_nothing():
    mesh = Mesh(default_allow=True)
    deny = entry({"Name": "web", "Action": "deny"})
    assert await mesh.change(deny) == "cut"
    assert await mesh.change(deny | {"Meta": {"mesh-intentions": "audit"}}) == "audited"
    assert await mesh.change(deny | {"Meta": {"mesh-intentions/web": "audit"}}) == "audited"
    whole = ConfigEntry("service-defaults", "api", {"Protocol": "http"}, {"mesh-intentions": "audit"})
    await mesh.backend.apply(ConfigEntrySet(whole))
    assert await mesh.change(deny) == "audited"
    await mesh.backend.apply(ConfigEntrySet(replace(whole, meta={"mesh-intentions": "enforce"})))
    everything = ConfigEntry("proxy-defaults", "global", {}, {"mesh-intentions": "audit"})
    await mesh.backend.apply(ConfigEntrySet(everything))
    assert await mesh.change(deny) == "cut"


async def test_a_dry_run_shows_what_ending_audit_mode_would_deny():
    mesh = Mesh()
    whole = ConfigEntry("service-defaults", "api", {"Protocol": "http"}, {"mesh-intentions": "audit"})
    await mesh.backend.apply(ConfigEntrySet(whole))
    assert await mesh.change([], "enforce") == "cut"  # by the default
    allow, deny = entry({"Name": "web", "Action": "allow"}), entry({"Name": "web", "Action": "deny"})
    assert [await mesh.change(one) for one in (allow, deny)] == ["none", "none"]
    assert [await mesh.change(one, "enforce") for one in (allow, deny)] == ["none", "cut"]
    assert await mesh.change(entry(name="other"), "enforce") == "none"

    await mesh.backend.apply(ConfigEntrySet(replace(whole, meta={})))
    await mesh.backend.apply(IntentionUpsert(Intention("web", "api", "deny", meta={"mesh-intentions": "audit"})))
    assert await mesh.change([], "enforce") == "cut"


@pytest.mark.parametrize("scope", ["service", "intention"])
async def test_every_way_to_end_audit_mode_reports_an_earlier_audited_call(scope):
    async def pairs(*_):
        pair = Pair(source="web", destination="api", protocol="http", outcome="learned")
        return [(pair, Seen(first_day=9, last_day=9, node="c1"))], []

    async def changes(*arguments):
        return [one["Change"] for one in (await mesh.call(*arguments))["Edges"]]

    mesh, audit = Mesh(default_allow=True, pairs=pairs), {scope: {"mesh-intentions": "audit"}}
    permission = {"Action": "deny", "HTTP": {"PathPrefix": "/reports"}}
    defaults = ConfigEntry("service-defaults", "api", {"Protocol": "http"}, audit.get("service", {}))
    await mesh.backend.apply(ConfigEntrySet(defaults))
    body = {"Sources": [{"Name": "web", "Permissions": [permission]}]}
    await mesh.backend.apply(ConfigEntrySet(ConfigEntry("service-intentions", "api", body, audit.get("intention", {}))))
    without_audit = HTTP if scope == "service" else entry({"Name": "web", "Permissions": [permission]})
    assert await changes(DRY_RUN, "", entry(name="other")) == ["none"]
    assert await changes(DRY_RUN, "enforce", []) == await changes(MANIFESTS, "", without_audit) == ["may-cut", "none"]


async def with_sidecar(*stored: dict, pairs=None) -> Mesh:
    """Return a mesh with default allow, a sidecar of the HTTP service `api`, and these manifests."""
    mesh = Mesh(default_allow=True, pairs=pairs)
    sidecar = Service("proxy", "proxy", port=21000, kind="connect-proxy", proxy=Proxy("api", local_service_port=80))
    await mesh.backend.apply(Register(Node("c1", "10.0.0.1"), sidecar))
    for document in (HTTP, *stored):
        (accepted,) = read_resources({"": yaml.safe_dump(document).encode()}).accepted
        await mesh.backend.apply(EntriesApply(written=(accepted.entry,)))
    return mesh


def policy(action: str, **rule: object) -> dict:
    return manifest("AuthorizationPolicy", {"action": action, "rules": [rule]}, action.lower())


HTTP = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
OTHER_PATHS = policy("ALLOW", to=[{"operation": {"paths": ["/b"]}}])
ALLOW_WEB = entry({"Name": "web", "Action": "allow"})


@pytest.mark.parametrize(
    ("stored", "query", "proposed", "change"),
    [
        ((), "", OTHER_PATHS, "cut"),
        ((), "", policy("DENY", to=[{"operation": {"methods": ["POST"]}}]), "none"),
        ((), "", policy("DENY", when=[{"key": "request.headers[x-a]", "values": ["b"]}]), "may-cut"),
        ((), "", HTTP | {"Protocol": "grpc"}, "may-cut"),
        ((OTHER_PATHS,), "delete", OTHER_PATHS, "opened"),
        ((OTHER_PATHS,), "", ALLOW_WEB, "none"),  # the policy still denies the call
        ((entry({"Name": "*", "Action": "deny"}, name="*"), ALLOW_WEB), "delete", ALLOW_WEB, "cut"),
    ],
)
async def test_a_dry_run_of_manifests_evaluates_the_whole_sidecar(stored, query, proposed, change):
    report = await (await with_sidecar(*stored)).call(MANIFESTS, query, proposed)
    assert [edge["Change"] for edge in report["Edges"]] == [change]
    assert not any("only authorization" in gap for gap in report["NotSeen"])


def allowing(**conditions: object) -> dict:
    return entry({"Name": "*", "Permissions": [{"Action": "allow", "HTTP": conditions}]})


@pytest.mark.parametrize(
    "rules",
    [
        (),
        (entry({"Name": "*", "Action": "allow"}),),
        (allowing(PathPrefix="/a"),),
        (allowing(Header=[{"Name": "x", "Present": True}]),),
        (policy("ALLOW", to=[{"operation": {"paths": ["/a"]}}]),),
    ],
)
@pytest.mark.parametrize(("protocol", "change"), [("http", "none"), ("http2", "may-cut")])
async def test_declaring_http_cuts_no_call_that_was_detected_as_http(rules, protocol, change):
    async def pairs(*_):
        pair = Pair(source="earlier", destination="api", protocol="http", outcome="allowed")
        return [(pair, Seen(first_day=9, last_day=9, node="c1"))], []

    mesh = await with_sidecar(HTTP | {"Protocol": "auto"}, *rules, pairs=pairs)
    report = await mesh.call(MANIFESTS, body=HTTP | {"Protocol": protocol})
    assert {edge["Source"]: edge["Change"] for edge in report["Edges"]} == {"web": change, "earlier": change}


async def test_declaring_http_cuts_a_connection_that_was_not_http():
    async def pairs(*_):
        pair = Pair(source="earlier", destination="api", protocol="tcp", outcome="allowed")
        return [(pair, Seen(first_day=9, last_day=9, node="c1"))], []

    report = await (await with_sidecar(HTTP | {"Protocol": "auto"}, pairs=pairs)).call(MANIFESTS, body=HTTP)
    assert {edge["Source"]: edge["Change"] for edge in report["Edges"]} == {"web": "none", "earlier": "cut"}


async def test_a_dry_run_of_intentions_includes_the_stored_policies():
    assert await (await with_sidecar(OTHER_PATHS)).change(ALLOW_WEB) == "none"


async def test_a_dry_run_states_that_it_does_not_evaluate_routes():
    redirect = {"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "gone"}}
    report = await (await with_sidecar()).call(MANIFESTS, body=redirect)
    assert "not the other effects of service-resolver" in report["NotSeen"][-1]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ([], "1 to 1000 service-intentions entries"),
        ("text", "expected a map, got 'string'"),
        ({"Kind": "service-defaults", "Name": "api"}, "takes entries of kind service-intentions"),
        (entry({"Name": "web", "Permissions": [{"Action": "allow"}]}), "HTTP is required"),
        (entry({"Name": "web"}), "Action must be set"),
        ([entry(), entry()], "two entries for 'api'"),
        (entry({"Name": "web", "Action": "deny"}, Meta={"mesh-intentions": "on"}), "must be one of enforce, audit"),
    ],
)
async def test_an_invalid_proposal_is_rejected_with_the_reason(body, reason):
    with pytest.raises((InvalidRequest, MalformedJson, Refused)) as raised:
        await Mesh().call(DRY_RUN, body=body)
    assert reason in str(raised.value)


@pytest.mark.parametrize("since", ["0s", "61m", "-5m", "long"])
async def test_the_window_is_bounded(since):
    with pytest.raises(InvalidRequest):
        await Mesh().call(LOCAL, f"since={since}")
