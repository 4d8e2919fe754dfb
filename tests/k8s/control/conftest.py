import pytest

from tests.k8s.control.plane import control_plane, install_permissions


@pytest.fixture(scope="session", autouse=True)
def permissions():
    """The controller's service account and roles, from the chart."""
    install_permissions()


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    """A Mesh server for one file of tests. `with plane.controller(): ...` runs a controller."""
    with control_plane(tmp_path_factory.mktemp("plane")) as started:
        yield started


@pytest.fixture(scope="module")
def controller(plane):
    """A controller with the default settings. A file of tests that uses it cannot start another leader."""
    with plane.controller() as started:
        yield started
