"""The end-to-end tests of JWTs, with Envoy as the caller, as the callee and as both."""

import pytest

from tests.e2e.test_tokens import (  # noqa: F401
    issuer,
    mesh,
    test_documents_say_whose_tokens_count_and_who_needs_one,
    test_intentions_ask_for_tokens_and_follow_the_issuers_keys,
)
from tests.envoy.harness import SIDES

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web",), ("api",)))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: mesh.ask(of="api").status == 200)
    yield
    for entry in ("service-intentions/api", "jwt-provider/okta"):  # the last test leaves them
        assert mesh.agent.request("DELETE", f"/v1/config/{entry}")[0] == 200
