"""Helm's upgrades of a release, beside objects that it does not render."""

import pytest

from tests.k8s.control.custom_resources import GATEWAY_API, define
from tests.k8s.support import CHART, apply, get, kubectl, run
from tests.support.gateways.gateway_api import resource
from tests.tools.record_release import RELEASES, checkout

NAMESPACE = "release"
OWN = f"--namespace={NAMESPACE}"


def helm(*arguments):
    """Run Helm without hooks, whose pods cannot start here, and with the client-side apply of Helm 3."""
    flags = () if run("helm", "version", "--short").startswith("v3") else ("--server-side=false",)
    return run("helm", *arguments, OWN, "--no-hooks", *flags)


def upgrade(chart=CHART):
    helm("upgrade", "--install", "mesh", chart, "--create-namespace", "--skip-crds")


@pytest.fixture(autouse=True)
def release():
    yield
    run("helm", "uninstall", "mesh", OWN, "--no-hooks", "--ignore-not-found")
    kubectl("delete", "secrets", "--all", OWN)


def secrets():
    return [secret["data"] for secret in get("secrets", "mesh", "mesh-controller", OWN)["items"]]


def test_the_secrets_that_a_chart_once_rendered_outlast_the_upgrade_and_the_uninstallation():
    for commit in ("2151a103", "89038bac"):  # the second keeps the Secrets that the first has rendered
        upgrade(checkout(commit) / "charts/mesh")
    before = secrets()
    upgrade(checkout(RELEASES[-1]) / "charts/mesh")
    upgrade()
    assert secrets() == before
    assert "kind: Secret" not in run("helm", "get", "manifest", "mesh", OWN)
    run("helm", "uninstall", "mesh", OWN, "--no-hooks")
    assert secrets() == before


def test_a_gateway_class_that_exists_is_left_to_its_creator():
    define(GATEWAY_API, "gatewayclasses")
    apply(resource("GatewayClass", "mesh", {"controllerName": "mesh/gateway-controller"}, ""))
    upgrade()
    assert not is_helms()
    kubectl("delete", "gatewayclass", "mesh")
    for _ in range(2):
        upgrade()
        assert is_helms()


def is_helms():
    return "meta.helm.sh/release-name" in get("gatewayclass", "mesh")["metadata"].get("annotations", {})
