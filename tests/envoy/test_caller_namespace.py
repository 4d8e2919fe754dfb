"""The end-to-end test of callers' namespaces under ACLs, with Envoy as the sidecars."""

from tests.e2e.test_caller_namespaces import agent, test_only_an_entitled_token_gives_its_sidecar_a_namespace  # noqa: F401
from tests.envoy.harness import SOME_SIDES, on_sides

pytestmark = on_sides(SOME_SIDES)
