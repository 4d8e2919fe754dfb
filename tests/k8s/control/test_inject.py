"""The webhook with the chart's selectors, and `mesh k8s inject`, against a real API server."""

import base64
import itertools
import json
import os
import random
import ssl
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import httpx
import msgspec
import pytest
import yaml

from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.objects import Metadata, Object, Pod
from mesh.kubernetes.pod_settings import pod_settings
from tests.k8s.control.random_limits import random_pod_spec, random_rules
from tests.k8s.support import CHART, PATIENCE_S, RESTRICTED, ROOT, SYSTEM, apply, eventually, get, kubectl, run
from tests.tools.record_release import RELEASES, checkout

FOLLOWING = "injection.followLabelsOf={istio,consul}"
GUARD = "node.guard=true"
SIDECAR, AMBIENT, ISTIO = {"mesh/mode": "sidecar"}, {"istio.io/dataplane-mode": "ambient"}, "istio-injection"
NAMESPACES = {
    "inject-plain": {},
    "inject-sidecar": SIDECAR,
    "inject-node": {"mesh/mode": "node", ISTIO: "enabled"},
    "inject-istio": {ISTIO: "enabled"},
    "inject-disabled": {ISTIO: "disabled", "istio.io/rev": "a"},
    "inject-revision": {"istio.io/rev": "a"},
    "inject-ambient": AMBIENT,
    "inject-limited": SIDECAR,
    "inject-restricted": {**SIDECAR, "pod-security.kubernetes.io/enforce": "restricted"},
}
METADATA = [
    {},
    *({"labels": {"mesh/mode": mode}} for mode in ("sidecar", "node", "none", "sidcar")),
    *({"labels": {"sidecar.istio.io/inject": value}} for value in ("true", "false")),
    *({"annotations": {"consul.hashicorp.com/connect-inject": value}} for value in ("True", "false")),
    {"annotations": {"sidecar.istio.io/inject": "false"}},
    {"labels": {"istio.io/rev": "a"}},
    {"labels": AMBIENT},
]


def pod(metadata=(), **spec):
    app = {"name": "app", "image": "app", "securityContext": RESTRICTED, "livenessProbe": {"tcpSocket": {"port": 80}}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a", **dict(metadata)},
        "spec": {"containers": [app], **spec},
    }


def rendered(*values, chart=CHART):
    """Return the chart's objects by kind and name."""
    flags = (f"--namespace={SYSTEM}", "--set=node.guard=false")
    text = run("helm", "template", chart, *flags, *(f"--set={value}" for value in values))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


@pytest.fixture(scope="module")
def create(tmp_path_factory):
    """A function that creates a pod as a dry run, and returns the response. It is faster than kubectl."""
    apply(
        *(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
            for name, labels in NAMESPACES.items()
        )
    )
    path = Path(os.environ["KUBECONFIG"])
    config, folder = (
        yaml.safe_load(kubectl("config", "view", "--flatten", f"--kubeconfig={path}")),
        tmp_path_factory.mktemp("admin"),
    )
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    (folder / "admin.pem").write_bytes(
        b"".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key"))
    )
    context.load_cert_chain(folder / "admin.pem")
    with httpx.Client(base_url=cluster["server"], verify=context, trust_env=False, timeout=PATIENCE_S) as http:
        for name in (*NAMESPACES, SYSTEM):
            eventually(lambda name=name: http.get(f"/api/v1/namespaces/{name}/serviceaccounts/default").is_success)
        yield lambda namespace, body: http.post(f"/api/v1/namespaces/{namespace}/pods?dryRun=All", json=body)


@contextmanager
def webhook(create, controller, objects, path="/inject"):
    """Install the chart's webhooks for a controller outside the cluster."""
    configuration = objects["MutatingWebhookConfiguration", "mesh-injector"]
    for one in configuration["webhooks"]:
        one["clientConfig"] = {
            "url": controller.url + path,
            "caBundle": base64.b64encode(controller.ca.read_bytes()).decode(),
        }
    apply(configuration)
    try:
        wanted = "mesh-sidecar" if path == "/inject" else "failed calling webhook"
        eventually(lambda: create("inject-sidecar", pod()).text, lambda text: wanted in text)
        yield
    finally:
        kubectl("delete", "mutatingwebhookconfiguration", "mesh-injector")
        eventually(lambda: create("inject-sidecar", pod()).text, lambda text: wanted not in text)


