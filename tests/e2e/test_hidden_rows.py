"""Every GET of the route table is read with tokens that may see one service; markers in all else must never show."""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import count
from urllib.parse import quote

import pytest

from tests.e2e.route_samples import ENDLESS, ROOT, SETTINGS, World, sample
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.loopback import free_ports
from tests.support.state.declared_routes import PERMISSIONS

pytestmark = pytest.mark.extended

MARKER = "marker"
HIDDEN_NODE, HIDDEN_SERVICE, PATH = "markernode", "markerservice", "/reset/markerpath"
FILTERED = "X-Consul-Results-Filtered-By-ACLs"
POLICY_NUMBERS = count()
ONLY_X = """
service "x" { policy = "write" }
key "x" { policy = "read" }
event "x" { policy = "read" }
query "x" { policy = "read" }
"""
TOKENS = {
    "one service": ONLY_X,
    "one service and its node": ONLY_X + 'node "n1" { policy = "read" }\nsession "n1" { policy = "read" }',
}


def get(world: World, target: str, token: str) -> tuple[int, dict[str, str], bytes]:
    with closing(HTTPConnection(world.agent.address, world.agent.http, timeout=60)) as connection:
        connection.request("GET", target, headers={"X-Consul-Token": token})
        response = connection.getresponse()
        return (
            response.status,
            {name: value for name, value in response.getheaders() if name != "Date"},
            response.read(),
        )


def token_with(world: World, rules: str) -> str:
    policy = world.client.put("/v1/acl/policy", {"Name": f"p{next(POLICY_NUMBERS)}", "Rules": rules})
    return world.client.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]


def plant_markers(world: World) -> None:
    put = world.client.put
    described = {"Tags": ["markertag"], "Meta": {"m": "markermeta"}}
    for service in ("x", HIDDEN_SERVICE):
        check = {"CheckID": f"marker-{service}", "Name": "markercheck", "ServiceID": service, "Output": "markeroutput"}
        put(
            "/v1/catalog/register",
            {"Node": HIDDEN_NODE, "Address": "10.9.9.9", "NodeMeta": {"m": "markermeta"}, "Checks": [check]}
            | {"Service": {"Service": service, "Port": 1} | (described if service == HIDDEN_SERVICE else {})},
        )
    put("/v1/config", {"Kind": "service-defaults", "Name": HIDDEN_SERVICE, "Protocol": "http"})
    put(f"/v1/connect/intentions/exact?source=markercaller&destination={HIDDEN_SERVICE}", {"Action": "allow"})
    put("/v1/kv/x-markerkey", "markervalue")
    put("/v1/event/fire/markerevent", "markerpayload")
    put("/v1/session/create", {"Name": "markersession", "Node": HIDDEN_NODE, "NodeChecks": []})
    put("/v1/query", {"Name": "markerquery", "Service": {"Service": HIDDEN_SERVICE}}, method="POST")
    put("/v1/acl/role", {"Name": "markerrole"})
    inbound, caller, to_hidden, to_x, app = free_ports(5)
    check = {"Name": "markercheck", "TTL": "1h", "Status": "passing", "Notes": "markernotes"}
    hidden = {"Name": HIDDEN_SERVICE, "Port": app, "Check": check, "Connect": {"SidecarService": {"Port": inbound}}}
    put("/v1/agent/service/register", hidden | described)
    upstreams = [
        {"DestinationName": name, "LocalBindPort": port} for name, port in ((HIDDEN_SERVICE, to_hidden), ("x", to_x))
    ]
    sidecar = {"Port": caller, "Proxy": {"Upstreams": upstreams}, "Check": {"TTL": "1h", "Status": "passing"}}
    put("/v1/agent/service/register", {"Name": "markercaller", "Port": 2, "Connect": {"SidecarService": sidecar}})

    def path_was_seen() -> bool:
        with closing(HTTPConnection("127.0.0.1", to_hidden, timeout=10)) as connection, suppress(OSError):
            connection.request("GET", PATH)
            connection.getresponse().read()
        return PATH.encode() in get(world, "/v1/connect/edges", ROOT)[2]

    wait_until(path_was_seen, why=world.agent.log.read_text)


@pytest.fixture(scope="module")
def world(tmp_path_factory) -> Iterator[World]:
    agent = AgentProcess("n1", tmp_path_factory.mktemp("hidden"), "-dev", "-proxy-workers=1", settings=SETTINGS)
    agent.start()
    try:
        wait_until(lambda: b"Accessor" in agent.get(f"/v1/acl/token/self?token={ROOT}"), why=agent.log.read_text)
        world = World(agent)
        with closing(world.client):
            world.settle()
            plant_markers(world)
            yield world
    finally:
        agent.kill()
        agent.kill_workers()


