"""The end-to-end test of the cluster's default deny, with Envoy as the sidecars."""

from tests.e2e.test_default_deny import test_a_host_without_a_setting_inherits_the_deny_of_the_servers  # noqa: F401
from tests.envoy.harness import SOME_SIDES, on_sides

pytestmark = on_sides(SOME_SIDES)