@pytest.fixture(scope="module")
def controller(plane):
    with plane.controller(modes=["node", "sidecar"]) as started:
        yield started


@pytest.mark.parametrize(
    "values",
    [(), (FOLLOWING,), (FOLLOWING, "modes={sidecar}"), (FOLLOWING, GUARD), (GUARD, "modes={node}")],
    ids=" ".join,
)
def test_without_the_webhook_exactly_the_selected_pods_are_rejected(create, controller, values):
    objects = rendered(*values)
    config = msgspec.yaml.decode(objects["ConfigMap", "mesh-controller"]["data"]["config.yaml"], type=ControllerConfig)
    with webhook(create, controller, objects, path="/broken"):
        for (name, labels), metadata in itertools.product(NAMESPACES.items(), METADATA):
            namespace = Object(metadata=Metadata(name=name, labels=labels))
            mode = pod_settings(msgspec.convert(pod(metadata), Pod), namespace, config, is_new=True).mode
            response = create(name, pod(metadata))
            is_changed = mode == "sidecar" or (mode == "node" and config.node.guard)
            # Where node mode uses the webhook, a pod that opts out by another mesh's label may still need it.
            if is_changed or FOLLOWING not in values or ("node" in config.modes and not config.node.guard):
                assert response.status_code == (500 if is_changed else 201), (labels, metadata, response.text)
        assert create(SYSTEM, pod({"labels": SIDECAR})).is_success
        assert create("inject-sidecar", pod(hostNetwork=True)).is_success
        gateway = pod({"labels": {"mesh/gateway": "edge"}}, containers=[{"name": "mesh-sidecar", "image": "mesh"}])
        assert create("inject-sidecar", gateway).is_success


def limit_range(container, whole_pod):
    """Return a LimitRange with these fields for memory."""
    limits = [
        {"type": kind, **{field: {"memory": value} for field, value in fields.items()}}
        for kind, fields in (("Container", container), ("Pod", whole_pod))
    ]
    return {"kind": "LimitRange", "spec": {"limits": limits}}


@contextmanager
def limited(rule):
    apply({"apiVersion": "v1", "metadata": {"name": "own"}, **rule}, namespace="inject-limited")
    try:
        yield
    finally:
        kubectl("delete", rule["kind"], "own", "--namespace=inject-limited")


