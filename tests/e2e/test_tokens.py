"""An issuer, an agent that fetches its keys, and sidecars that let users in by them."""

import json
import time
from contextlib import contextmanager

import httpx
import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import WORKERS
from tests.support.agents.proxy_fixtures import ALL_SIDES, run_on
from tests.support.credentials.issuers import ISSUER, jwk, jwks, token
from tests.support.credentials.key_server import Keys
from tests.support.credentials.scripted_provider import scripted_provider

pytestmark = pytest.mark.extended

USERS = """\
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: users}
spec:
  selector: {matchLabels: {app: api}}
  jwtRules:
    - issuer: %s
      jwksUri: %s
      outputClaimToHeaders: [{header: x-user, claim: sub}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: operators}
spec:
  selector: {matchLabels: {app: api}}
  action: DENY
  rules:
    - to: [{operation: {paths: ["/admin*"]}}]
      when: [{key: "request.auth.claims[groups]", notValues: [ops]}]
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    with world(tmp_path_factory.mktemp("tokens"), "-proxy-workers=1") as made:
        for name in ("api", "web"):
            made.agent.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
        made.serve("api")
        made.call_from("web", "api")
        made.start_proxies(proxies)
        made.wait(lambda: made.ask(of="api").status == 200)
        yield made


@pytest.fixture
def issuer(mesh):
    keys = Keys(mesh.agent.address)
    yield keys
    keys.shutdown()
    keys.server_close()


def bearer(**claims):
    return {"Authorization": b"Bearer " + token(at_s=int(time.time()), **claims)}


@run_on(WORKERS, *ALL_SIDES)
def test_resources_specify_trusted_jwt_issuers_and_required_jwts(mesh, issuer):
    mesh.mesh("apply", "-f", "-", stdin=USERS % (ISSUER, issuer.url))
    mesh.wait(lambda: mesh.ask("/", of="api", headers=bearer()).seen.get("headers", {}).get("x-user") == "ann")
    assert mesh.ask("/", of="api").status == 200
    assert mesh.ask("/admin", of="api", headers=bearer()).status == 200
    for headers in ({}, bearer(groups=["dev"])):
        refused = mesh.ask("/admin", of="api", headers=headers)
        assert (refused.status, refused.text) == (403, "RBAC: access denied")
    expired = mesh.ask("/", of="api", headers=bearer(exp=1))
    assert (expired.status, expired.text) == (401, "Jwt is expired")
    said = mesh.mesh("explain", "-from", "web", "-to", "api", "-path", "/admin")
    assert "Denied (403): the AuthorizationPolicy operators denies it" in said
    header = f"Authorization: {bearer(exp=1)['Authorization'].decode()}"
    said = mesh.mesh("explain", "-from", "web", "-to", "api", "-header", header)
    assert "Denied (401): JWT validation failed (Jwt is expired" in said
    mesh.mesh("delete", "-f", "-", stdin=USERS % (ISSUER, issuer.url))
    mesh.wait(lambda: mesh.ask("/admin", of="api", headers=bearer(exp=1)).status == 200)


@run_on(WORKERS, *ALL_SIDES)
def test_an_issuer_without_a_jwks_uri_is_discovered(mesh):
    with scripted_provider() as provider:
        users, headers = USERS.replace("      jwksUri: %s\n", ""), bearer(iss=provider.issuer)
        assert "unless issuer is a URL" in mesh.mesh("apply", "-f", "-", stdin=users % "corp", status=1)
        mesh.mesh("apply", "-f", "-", stdin=users % provider.issuer)
        mesh.wait(lambda: mesh.ask("/", of="api", headers=headers).seen.get("headers", {}).get("x-user") == "ann")
        assert mesh.ask("/", of="api", headers=bearer(iss=provider.issuer, number=1)).status == 401
        mesh.mesh("delete", "-f", "-", stdin=users % provider.issuer)
        mesh.wait(lambda: mesh.ask("/admin", of="api", headers=bearer(exp=1)).status == 200)


def write_provider(mesh, issuer, **remote):
    """By default the keys are fetched every five minutes, and when a JWT has an unknown key."""
    keys = {"Remote": {"URI": issuer.url, **remote}}
    mesh.agent.put("/v1/config", {"Kind": "jwt-provider", "Name": "okta", "Issuer": ISSUER, "JSONWebKeySet": keys})


@pytest.fixture
def admins_only(mesh, issuer):
    """Write intentions that require a JWT with the role `admin`."""
    asking = {"Providers": [{"Name": "okta", "VerifyClaims": [{"Path": ["perms", "role"], "Value": "admin"}]}]}
    sources = [{"Name": "web", "Action": "allow"}]
    write_provider(mesh, issuer)
    mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "JWT": asking, "Sources": sources})
    yield
    for entry in ("service-intentions/api", "jwt-provider/okta"):
        assert mesh.agent.request("DELETE", f"/v1/config/{entry}")[0] == 200
    mesh.wait(lambda: mesh.ask(of="api").status == 200)


@run_on(WORKERS, *ALL_SIDES)
def test_intentions_require_a_jwt_with_a_claim(mesh, admins_only):
    assert "allow with a JWT" in mesh.mesh("intention", "list")
    mesh.wait(lambda: mesh.ask(of="api").status == 403)
    mesh.wait(lambda: mesh.ask(of="api", headers=bearer()).status == 200)
    assert mesh.ask(of="api", headers=bearer(perms={"role": "user"})).status == 403


@run_on(WORKERS)  # Envoy does not report a JWT with an unknown key
def test_intentions_require_jwts_and_follow_the_issuers_keys(mesh, issuer, admins_only):
    mesh.wait(lambda: mesh.ask(of="api").status == 403)
    mesh.wait(lambda: mesh.ask(of="api", headers=bearer()).status == 200)
    issuer.text = jwks(jwk(key_id="two", number=1))
    mesh.wait(lambda: mesh.ask(of="api", headers=bearer(number=1, key_id="two")).status == 200)
    assert mesh.ask(of="api", headers=bearer()).status == 403

    before = issuer.fetches
    write_provider(mesh, issuer, CacheDuration="1s")  # another unknown key would cause a fetch only after 10 s
    mesh.wait(lambda: issuer.fetches >= before + 2)
    issuer.status = 503
    mesh.wait(lambda: "returned HTTP 503" in mesh.mesh("proxy-config", "listeners"))
    assert mesh.ask(of="api", headers=bearer(number=1, key_id="two")).status == 200


@contextmanager
def issuer_in_mesh(mesh, name):
    """Run a service that publishes keys. Only the mesh knows its host name."""
    app = mesh.serve(name)
    app.shutdown()
    app.server_close()
    keys = Keys(*app.server_address)
    try:
        yield keys
    finally:
        keys.shutdown()
        keys.server_close()


def set_sources(mesh, destination, **actions):
    sources = [{"Name": name, "Action": action} for name, action in actions.items()]
    mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": destination, "Sources": sources})
    mesh.agent.wait_for_proxies(strict=False)  # or a workload could fetch its keys before the issuer denies that


def authentication(url, **fields):
    spec = {"jwtRules": [{"issuer": ISSUER, "jwksUri": url}], **fields}
    kind = {"apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication"}
    return json.dumps({**kind, "metadata": {"name": "users"}, "spec": spec})


def explained(mesh, *arguments, **claims):
    return mesh.mesh("explain", *arguments, "-header", f"Authorization: {bearer(**claims)['Authorization'].decode()}")


def key_failures(mesh):
    return {row["Service"]: row["Reason"] for row in json.loads(mesh.agent.get("/v1/mesh/traffic"))["KeyFailures"]}


@run_on(WORKERS, *ALL_SIDES)
def test_a_provider_in_the_mesh_that_admits_only_the_workload_gives_it_keys(mesh, issuer, admins_only):
    with issuer_in_mesh(mesh, "idp") as keys:
        keys.text = jwks(jwk(key_id="two", number=1))
        set_sources(mesh, "idp", api="allow", **{"*": "deny"})
        write_provider(mesh, keys, URI="http://idp.service.consul/keys")
        mesh.wait(lambda: mesh.ask(of="api", headers=bearer(number=1, key_id="two")).status == 200)


def test_each_workload_gets_the_keys_that_its_own_intentions_allow(tmp_path):
    def status(service, **claims):
        return mesh.ask(of=service, headers=bearer(**claims)).status

    with world(tmp_path, "-proxy-workers=1") as mesh, issuer_in_mesh(mesh, "idp") as keys:
        mesh.agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        for name in ("api", "other"):
            mesh.serve(name)
        mesh.call_from("web", "api", "other", "idp")
        set_sources(mesh, "idp", api="allow", web="allow", **{"*": "deny"})
        mesh.mesh("apply", "-f", "-", stdin=authentication("http://idp.default.svc.cluster.local/keys"))
        mesh.wait(lambda: (status("api"), status("api", number=1)) == (200, 401))
        mesh.wait(lambda: (status("idp"), status("idp", number=1)) == (200, 401))  # no intention admits it to itself
        mesh.wait(lambda: list(key_failures(mesh)) == ["other"])
        assert "policies of idp must allow other" in key_failures(mesh)["other"]
        assert status("other") == 401
        assert "api" in keys.callers
        assert "other" not in keys.callers
        assert "Allowed" in explained(mesh, "-from", "web", "-to", "api")
        assert "Denied (401)" in explained(mesh, "-from", "web", "-to", "api", number=1)
        without_keys = explained(mesh, "-from", "web", "-to", "other")
        assert "Denied (401)" in without_keys
        assert "policies of idp must allow other" in without_keys
        set_sources(mesh, "idp", other="allow", **{"*": "deny"})
        mesh.wait(lambda: status("other") == 200)
        assert status("api") == 200  # its last keys stay
        for service in ("api", "other"):
            assert "Allowed" in explained(mesh, "-from", "web", "-to", service)


def test_a_gateway_fetches_keys_with_its_own_identity(tmp_path):
    def status(**claims):
        headers = {"Host": "api.example", **bearer(**claims)}
        try:
            return httpx.get(f"http://{mesh.agent.address}:18443", headers=headers, trust_env=False).status_code
        except httpx.TransportError:
            return 0

    with world(tmp_path, "-proxy-workers=1") as mesh, issuer_in_mesh(mesh, "idp") as keys:
        mesh.agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        mesh.serve("api")
        set_sources(mesh, "idp", edge="allow", **{"*": "deny"})
        gateway = {"Name": "edge", "Kind": "ingress-gateway", "Address": mesh.agent.address, "Port": 18444}
        mesh.agent.put("/v1/agent/service/register", gateway)
        listeners = [{"Port": 18443, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["api.example"]}]}]
        mesh.agent.put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": listeners})
        mesh.mesh(
            "apply", "-f", "-", stdin=authentication("http://idp/keys", selector={"matchLabels": {"app": "edge"}})
        )
        mesh.wait(lambda: (status(), status(number=1)) == (200, 401))
        assert set(keys.callers) == {"edge"}
        assert "Allowed" in explained(mesh, "http://api.example:18443/")
        assert "Denied (401)" in explained(mesh, "-from", "edge", "-to", "api", number=1)
