"""The examples of docs/kubernetes/canaries.md, with real Flagger and podinfo, under default deny."""

import os
import re
import subprocess
from contextlib import contextmanager
from math import inf

import pytest

from tests.acceptance.application import PROGRAMS, Instance
from tests.acceptance.pods import MeshPodShop, deployment_of, request_cpu, service_of
from tests.acceptance.telemetry import PROMETHEUS_ADDRESS, prometheus
from tests.k8s.control.custom_resources import define
from tests.k8s.pods.shop import Shop, account, idle_pod
from tests.k8s.support import ROOT, apply, eventually, get, mesh, rolled_out

CANARY, LANE = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/kubernetes/canaries.md").read_text(), re.DOTALL)
GENERATED = "podinfo-primary", "podinfo-canary"


def podinfo(*flags, name="podinfo"):
    return Instance(service=name, node=1, command=("podinfo", *flags), ports={"http": 9898})


def release(shop, *flags):
    manifest = deployment_of(podinfo(*flags)) | {"metadata": {"name": "podinfo"}}
    hook = {"exec": {"command": ["sleep", "10"]}}
    manifest["spec"]["template"]["spec"]["containers"][0]["lifecycle"] = {"preStop": hook}
    apply(manifest, namespace=shop.name)


def wait_for_phase(shop, *phases):
    def status():
        return get("canary", "podinfo", f"--namespace={shop.name}").get("status", {})

    return eventually(status, lambda found: found.get("phase") in phases)["phase"]


@contextmanager
def flagger(namespace, log):
    flags = f"-kubeconfig={os.environ['KUBECONFIG']}", f"-namespace={namespace}", "-mesh-provider=istio", "-port=0"
    command = PROGRAMS / "bin/flagger", *flags, f"-metrics-server=http://{PROMETHEUS_ADDRESS}"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            process.kill()
            print(log.read_text())


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    return tmp_path_factory.mktemp("flagger") / "flagger.log"


@pytest.fixture(scope="module")
def managed(chart, log):
    """podinfo, which Flagger has taken over under traffic."""
    define([PROGRAMS / "flagger-chart/crds/crd.yaml"], "canaries", "metrictemplates", "alertproviders")
    shop, monitored = Shop("canaries", "node"), MeshPodShop("canaries", "node")
    shop.host = "podinfo:9898"
    request_cpu(shop.name)
    callers = idle_pod("web", service_account="web"), idle_pod("stranger")
    apply(account("web"), account("podinfo"), service_of(podinfo()), *callers, namespace=shop.name)
    release(shop, "--ui-message=first")
    shop.kubectl("apply", "--filename=-", given=CANARY)
    shop.wait_ready("stranger")
    eventually(shop.call, lambda body: "first" in body)
    with prometheus(monitored, log.parent), flagger(shop.name, log):
        with shop.no_request_fails():
            wait_for_phase(shop, "Initialized")
            eventually(lambda: not shop.pods("app=podinfo"))
        yield shop
    shop.kubectl("delete", "namespace", shop.name, "--wait=false")


def test_a_good_version_is_promoted_with_no_failed_call_and_no_stranger(managed):
    with managed.no_request_fails():
        release(managed, "--ui-message=good")
        eventually(lambda: managed.call(url="podinfo-canary:9898"), lambda body: "good" in body)
        for name in ("podinfo", *GENERATED):
            assert "403" in managed.call(url=f"{name}:9898", pod="stranger"), name
        assert wait_for_phase(managed, "Succeeded", "Failed") == "Succeeded"
        eventually(lambda: not managed.pods("app=podinfo"))
    assert managed.call(times=10).count('"good"') == 10


@pytest.mark.drill
@pytest.mark.parametrize(
    ("flags", "check"),
    [(["--random-error"], "success rate"), (["--random-delay", "--random-delay-min=2"], "request duration")],
    ids=["failing", "slow"],
)
def test_a_bad_version_is_rolled_back(managed, log, flags, check):
    start = len(log.read_text())
    with managed.no_request_fails(except_for=inf):
        release(managed, "--ui-message=faulty", *flags)
        wait_for_phase(managed, "Progressing")
        assert wait_for_phase(managed, "Succeeded", "Failed") == "Failed"
    assert f"advancement {check}" in log.read_text()[start:]
    eventually(lambda: not managed.pods("app=podinfo"))
    bodies = managed.call(times=10)
    assert (bodies.count('"message"'), bodies.count("faulty")) == (10, 0)


def test_a_header_selects_a_version_at_the_end_of_a_chain(chart):
    shop = Shop("lanes", "node")
    shop.deploy()
    for name, backend in (("front", "middle:9898"), ("middle", "api")):
        # podinfo forwards baggage only while it traces.
        hop = podinfo(f"--backend-url=http://{backend}/echo", f"--otel-service-name={name}", name=name)
        apply(account(name), service_of(hop), deployment_of(hop), namespace=shop.name)
        mesh("intention", "create", "-replace", "*", f"{name}_{shop.name}")
        rolled_out(shop.name, f"deployment/{hop.name}")
    shop.kubectl("apply", "--filename=-", given=LANE)

    def versions(baggage):
        bodies = shop.call("--post-data=", f"--header=baggage: {baggage}", url="front:9898/echo", times=10)
        return re.findall(r'"(v[12])\\', bodies)

    eventually(lambda: versions("user=1,lane=preview"), (["v2"] * 10).__eq__)
    assert versions("lane=preview2") == ["v1"] * 10
    shop.remove()
    for name in ("front", "middle", "api"):
        mesh("intention", "delete", "*", f"{name}_{shop.name}")
