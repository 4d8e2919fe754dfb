"""The end-to-end test of an AuthorizationPolicy's dry run, with Envoy as the caller, as the callee and as both."""

from tests.e2e.test_authorization_policies import test_a_dry_run_is_counted_and_leaves_intentions_enforced  # noqa: F401
from tests.envoy.harness import SIDES, on_sides

pytestmark = on_sides(SIDES)