def targets(world: World) -> Iterator[str]:
    for method, pattern in PERMISSIONS:
        if method == "GET" and pattern not in (*ENDLESS, "/v1/mesh/tap", "/v1/snapshot"):
            path, _, query = sample(world, method, pattern)[0].partition("?")
            for more in ("kind=", "cached", "recurse", "keys") if "/kv/" in path else ("kind=", "cached"):
                yield f"{path}?{query}&{more}"


def test_no_route_shows_a_marker_to_a_limited_token(world):
    showing = [one for one in targets(world) if MARKER.encode() in get(world, one, ROOT)[2]]
    assert len(showing) > 50
    for name, token in {"anonymous": "", **{name: token_with(world, one) for name, one in TOKENS.items()}}.items():
        assert [one for one in showing if MARKER.encode() in get(world, one, token)[2]] == [], name


def test_a_right_guess_about_a_hidden_row_gets_the_same_response_as_a_wrong_one(world):
    token = token_with(world, TOKENS["one service and its node"])
    paths = {one.partition("?")[0] for one in targets(world) if one.startswith(("/v1/catalog/", "/v1/health/"))}
    paths |= {one.removesuffix("/x") + f"/{HIDDEN_SERVICE}" for one in paths if one.endswith("/x")}
    guesses = [
        (f"{path}?{more}{selector.format(right)}", f"{path}?{more}{selector.format('wrong')}")
        for path in sorted(paths)
        for more in ("", "stale&")
        for selector, right in (
            ("tag={}", "markertag"),
            ("node-meta=m:{}", "markermeta"),
            ("filter=" + quote("NodeMeta.m == ") + "{}", "markermeta"),
            ("filter=" + quote("Service.Meta.m == ") + "{}", "markermeta"),
        )
    ]
    guesses.append(("/v1/event/list?name=markerevent", "/v1/event/list?name=wrong"))
    guesses.append(
        ("/v1/catalog/services?cached&node-meta=m:markermeta", "/v1/catalog/services?cached&node-meta=m:wrong")
    )
    # The index may move between two reads, so a difference counts only if it stays.
    assert [
        right for right, wrong in guesses if all(get(world, right, token) != get(world, wrong, token) for _ in range(3))
    ] == []


@pytest.mark.parametrize("path", ["/v1/agent/services", "/v1/agent/checks", "/v1/agent/members", "/v1/event/list"])
def test_local_lists_report_to_a_caller_with_a_token_that_they_were_filtered(world, path):
    assert get(world, path, token_with(world, ONLY_X))[1][FILTERED] == "true"
    assert FILTERED not in get(world, path, "")[1]
    assert FILTERED not in get(world, path, ROOT)[1]


@pytest.mark.parametrize(
    ("rules", "sees_paths"),
    [
        ('service "x" { policy = "write" }', False),
        (f'service "{HIDDEN_SERVICE}" {{ policy = "write" }}', True),
        (f'service "{HIDDEN_SERVICE}" {{ policy = "read" intentions = "write" }}', True),
        ('agent "other" { policy = "write" }', False),
    ],
)
def test_request_paths_are_for_those_who_control_the_service(world, rules, sees_paths):
    token = token_with(world, f'service_prefix "" {{ policy = "read" }}\nagent "n1" {{ policy = "read" }}\n{rules}')

    def dry_run(prefix: str) -> list[dict]:
        source = {"Name": "markercaller", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": prefix}}]}
        entry = {"Kind": "service-intentions", "Name": HIDDEN_SERVICE, "Sources": [source]}
        return json.loads(world.client.send("PUT", "/v1/connect/intentions/dry-run", entry, token=token)[1])["Edges"]

    for path in ("/v1/connect/edges", "/v1/agent/proxy/edges"):
        body = get(world, path, token)[2]
        assert b"markercaller" in body
        assert (b"markerpath" in body) == sees_paths
    assert ("markerpath" in str(dry_run("/"))) == sees_paths
    assert (dry_run("/reset")[0]["Proposed"] != dry_run("/wrong")[0]["Proposed"]) == sees_paths


def test_a_token_that_may_read_everything_sees_no_request_path_and_no_secret(world):
    token = world.client.put("/v1/acl/token", {"Policies": [{"Name": "builtin/global-read-only"}]})["SecretID"]
    bodies = {one: get(world, one, token)[2] for one in (*targets(world), "/v1/agent/metrics?format=prometheus")}
    assert [one for one, body in bodies.items() if b"markerpath" in body or ROOT.encode() in body] == []
