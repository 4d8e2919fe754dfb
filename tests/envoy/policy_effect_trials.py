"""The end-to-end tests of security resources, with Envoy as the caller, as the callee and as both."""

import pytest

from tests.e2e.test_policy_effects import (  # noqa: F401
    mesh,
    server,
    test_a_deny_intention_blocks_an_external_host_and_explain_agrees,
    test_a_tcp_connection_from_before_a_resource_does_not_bypass_it,
    test_grpc_calls_pass_a_sidecar_that_assumes_http,
    test_jwts_are_verified_without_a_declared_protocol_and_tcp_fails_closed,
)
from tests.envoy.harness import SIDES

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web",), ("api", "shop")))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: mesh.ask(of="api").status == 200)
