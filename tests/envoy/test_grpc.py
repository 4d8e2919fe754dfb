"""The end-to-end test of gRPC splits and intentions, with Envoy as the sidecars."""

from tests.e2e.test_grpc import agent, test_calls_of_one_connection_are_split_and_allowed_by_method  # noqa: F401
from tests.envoy.harness import SOME_SIDES, on_sides

pytestmark = on_sides(SOME_SIDES)
