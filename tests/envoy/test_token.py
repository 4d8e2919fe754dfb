"""The end-to-end tests of JWTs, with Envoy as the caller, as the callee and as both."""

import pytest

from tests.e2e.test_tokens import (  # noqa: F401
    bearer,
    issuer,
    mesh,
    test_documents_say_whose_tokens_count_and_who_needs_one,
)
from tests.envoy.harness import SIDES
from tests.support.credentials.issuers import ISSUER

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web",), ("api",)))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: mesh.ask(of="api").status == 200)


def test_intentions_ask_for_a_jwt_with_a_claim(mesh, issuer):  # noqa: F811
    """Envoy does not report a JWT with an unknown key, so the original test's key rotation is left out."""
    okta = {"Kind": "jwt-provider", "Name": "okta", "Issuer": ISSUER, "JSONWebKeySet": {"Remote": {"URI": issuer.url}}}
    asking = {"Providers": [{"Name": "okta", "VerifyClaims": [{"Path": ["perms", "role"], "Value": "admin"}]}]}
    sources = [{"Name": "web", "Action": "allow"}]
    mesh.agent.put("/v1/config", okta)
    mesh.agent.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "JWT": asking, "Sources": sources})
    mesh.wait(lambda: mesh.ask(of="api").status == 403)
    mesh.wait(lambda: mesh.ask(of="api", headers=bearer()).status == 200)
    assert mesh.ask(of="api", headers=bearer(perms={"role": "user"})).status == 403
    for entry in ("service-intentions/api", "jwt-provider/okta"):
        assert mesh.agent.request("DELETE", f"/v1/config/{entry}")[0] == 200
    mesh.wait(lambda: mesh.ask(of="api").status == 200)
