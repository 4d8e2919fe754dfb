"""The validating webhook with the chart's rules, against a real API server."""

import base64
import signal

import pytest
import yaml

from tests.k8s.control.custom_resources import CONSUL, GATEWAY_API, create, define, status_when
from tests.k8s.support import CHART, apply, eventually, kubectl, run

NAMESPACE = "validation"
DENIED = "denied the request"
GATEWAYS = """
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: validation-NAME}
spec: {controllerName: NAME/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: NAME}
spec: {gatewayClassName: validation-NAME, listeners: [{name: web, port: 80, protocol: HTTP}]}
"""
ROUTE = """
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: api}
spec: {parentRefs: [PARENTS], rules: [{matches: [{path: {type: RegularExpression, value: "("}}]}]}
"""
DEFAULTS = """
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceDefaults
metadata: {name: api, finalizers: [example.com/kept]}
spec: {protocol: smtp}
"""


def attempt(text, *flags):
    return kubectl("apply", f"--namespace={NAMESPACE}", "--filename=-", *flags, given=text, fails=True)


@pytest.fixture(scope="module", autouse=True)
def webhook(controller):
    define([*CONSUL, *GATEWAY_API], "servicedefaults", "gatewayclasses", "gateways", "httproutes")
    create("", NAMESPACE)
    flags = ("--show-only=templates/validation.yaml",)
    configuration = yaml.safe_load(run("helm", "template", CHART, *flags))
    ca = base64.b64encode(controller.ca.read_bytes()).decode()
    for webhook in configuration["webhooks"]:
        webhook["clientConfig"] = {"url": f"{controller.url}/validate", "caBundle": ca}
    apply(configuration)
    eventually(lambda: attempt(DEFAULTS, "--dry-run=server"), lambda text: DENIED in text)
    yield
    kubectl("delete", "validatingwebhookconfiguration", "mesh-validator")
    kubectl("delete", "gateways", "--all", f"--namespace={NAMESPACE}")
    kubectl("delete", "gatewayclasses", "validation-mesh", "validation-other", "--ignore-not-found")


def test_an_invalid_route_is_rejected_only_if_all_its_gateways_are_meshs():
    def route_to(parents):
        return attempt(ROUTE.replace("PARENTS", parents), "--dry-run=server")

    for name in ("mesh", "other"):
        create(GATEWAYS.replace("NAME", name), NAMESPACE)
    assert "spec.rules[0]" in eventually(lambda: route_to("{name: mesh}"), lambda text: DENIED in text)
    assert route_to("{name: other}").endswith("created (server dry run)\n")
    shared = eventually(
        lambda: route_to("{name: mesh}, {name: other}"), lambda text: "created" in text and "Mesh" in text
    )
    assert "Warning: Mesh: this object is invalid" in shared


def test_a_hung_controller_blocks_nothing_and_what_it_missed_can_be_deleted(controller):
    controller.process.send_signal(signal.SIGSTOP)
    try:
        assert "created" in attempt(DEFAULTS)
    finally:
        controller.process.send_signal(signal.SIGCONT)
    name, target = "servicedefaults/api", f"--namespace={NAMESPACE}"
    status_when(name, NAMESPACE, lambda status: "smtp" in status["conditions"][0]["message"])
    eventually(lambda: attempt(DEFAULTS.replace("smtp", "imap"), "--dry-run=server"), lambda text: DENIED in text)
    kubectl("label", target, name, "team=shop")
    kubectl("delete", target, name, "--wait=false")
    kubectl("patch", target, name, "--type=merge", '--patch={"metadata": {"finalizers": null}}')
    assert kubectl("get", target, name, "--ignore-not-found") == ""
