"""The end-to-end tests of GRPCRoutes, with Envoy as the sidecars."""

import pytest

from tests.e2e.test_grpc_routes import (  # noqa: F401
    answered_by,
    mesh,
    route,
    test_calls_of_one_connection_are_shared_by_weight,
    test_metadata_is_set_added_and_removed_as_other_metadata_says,
)
from tests.envoy.harness import SOME_SIDES

pytestmark = pytest.mark.usefixtures("side", "no_nacks")


@pytest.fixture(scope="module", params=SOME_SIDES)
def side(request, mesh, module_envoys):  # noqa: F811
    callers, callees = ([(mesh.agent, one) for one in names] for names in (("web",), ("shop", "red", "blue")))
    module_envoys.run_side(request.param, callers, callees)
    mesh.wait(lambda: answered_by(mesh) == {"shop": 1})
