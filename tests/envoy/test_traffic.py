"""The end-to-end traffic tests on a cluster, with Envoy as the caller, as the callee and as both."""

import pytest

from tests.e2e import test_traffic as original
from tests.e2e.test_traffic import _tries, load, new_stream_works, stream  # noqa: F401
from tests.envoy.harness import SETTINGS, SIDES, all_tests, on_sides
from tests.envoy.test_outage import OUTAGES
from tests.support.agents.meshed_cluster import meshed
from tests.support.agents.processes import wait_until

pytestmark = on_sides(SIDES)

ONLY_FOR_WORKERS = {
    "test_a_killed_worker_is_replaced_and_serves_what_the_last_one_did": "an agent does not start Envoy",
    "test_workers_are_replaced_through_the_api_without_a_failed_request": "the API replaces only workers",
    "test_an_instance_whose_worker_dies_costs_no_request": "it kills one of two workers; test_outage.py kills Envoy",
}


@pytest.fixture(scope="module")
def world(tmp_path_factory, proxies):
    folder = tmp_path_factory.mktemp("traffic")
    with meshed(folder, "-proxy-workers=1", servers=1, proxies=proxies, settings=SETTINGS) as made:
        wait_until(lambda: _tries(new_stream_works, made))
        yield made


def test_an_application_that_dies_costs_no_request(world, load):  # noqa: F811
    """The callee's sidecar marks its 503, and the caller's sidecar retries at the other instance."""
    world.apps["c2"].stop()
    load.wait(100)
    world.apps["c2"].start()
    world.wait_instances("c1", "c2")
    assert load.failures == []


globals().update(all_tests(original, without=ONLY_FOR_WORKERS | dict.fromkeys(OUTAGES, "in test_outage.py")))
