"""Security resources on real agents: the traffic and the commands that report on it agree."""

import http.client
import json
from contextlib import closing
from urllib.parse import quote

import pytest

from tests.e2e.echo_services import FIRST_UPSTREAM_PORT, Answer, Shown, world
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.proxies import WORKERS
from tests.support.agents.proxy_fixtures import ALL_SIDES, run_on
from tests.support.credentials.issuers import ISSUER, token
from tests.support.host.deadlines import DEADLINE_S
from tests.support.resources.security_resources import DENY_ADMIN, JWT_RULES, manifest, selector

pytestmark = [
    pytest.mark.extended,
    pytest.mark.opposite_setting("protocol", reason="a policy implies HTTP under a mesh-wide tcp"),
]

API = selector(app="api")
ROOT_TOKEN = "5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c"
EXPLAIN = "/v1/resources/explanation?source=web&destination=api"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    with world(tmp_path_factory.mktemp("effects"), "-proxy-workers=1") as made:
        made.serve("api")
        made.serve_calls("shop")
        made.call_from("web", "api", "shop", "db.example")
        made.start_proxies(proxies)
        made.wait(lambda: made.ask(of="api").status == 200)
        yield made


@pytest.fixture
def server(mesh):
    with Shown(mesh.agent.address, 18999, "external") as made:
        yield made
        made.shutdown()


def is_closed(mesh, service: str) -> bool:
    try:
        mesh.ask(of=service)
    except OSError, http.client.HTTPException:
        return True
    return False


@run_on(WORKERS, *ALL_SIDES)
def test_jwts_are_verified_without_a_declared_protocol_and_tcp_fails_closed(mesh):
    text = manifest("RequestAuthentication", API | JWT_RULES)
    assert "no protocol is declared for api" in mesh.mesh("apply", "-f", "-", stdin=text)
    mesh.wait(lambda: mesh.ask(of="api", headers={"Authorization": "Bearer forged"}).status == 401)
    assert mesh.ask(of="api").status == 200
    assert "401" in mesh.mesh("explain", "-from", "web", "-to", "api", "-header", "Authorization: Bearer forged")

    tcp, problem = "{kind: service-defaults, name: api, protocol: tcp}", "the protocol of api is not http"
    assert problem in mesh.mesh("apply", "-f", "-", stdin=tcp)
    mesh.wait(lambda: is_closed(mesh, "api"))
    for command, status in (("get", 0), ("analyze", 2), ("check", 1)):
        output = mesh.mesh(command, status=status)
        assert problem in output
        assert "set Protocol to http" in output
    assert "(connection closed): a RequestAuthentication" in mesh.mesh("explain", "-from", "web", "-to", "api")
    mesh.mesh("delete", "-f", "-", stdin=f"{text}\n---\n{tcp}")
    mesh.wait(lambda: mesh.ask(of="api", headers={"Authorization": "Bearer forged"}).status == 200)


@pytest.mark.parametrize(
    ("kind", "spec", "denial"), [("AuthorizationPolicy", DENY_ADMIN, 403), ("RequestAuthentication", JWT_RULES, 401)]
)
@run_on(WORKERS)  # Envoy drains the connection instead
def test_a_tcp_connection_from_before_a_resource_does_not_bypass_it(mesh, kind, spec, denial):
    text, forged = manifest(kind, API | spec), {"Authorization": "Bearer forged"}
    mesh.wait(lambda: mesh.ask("/admin", of="api", headers=forged).status == 200)
    with closing(http.client.HTTPConnection(mesh.agent.address, FIRST_UPSTREAM_PORT, timeout=DEADLINE_S)) as connection:

        def status() -> int:
            try:
                connection.request("GET", "/admin", headers=forged)
                return Answer(connection.getresponse()).status
            except OSError, http.client.HTTPException:
                return 0

        assert status() == 200
        mesh.mesh("apply", "-f", "-", stdin=text)
        mesh.wait(lambda: mesh.ask("/admin", of="api", headers=forged).status == denial)
        assert status() != 200
    mesh.mesh("delete", "-f", "-", stdin=text)
    mesh.wait(lambda: mesh.ask("/admin", of="api", headers=forged).status == 200)


@run_on(*ALL_SIDES)
def test_a_tcp_connection_from_before_a_policy_is_closed_once_envoy_has_drained_it(mesh):
    text = manifest("AuthorizationPolicy", API | DENY_ADMIN)
    mesh.wait(lambda: mesh.ask("/admin", of="api").status == 200)
    with closing(http.client.HTTPConnection(mesh.agent.address, FIRST_UPSTREAM_PORT, timeout=DEADLINE_S)) as connection:

        def status():
            try:
                connection.request("GET", "/admin")
                return Answer(connection.getresponse()).status
            except OSError, http.client.HTTPException:
                return 0

        assert status() == 200
        mesh.mesh("apply", "-f", "-", stdin=text)
        mesh.wait(lambda: mesh.ask("/admin", of="api").status == 403)
        mesh.wait(lambda: status() != 200)
    mesh.mesh("delete", "-f", "-", stdin=text)
    mesh.wait(lambda: mesh.ask("/admin", of="api").status == 200)


