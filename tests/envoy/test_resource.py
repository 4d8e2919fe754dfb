"""The end-to-end tests of Istio's resources that send requests, with Envoy as the sidecars.

The tests of access logs read the agent's log. Envoy writes its own, which test_policy.py reads.
"""

import json

import pytest

from tests.e2e.echo_services import world
from tests.e2e.test_resources import (  # noqa: F401
    add_services,
    apply,
    explained_after_an_ejection,
    load,
    test_a_canary_gets_its_header_and_its_share,
    test_a_document_is_for_the_service_of_its_namespace,
    test_a_new_version_gets_all_requests_or_none,
    test_a_policy_lets_its_callers_send_what_it_names,
    test_an_upstream_may_lead_out_of_the_mesh,
    test_strict_takes_no_plain_connection_in_its_namespace,
)
from tests.envoy.harness import SOME_SIDES, on_sides

pytestmark = on_sides(SOME_SIDES)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    """The callees always serve HTTP, because Envoy closes its TCP connections when a resource changes the protocol."""
    with world(tmp_path_factory.mktemp("resources"), "-proxy-workers=1") as made:
        made.proxy_config = {"protocol": "http"}
        add_services(made)
        proxies.start([(made.agent, "web")], [(made.agent, instance) for instance in made.apps])
        made.wait(lambda: all(made.ask(of=service).status == 200 for service in ("orders", "inventory", "vault")))
        yield made


def test_a_failing_instance_is_ejected_and_only_workers_report_it(mesh, apply, proxies):  # noqa: F811
    def caller_has_the_rule():
        if envoy := proxies.envoys.running.get((mesh.agent, "web")):
            return envoy.has_settings('"per_try_timeout": "2s"', '"max_pending_requests": 100,')
        (worker,) = json.loads(mesh.agent.get("/v1/agent/proxy/config?service=web"))["Workers"]
        return any(target["PendingMax"] == 100 for target in worker["Targets"])

    explained = explained_after_an_ejection(mesh, apply, caller_has_the_rule)
    assert ("ejected by sidecars" in explained) == (proxies.side == "callee")
