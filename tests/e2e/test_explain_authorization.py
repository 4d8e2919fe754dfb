"""`mesh explain` authorizes a request in the form in which it reaches the destination's sidecar."""

import json
from urllib.parse import urlencode

import pytest

from mesh.model.envoy_rules import ENVOY_RULES_KEY
from tests.e2e.echo_services import world
from tests.support.agents.proxies import BOTH, CALLEE, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.resources.security_resources import DENY_ALL, manifest, selector

pytestmark = pytest.mark.extended

POLICY = selector(app="api") | {
    "action": "DENY",
    "rules": [
        {"to": [{"operation": {"paths": ["/admin"]}}, {"operation": {"hosts": ["internal.example"]}}]},
        {"when": [{"key": "request.headers[x-team]", "values": ["red"]}]},
    ],
}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    with world(tmp_path_factory.mktemp("explain"), "-proxy-workers=1") as made:
        made.serve("api", "api-1", version="v1")
        made.serve("api", "api-2", version="v2")
        made.serve("vault")
        made.call_from("web", "api")
        made.start_proxies(proxies)
        made.agent.intend("web", "vault", "deny")
        made.wait(lambda: made.ask(of="api").status == 200)
        yield made


@pytest.fixture
def apply(mesh):
    """Yield a function that applies resources. They are deleted after the test."""
    applied = []

    def run(*texts: str) -> None:
        applied.append("\n---\n".join(texts).encode())
        assert mesh.agent.request("PUT", "/v1/resources", applied[-1])[0] == 200

    yield run
    for text in applied:
        assert mesh.agent.request("DELETE", "/v1/resources", text)[0] == 200
    mesh.wait(lambda: all(mesh.ask(path, of="api").status == 200 for path in ("/admin", "/path", "/v2", "/a%2fb")))


def route(prefix: str, host: str = "api", subset: str = "", **more: object) -> dict:
    destination = {"host": host} | ({"subset": subset} if subset else {})
    return {"match": [{"uri": {"prefix": prefix}}], "route": [{"destination": destination}], **more}


def declared_for_envoy(proxies, service: str) -> list[str]:
    """Return the entry without which a callee's Envoy relays TCP, and so cannot respond with 403."""
    entry = {"Kind": "service-defaults", "Name": service, "Protocol": "http"}
    return [json.dumps(entry)] if proxies.is_envoy(CALLEE) else []


def explained(mesh, path: str) -> dict:
    query = urlencode({"source": "web", "destination": "api", "path": path})
    return json.loads(mesh.agent.request("POST", f"/v1/resources/explanation?{query}", b"")[1])


def assert_agree(mesh, path: str, status: int) -> None:
    mesh.wait(lambda: mesh.ask(path, of="api").status == status)
    assert explained(mesh, path)["Status"] == status, path


def test_rewrites_header_edits_and_routes_to_another_service_are_authorized(mesh, apply, proxies):
    routes = [
        route("/path", rewrite={"uri": "/admin"}),
        route("/admin", rewrite={"uri": "/public"}),
        route("/host", rewrite={"authority": "internal.example"}),
        route("/header", headers={"request": {"set": {"x-team": "red"}}}),
        route("/vault", "vault"),
    ]
    service = manifest("VirtualService", {"hosts": ["api"], "http": routes})
    apply(manifest("AuthorizationPolicy", POLICY), service, *declared_for_envoy(proxies, "vault"))
    for path, status in (("/path", 403), ("/admin", 200), ("/host", 403), ("/header", 403), ("/vault", 403)):
        assert_agree(mesh, path, status)


@run_on(BOTH)
def test_an_envoy_without_a_declared_protocol_denies_by_closing_the_connection(mesh, apply):
    apply(manifest("VirtualService", {"hosts": ["api"], "http": [route("/vault", "vault"), route("/")]}))
    mesh.wait(lambda: json.loads(mesh.agent.get("/v1/health/connect/vault"))[0]["Service"]["Meta"].get(ENVOY_RULES_KEY))
    assert_agree(mesh, "/vault", 503)
    assert "for a 403, set the service's protocol to http" in explained(mesh, "/vault")["DecidedBy"]


@run_on(WORKERS)  # sends no request
def test_the_command_shows_a_rewritten_request_and_a_redirect(mesh, apply):
    moved = {"match": [{"uri": {"prefix": "/old"}}], "redirect": {"uri": "/new"}}
    apply(manifest("VirtualService", {"hosts": ["api"], "http": [moved, route("/a", rewrite={"uri": "/b"})]}))
    rewritten, redirected = (
        mesh.mesh("explain", "-from", "web", "-to", "api", "-path", path) for path in ("/a/1", "/old")
    )
    assert "sent as api/b/1\nAllowed: " in rewritten
    assert redirected.endswith("The caller's sidecar responds to 100 % with 301, location http://api/new.\n")


def test_a_policy_for_one_version_applies_to_the_requests_that_reach_it(mesh, apply, proxies):
    routes = [route("/v1", subset="v1"), route("/v2", subset="v2"), route("/")]
    policy = manifest("AuthorizationPolicy", selector(version="v2") | DENY_ALL)
    apply(policy, manifest("VirtualService", {"hosts": ["api"], "http": routes}), *declared_for_envoy(proxies, "api"))
    assert_agree(mesh, "/v2", 403)
    assert_agree(mesh, "/v1", 200)
    assert "api-2-sidecar-proxy; other instances allow it" in explained(mesh, "/")["DecidedBy"]


@pytest.mark.parametrize(
    ("setting", "path", "status"),
    [
        ({"MergeSlashes": True}, "//admin", 403),
        ({"PathWithEscapedSlashesAction": "UNESCAPE_AND_FORWARD"}, "/a%2f..%2fadmin", 403),
        ({"PathWithEscapedSlashesAction": "REJECT_REQUEST"}, "/a%2fb", 400),
        ({"PathWithEscapedSlashesAction": "UNESCAPE_AND_REDIRECT"}, "/a%2fb", 307),
    ],
)
def test_the_path_normalization_of_the_mesh_entry_applies(mesh, apply, setting, path, status):
    entry = json.dumps({"Kind": "mesh", "HTTP": {"Incoming": {"RequestNormalization": setting}}})
    routes = manifest("VirtualService", {"hosts": ["api"], "http": [route("/")]})
    apply(manifest("AuthorizationPolicy", POLICY), routes, entry)
    assert_agree(mesh, path, status)


@run_on(WORKERS)  # sends no request
def test_intention_check_notes_a_policy_or_an_external_host_that_decides_otherwise(mesh, apply):
    external = {"hosts": ["db.example"], "ports": [{"number": 18999}], "endpoints": [{"address": mesh.agent.address}]}
    routes = manifest("VirtualService", {"hosts": ["api"], "http": [route("/")]})
    apply(manifest("AuthorizationPolicy", DENY_ALL), manifest("ServiceEntry", external), routes)
    output = mesh.mesh("intention", "check", "web", "api")
    assert output.startswith("Allowed\nNote: only intentions were checked; a request for / is denied: the Auth")
    assert mesh.mesh("intention", "check", "web", "vault", status=1) == "Denied\n"
    mesh.agent.intend("api", "*", "deny")
    output = mesh.mesh("intention", "check", "api", "db.example", status=1)
    assert "is allowed: db.example has a ServiceEntry" in output
    assert "not registered" not in output
    assert mesh.agent.request("DELETE", "/v1/connect/intentions/exact?source=api&destination=*")[0] == 200
