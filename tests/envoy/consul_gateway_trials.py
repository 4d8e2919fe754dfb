"""The trials of Consul's ingress, API and terminating gateways, with Envoy as the gateway."""

from functools import partial

import pytest

from tests.gateways.consul_trials import (  # noqa: F401
    files,
    mesh,
    test_a_tcp_service_is_closed_to_a_denied_caller,
    test_a_terminating_gateway_enforces_intentions_and_selects_subsets,
    test_an_api_gateway_applies_a_backends_router_and_each_rules_jwt_requirement,
    test_connect_expose_leads_to_a_listener_and_tls_serves_the_leaf_with_its_host_names,
    test_tls_verifies_the_name_and_follows_replaced_files_and_the_host_is_rewritten,
)

pytestmark = pytest.mark.usefixtures("in_envoy", "no_nacks")


@pytest.fixture(scope="module")
def in_envoy(mesh, module_envoys):  # noqa: F811
    mesh.on_gateway = partial(module_envoys.add, mesh.agent)
    mesh.on_gateway("out")
