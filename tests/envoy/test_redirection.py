"""The end-to-end tests of `mesh redirect-traffic` and transparent proxies, with Envoy as the sidecars."""

from tests.e2e import test_transparent as original
from tests.e2e.test_transparent import world  # noqa: F401
from tests.envoy.harness import SOME_SIDES, all_tests, on_sides
from tests.support.host.namespaces import needs_namespaces

pytestmark = [*on_sides(SOME_SIDES), needs_namespaces]

ONLY_FOR_WORKERS = {
    "test_a_service_is_loaded_at_its_first_use_and_stays_loaded": "Envoy gets all services in advance",
}
globals().update(all_tests(original, without=ONLY_FOR_WORKERS))