class TestInjection:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def installed(cls, create, controller):
        with webhook(create, controller, rendered()):
            yield

    def test_a_pod_with_a_typo_gets_a_sidecar_and_a_warning(self, create):
        response = create("inject-sidecar", pod({"annotations": {"mesh/upstream": "api:1"}}))
        spec = response.json()["spec"]
        assert [one["name"] for one in spec["initContainers"]] == ["mesh-redirect", "mesh-sidecar"]
        assert spec["containers"][0]["livenessProbe"]["httpGet"]["port"] == 15020
        assert "did you mean mesh/upstreams?" in response.headers["warning"]
        assert create("inject-sidecar", pod(**spec)).json()["spec"] == spec

    def test_an_application_with_the_proxys_user_is_rejected(self, create):
        response = create("inject-sidecar", pod(securityContext={"runAsUser": 61337}))
        assert response.status_code == 403
        assert "the container app runs as user 61337" in response.text

    def test_a_pod_without_redirection_meets_the_restricted_standard(self, create):
        assert "violates PodSecurity" in create("inject-restricted", pod()).text
        response = create("inject-restricted", pod({"annotations": {"mesh/transparent-proxy": "false"}}))
        assert [one["name"] for one in response.json()["spec"]["initContainers"]] == ["mesh-sidecar"]

    @pytest.mark.parametrize(
        ("container", "whole_pod", "limit"),
        [
            ({}, {}, "512Mi"),
            ({"max": "300Mi", "maxLimitRequestRatio": "1"}, {}, "256Mi"),
            ({"min": "200Mi", "default": "200Mi"}, {"max": "600Mi"}, "400Mi"),
            ({"defaultRequest": "90Mi"}, {"maxLimitRequestRatio": "1200m"}, "256Mi"),
        ],
    )
    def test_the_sidecar_fits_a_limit_range(self, create, container, whole_pod, limit):
        def sidecar_limit():
            response = create("inject-limited", pod())
            return response.is_success and response.json()["spec"]["initContainers"][1]["resources"].get("limits")

        with limited(limit_range({"default": "100Mi"} | container, whole_pod)):
            eventually(sidecar_limit, lambda found: found == {"memory": limit})

    def test_the_sidecar_has_the_limits_that_a_quota_requires(self, create):
        size = {"cpu": "100m", "memory": "64Mi"}
        app = pod(containers=[{"name": "app", "image": "app", "resources": {"limits": size}}])
        hard = {"limits.cpu": "1", "limits.memory": "1Gi", "requests.memory": "1Gi"}
        with limited({"kind": "ResourceQuota", "spec": {"hard": hard}}):
            eventually(lambda: "must specify limits.cpu for: app" in create("inject-limited", pod()).text)
            eventually(lambda: create("inject-limited", app).is_success)

    def test_the_api_server_rejects_a_random_pod_for_its_sidecar_only_after_a_warning(self, create):
        rng = random.Random(os.environ.get("TEST_SEED", "1"))
        rules = {f"inject-random-{number}": random_rules(rng) for number in range(30)}
        objects = [{"kind": "Namespace", "metadata": {"name": name, "labels": SIDECAR}} for name in rules]
        for name, own in rules.items():
            objects += ({**rule, "metadata": {"name": f"rule-{n}", "namespace": name}} for n, rule in enumerate(own))
        apply(*({"apiVersion": "v1", **one} for one in objects))
        eventually(lambda: all(one["status"].get("used") for one in get("resourcequotas", "-A")["items"]))
        counts, wrong = Counter(), []
        for name, own in rules.items():
            eventually(lambda name=name: "serviceaccount" not in create(name, pod()).text.lower()[:300])
            for spec in (random_pod_spec(rng) for _ in range(40)):
                if not create(name, pod({"labels": {"mesh/mode": "none"}}, **spec)).is_success:
                    counts["rejected without Mesh"] += 1
                    continue
                response = create(name, pod(**spec))
                counts["admitted" if response.is_success else "rejected for the sidecar"] += 1
                if response.is_success == ("rejects the pod" in response.headers.get("warning", "")):
                    wrong.append((own, spec, response.json().get("message") or response.headers["warning"]))
        print(dict(counts), f"wrong warnings: {len(wrong)}", *wrong[:12], sep="\n")
        assert not wrong
        assert counts["admitted"] > 200

    def test_a_sidecar_that_does_not_fit_causes_a_warning_and_for_a_deployment_an_event(self, create):
        text, events = "does not fit the LimitRange own", ("get", "events", "--namespace=inject-limited")
        with limited(limit_range({"max": "100Mi"}, {})):
            eventually(lambda: text in create("inject-limited", pod()).headers.get("warning", ""))
            assert text not in kubectl(*events)
            kubectl("create", "deployment", "web", "--image=app", "--namespace=inject-limited")
            eventually(lambda: text in kubectl(*events))
            kubectl("delete", "deployment", "web", "--namespace=inject-limited")

    @pytest.mark.parametrize("previous", ["", "chart", "command"])
    def test_the_command_takes_its_settings_from_the_chart(self, create, previous):
        roots = {part: checkout(RELEASES[-1]) if part == previous else ROOT for part in ("chart", "command")}
        program = ("env", f"--chdir={roots['command']}", sys.executable, "-m", "agent")
        command = (*program, "k8s", "inject", "-f", "-", "-mesh-namespace=inject-plain")
        kubectl("delete", "configmaps", "mesh-controller", "mesh-installation", "-n=inject-plain", "--ignore-not-found")
        assert "pass -image and -ca-file" in run(*command, given=json.dumps(pod()), fails=True)
        settings = rendered("image.tag=7", chart=roots["chart"] / "charts/mesh")["ConfigMap", "mesh-controller"]
        apply({**settings, "metadata": {"name": "mesh-controller", "namespace": "inject-plain"}})
        kubectl("create", "configmap", "mesh-installation", "--namespace=inject-plain", "--from-literal=ca.crt=CA")
        kubectl("apply", "--namespace=inject-sidecar", "--filename=-", given=run(*command, given=json.dumps(pod())))
        spec = get("pod", "a", "--namespace=inject-sidecar")["spec"]
        kubectl("delete", "pod", "a", "--namespace=inject-sidecar")
        assert [one["image"] for one in spec["initContainers"]] == ["localhost/mesh:7"] * 2