@run_on(WORKERS, *ALL_SIDES)
def test_grpc_calls_pass_a_sidecar_that_assumes_http(mesh):
    text = manifest("RequestAuthentication", selector(app="shop") | JWT_RULES)

    def grpc_status(*metadata: tuple[bytes, bytes]) -> bytes:
        with mesh.client("shop") as client:
            return client.answer(client.call(b"/a.Echo/Say", *metadata)).grpc_status

    mesh.mesh("apply", "-f", "-", stdin=text)

    def rejects_a_forged_jwt() -> bool:
        try:
            return grpc_status((b"authorization", b"Bearer forged")) == b"16"
        except AssertionError:  # a connection that is still relayed as TCP is closed when the resource takes effect
            return False

    mesh.wait(rejects_a_forged_jwt)
    assert grpc_status() == b"0"
    mesh.mesh("delete", "-f", "-", stdin=text)


@run_on(WORKERS)
def test_warn_only_applies_nothing_if_it_would_drop_part_of_a_policy(mesh):
    rules = {"rules": [{"from": [{"source": {"trustDomains": ["other.example"]}}]}]}
    text = f"{manifest('AuthorizationPolicy', API | rules)}\n---\n{manifest('DestinationRule', {'host': 'api'})}"
    assert "does not drop" in mesh.mesh("apply", "-warn-only", "-f", "-", stdin=text, status=1)
    status, body = mesh.agent.request("PUT", "/v1/resources?warn-only", text.encode())
    assert (status, b"does not drop" in body) == (400, True)
    assert json.loads(mesh.agent.get("/v1/resources")) == []


@run_on(WORKERS, *ALL_SIDES)
def test_a_deny_intention_blocks_an_external_host_and_explain_agrees(mesh, server):
    spec = {"hosts": ["db.example"], "ports": [{"number": 18999}], "endpoints": [{"address": mesh.agent.address}]}
    text, asked = manifest("ServiceEntry", spec), ("explain", "-from", "web", "-to", "db.example")
    mesh.mesh("apply", "-f", "-", stdin=text)
    mesh.wait(lambda: mesh.ask(of="db.example").app == "external")
    assert "18999 external\nAllowed: db.example has a ServiceEntry" in mesh.mesh(*asked)
    mesh.agent.intend("web", "db.example", "deny")
    mesh.wait(lambda: is_closed(mesh, "db.example"))
    assert ": the intention web -> db.example denies it." in mesh.mesh(*asked)
    mesh.agent.intend("web", "db.example", "allow")
    mesh.wait(lambda: mesh.ask(of="db.example").app == "external")
    mesh.mesh("delete", "-f", "-", stdin=text)


@run_on(WORKERS)
def test_explain_fetches_no_keys_for_a_proposed_resource(mesh, server):
    rules = {"jwtRules": [{"issuer": ISSUER, "jwksUri": f"http://{mesh.agent.address}:18999/keys"}]}
    header = quote(b"Authorization: Bearer " + token())
    body = manifest("RequestAuthentication", rules).encode()
    _status, response = mesh.agent.request("POST", f"{EXPLAIN}&header={header}", body)
    assert "not fetched until the resource is applied" in json.loads(response)["DecidedBy"]
    assert server.seen == 0


def test_reports_show_only_what_the_token_may_read(tmp_path):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}
    agent = AgentProcess("n1", tmp_path, "-dev", "-proxy-workers=1", settings={"acl": acl})

    def ask(method: str, path: str, body: str = "", secret: str = ROOT_TOKEN) -> str:
        with closing(http.client.HTTPConnection(agent.address, agent.http, timeout=DEADLINE_S)) as connection:
            connection.request(method, path, body, {"X-Consul-Token": secret})
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""

    agent.start()
    try:
        wait_until(lambda: agent.leader() and ask("PUT", "/v1/kv/ready"))
        tcp = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "tcp"}}
        assert ask("PUT", "/v1/config", json.dumps(tcp))  # so that the reports name api, for which HTTP is assumed
        sidecar = {
            "Service": "api-proxy",
            "Kind": "connect-proxy",
            "Port": 1,
            "Proxy": {"DestinationServiceName": "api"},
        }
        assert ask(
            "PUT", "/v1/catalog/register", json.dumps({"Node": "n2", "Address": "127.0.0.2", "Service": sidecar})
        )
        for source, destination, action in (("web", "*", "allow"), ("*", "api", "deny")):
            path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
            assert ask("PUT", path, json.dumps({"Action": action}))
        assert ask("PUT", "/v1/resources", manifest("AuthorizationPolicy", DENY_ADMIN))
        assert ask("PUT", "/v1/acl/policy", json.dumps({"Name": "reader", "Rules": 'mesh = "read"'}))
        reader = json.loads(ask("PUT", "/v1/acl/token", json.dumps({"Policies": [{"Name": "reader"}]})))["SecretID"]
        for method, path, hidden, shown in (
            ("POST", EXPLAIN, ("api-proxy", "=>api"), "lacks intention:read on api"),
            ("POST", "/v1/resources/analysis", ("hidden-intention", "for api"), "not-checked"),
            ("GET", "/v1/resources", ("for api",), "not fully checked"),
        ):
            everything, less = ask(method, path), ask(method, path, secret=reader)
            assert [(one in everything, one in less) for one in hidden] == [(True, False)] * len(hidden)
            assert shown in less
    finally:
        agent.stop()
