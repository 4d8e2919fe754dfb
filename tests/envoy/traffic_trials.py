"""The end-to-end traffic tests on a cluster, with Envoy as the caller, as the callee and as both."""

import pytest

from tests.e2e.test_traffic import (  # noqa: F401
    _tries,
    load,
    new_stream_works,
    stream,
    test_a_deny_closes_matching_streams_and_leaves_other_traffic_alone,
    test_checks_and_exposed_paths_go_through_the_sidecar,
    test_every_flip_of_an_intention_takes_effect,
    test_routes_of_config_entries_take_effect_and_their_removal_restores,
)
from tests.envoy.harness import SETTINGS, SIDES
from tests.support.meshed_cluster import meshed
from tests.support.processes import wait_until

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with meshed(tmp_path_factory.mktemp("traffic"), "-proxy-workers=1", servers=1, settings=SETTINGS) as made:
        yield made


@pytest.fixture(scope="module", params=SIDES)
def side(request, world, module_envoys):
    callees = [*((agent, "api") for agent in world.api_on), (world.api_on[-1], "echo")]
    module_envoys.run_side(request.param, [(world.web, "web")], callees)
    world.wait_instances("c1", "c2")
    wait_until(lambda: _tries(new_stream_works, world))


def test_an_application_that_dies_costs_no_request(world, load):  # noqa: F811
    """The callee's sidecar marks its 503, and the caller's sidecar retries at the other instance."""
    world.apps["c2"].stop()
    load.wait(100)
    world.apps["c2"].start()
    world.wait_instances("c1", "c2")
    assert load.failures == []


def test_a_rate_limit_applies_to_each_instance(world):
    defaults = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
    limit = {"RequestsPerSecond": 1, "RequestsMaxBurst": 5}
    world.web.put("/v1/config", {**defaults, "RateLimits": {"InstanceLevel": limit}})
    wait_until(lambda: [world.ask()[0] for _ in range(20)].count(429) > 15)
    world.web.put("/v1/config", defaults)
    world.wait_instances("c1", "c2")
