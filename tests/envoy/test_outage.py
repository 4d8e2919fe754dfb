"""The end-to-end traffic tests in which agents and servers go down, with Envoy as the sidecars."""

import pytest

from tests.e2e import test_traffic as original
from tests.e2e.test_traffic import load, stream, world  # noqa: F401
from tests.envoy.harness import SOME_SIDES, on_sides
from tests.support.agents.processes import wait_until
from tests.support.resources.field_table import manifest

pytestmark = on_sides(SOME_SIDES)

OUTAGES = (
    "test_the_leaders_death_costs_no_request_and_writes_resume",
    "test_every_agent_knows_who_calls_whom_and_what_has_changed",
    "test_a_new_ca_root_costs_no_request_whoever_is_away_or_dies",
    "test_an_agent_that_leaves_costs_no_request_and_its_own_host_still_calls_others",
    "test_a_killed_agents_worker_serves_on_and_the_next_agent_takes_it_over",
    "test_with_all_servers_dead_sidecars_serve_on_and_new_connections_too",
)
# No default has these numbers. The default of 3 concurrent retries is too few for the connections of `load`.
RETRIES, CONCURRENT_RETRIES = 7, 99


@pytest.fixture
def retried_resets(world):  # noqa: F811
    """Add the retry policy without which Envoy does not resend a request that another sidecar has lost."""
    caller = world.proxies.envoys.running.get((world.web, "web"))
    if caller is None:
        return
    policy = {
        "retries": {"attempts": RETRIES, "retryOn": "reset"},
        "connectionPool": {"http": {"maxRetries": CONCURRENT_RETRIES}},
    }
    world.web.put("/v1/resources", manifest("DestinationRule", {"host": "api", "trafficPolicy": policy}))
    wait_until(lambda: caller.has_settings(f'"num_retries": {RETRIES}', f'"max_retries": {CONCURRENT_RETRIES}'))


globals().update({name: getattr(original, name) for name in OUTAGES})


@pytest.mark.usefixtures("retried_resets")
def test_with_all_servers_dead_sidecars_serve_on_and_new_connections_too(world, load, stream):  # noqa: F811
    """One instance's sidecars crash under load in this test."""
    original.test_with_all_servers_dead_sidecars_serve_on_and_new_connections_too(world, load, stream)


test_no_outage_has_left_a_traceback = original.test_everyone_stops_in_time_and_has_logged_no_traceback
