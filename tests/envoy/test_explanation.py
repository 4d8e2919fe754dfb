"""The end-to-end tests in which `mesh explain` predicts an authorization, with Envoy as the sidecars."""

from tests.e2e import test_explain_authorization as original
from tests.e2e.test_explain_authorization import mesh  # noqa: F401
from tests.envoy.harness import SOME_SIDES, all_tests, on_sides

pytestmark = on_sides(SOME_SIDES)

WITHOUT_TRAFFIC = (
    "test_the_command_shows_a_rewritten_request_and_a_redirect",
    "test_intention_check_notes_a_policy_or_an_external_host_that_decides_otherwise",
)
globals().update(all_tests(original, without=dict.fromkeys(WITHOUT_TRAFFIC, "it sends no request")))
