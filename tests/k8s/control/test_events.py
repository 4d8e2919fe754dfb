"""Events and warnings, with the chart's permissions and webhooks, against a real API server."""

import base64
import json
import os
import re
import time
from collections import Counter
from contextlib import contextmanager

import pytest
import yaml

from mesh.kubernetes.resources.apply_analysis import WEBHOOK_NAME, analysis_path
from tests.k8s.control.custom_resources import ISTIO, create, define
from tests.k8s.support import CHART, ROOT, apply, eventually, get, kubectl, run

ROUTES = 1000
QUIET_S = float(os.environ.get("MESH_QUIET_S", "45"))  # the time in which nothing may be written again
_REQUESTS = re.compile(r"^apiserver_request_total\{(.*)\} (\S+)$", re.MULTILINE)


def istio(kind, name, **spec):
    group = "security" if kind == "AuthorizationPolicy" else "networking"
    return {"apiVersion": f"{group}.istio.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def route(name):
    """Return a route for a Service that does not exist."""
    return istio("VirtualService", name, hosts=[name], http=[{"route": [{"destination": {"host": name}}]}])


def events(namespace):
    return get("events", f"--namespace={namespace}", "--field-selector=source=mesh")["items"]


def writes():
    """Return the API server's count of the attempts to write an event, and to write a VirtualService's status."""
    counts = Counter()
    for text, count in _REQUESTS.findall(kubectl("get", "--raw=/metrics")):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', text))
        is_counted = labels["resource"] == "events" or (labels["resource"], labels["subresource"]) == (
            "virtualservices",
            "status",
        )
        if is_counted and labels["verb"] in ("POST", "PUT", "PATCH"):
            counts[labels["resource"]] += int(float(count))
    return counts


@contextmanager
def webhooks(plane, controller):
    flags = ("--show-only=templates/validation.yaml",)
    configuration = yaml.safe_load(run("helm", "template", CHART, *flags))
    ca, secret = base64.b64encode(controller.ca.read_bytes()).decode(), (plane.folder / "tls/tls.key").read_bytes()
    for webhook in configuration["webhooks"]:
        path = analysis_path(secret) if webhook["name"] == WEBHOOK_NAME else webhook["clientConfig"]["service"]["path"]
        webhook["clientConfig"] = {"url": controller.url + path, "caBundle": ca}
    apply(configuration)
    try:
        yield
    finally:
        kubectl("delete", "validatingwebhookconfiguration", "mesh-validator")


@pytest.fixture(scope="module", autouse=True)
def definitions():
    define(ISTIO, "virtualservices", "destinationrules", "authorizationpolicies")


def test_apply_and_delete_warn(plane):
    def attempt(verb, manifest):
        flags = ("--namespace=warned", "--dry-run=server", "--filename=-")
        return kubectl(verb, *flags, given=json.dumps(manifest), fails=True)

    policy = istio(
        "AuthorizationPolicy", "closed", action="DENY", rules=[{"to": [{"operation": {"methods": ["PUT"]}}]}]
    )
    create(json.dumps(policy), "warned")
    page = (ROOT / "docs/kubernetes/troubleshooting.md").read_text()
    example = yaml.safe_load(re.search(r"```yaml\n(.*?)```", page, re.DOTALL)[1])
    promised = re.search(r"# (Warning: .*)\.\.\.", page)[1].replace("shop/", "warned/")
    with plane.controller() as controller, webhooks(plane, controller):
        output = eventually(lambda: attempt("apply", example), lambda text: promised in text, 120)
        assert "created" in output
        output = eventually(lambda: attempt("delete", policy), lambda text: "Warning: Mesh: " in text, 120)
        assert "removes a restriction of AuthorizationPolicy warned/closed: `action: DENY" in output
        assert "deleted" in output
    kubectl("delete", "authorizationpolicies", "--all", "--namespace=warned")


def test_describe_shows_a_finding_and_the_next_leader_renews_an_old_event(plane):
    create(json.dumps(route("typo")), "described")
    with plane.controller():
        first, *_ = eventually(lambda: events("described"))
    described = kubectl("describe", "virtualservice/typo", "--namespace=described").partition("\nEvents:")[2]
    assert re.search(r"Warning +Analysis .* mesh +" + re.escape(first["message"][:30]), described)
    name = ("--namespace=described", f"event/{first['metadata']['name']}")
    kubectl("patch", *name, "--type=merge", '--patch={"lastTimestamp": "2020-01-01T00:00:00Z"}')
    with plane.controller():
        renewed = eventually(lambda: get(*name), lambda event: event["count"] == 2)
    assert renewed["lastTimestamp"] >= renewed["firstTimestamp"] == first["firstTimestamp"]
    kubectl("delete", "virtualservices", "--all", "--namespace=described")


def test_a_thousand_routes_get_each_status_and_event_once_also_across_a_restart(plane):
    def flagged():
        found = get("virtualservices", "--namespace=many")["items"]
        statuses = (condition["status"] for one in found for condition in one.get("status", {}).get("conditions", ()))
        return sum(status == "False" for status in statuses)

    def is_complete():
        time.sleep(5)  # the lists are large
        return len({event["involvedObject"]["name"] for event in events("many")}) == ROUTES == flagged()

    create("", "many")
    listed = {"apiVersion": "v1", "kind": "List", "items": [route(f"typo-{number}") for number in range(ROUTES)]}
    before, others_before = writes(), len(get("events", "--all-namespaces")["items"])
    with plane.controller():
        kubectl("create", "--namespace=many", "--validate=false", "--filename=-", given=json.dumps(listed))
        eventually(is_complete)
        time.sleep(QUIET_S / 3)
    with plane.controller():
        time.sleep(2 * QUIET_S / 3)
    counted, stored = writes() - before, len(get("events", "--all-namespaces")["items"]) - others_before
    assert {event["count"] for event in events("many")} == {1}
    assert counted == {"virtualservices": ROUTES, "events": stored}, len(events("many"))
    kubectl("delete", "--raw=/apis/networking.istio.io/v1/namespaces/many/virtualservices")
