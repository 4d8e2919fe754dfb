"""The two copies of the application, which all steps share. Their logs are saved in .results/acceptance."""

import os
import shutil

import pytest

from tests.acceptance import hosts, pods
from tests.k8s.containers import watched_containers
from tests.k8s.node import IMAGE_VARIABLE
from tests.packages.machines import ROOT

PLATFORM = "kubernetes" if os.environ.get(IMAGE_VARIABLE) else "hosts"
collect_ignore = ["on_hosts" if PLATFORM == "kubernetes" else "on_kubernetes"]
OWN_HOSTS = ("test_patroni.py", "test_long_connections.py")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Other hosts end before the shops start, and no step disturbs the shops before the test of their health."""
    items.sort(key=lambda item: (item.path.name not in OWN_HOSTS, item.path.name != "test_healthy.py"))


@pytest.fixture(scope="session", autouse=True)
def containers():
    with watched_containers():
        yield


@pytest.fixture(scope="session")
def chart():
    """Mesh on Kubernetes, for steps that bring their own pods."""
    pods.install()


@pytest.fixture(scope="session", params=[PLATFORM])  # the parameter puts the platform in each test's ID
def shops():
    if PLATFORM == "hosts" and "MESH_PACKAGES" not in os.environ:
        pytest.skip("needs root, the packages and the applications: run `.ci/run acceptance`")
    logs = ROOT / ".results/acceptance" / PLATFORM
    shutil.rmtree(logs, ignore_errors=True)
    with (hosts if PLATFORM == "hosts" else pods).shops() as (shop, control):
        try:
            for copy in (control, shop):
                copy.deploy()
                copy.wait_until_serving()
            yield shop, control
        finally:
            shop.save_logs(logs / "mesh")
            control.save_logs(logs / "control")


@pytest.fixture(scope="session")
def shop(shops):
    """The application in the mesh, under default deny and with the resources of `istio`."""
    return shops[0]


@pytest.fixture(scope="session")
def control(shops):
    """The same application without Mesh."""
    return shops[1]
