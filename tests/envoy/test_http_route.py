"""The end-to-end tests of HTTPRoutes, with Envoy as the sidecars."""

import pytest

from tests.e2e.test_http_routes import (  # noqa: F401
    mesh,
    route,
    test_a_route_holds_for_its_service_whatever_the_host,
    test_a_route_in_the_callers_namespace_is_theirs_alone,
    test_a_route_leads_to_another_service,
    test_a_route_may_be_for_one_port,
    test_a_rule_may_have_a_name,
    test_exact_paths_lead_to_their_services,
    test_paths_are_rewritten,
    test_query_parameters_decide_where_paths_say_nothing,
    test_request_headers_are_set_added_and_removed,
    test_requests_are_redirected,
    test_requests_are_shared_by_weight,
    test_the_most_specific_match_decides_wherever_it_stands,
)
from tests.envoy.harness import SOME_SIDES

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SOME_SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web", "guest"), ("shop", "red", "blue")))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: all(mesh.ask(of=one).app == one for one in mesh.apps) and mesh.ask(of="red", caller="guest").app)
