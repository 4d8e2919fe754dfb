"""The end-to-end tests of security resources, with Envoy as the caller, as the callee and as both."""

import http.client
from contextlib import closing

import pytest

from tests.e2e.echo_services import FIRST_UPSTREAM_PORT, Answer
from tests.e2e.test_policy_effects import (  # noqa: F401
    API,
    mesh,
    server,
    test_a_deny_intention_blocks_an_external_host_and_explain_agrees,
    test_grpc_calls_pass_a_sidecar_that_assumes_http,
    test_jwts_are_verified_without_a_declared_protocol_and_tcp_fails_closed,
)
from tests.envoy.harness import SIDES
from tests.support.resources.security_resources import DENY_ADMIN, manifest

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web",), ("api", "shop")))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: mesh.ask(of="api").status == 200)


def test_a_tcp_connection_from_before_a_policy_is_closed_once_envoy_has_drained_it(mesh):  # noqa: F811
    text = manifest("AuthorizationPolicy", API | DENY_ADMIN)
    mesh.wait(lambda: mesh.ask("/admin", of="api").status == 200)
    with closing(http.client.HTTPConnection(mesh.agent.address, FIRST_UPSTREAM_PORT, timeout=20)) as connection:

        def status():
            try:
                connection.request("GET", "/admin")
                return Answer(connection.getresponse()).status
            except (OSError, http.client.HTTPException):
                return 0

        assert status() == 200
        mesh.mesh("apply", "-f", "-", stdin=text)
        mesh.wait(lambda: mesh.ask("/admin", of="api").status == 403)
        mesh.wait(lambda: status() != 200)
    mesh.mesh("delete", "-f", "-", stdin=text)
    mesh.wait(lambda: mesh.ask("/admin", of="api").status == 200)
