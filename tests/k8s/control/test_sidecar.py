"""`mesh k8s sidecar` as a process on a loopback address, with a real controller. Its pod never runs."""

import json
import os
import sys
from contextlib import contextmanager

import httpx
import pytest

from tests.k8s.control.enrollment import (
    api,
    create_pod,
    create_service,
    delete_pod,
    pod_token,
    ready_controller,
)
from tests.k8s.support import PATIENCE_S, ROOT, eventually, kubectl
from tests.support.agents.processes import is_alive, wait_until
from tests.support.crashes.processes import WatchedProcess
from tests.support.host.loopback import loopback_address

NAMESPACE, POD = "sidecar", "api-1"


class Sidecar:
    def __init__(self, plane, controller, folder):
        self.address, self.folder = loopback_address(), folder
        self.token_file, self.log = folder / "token", folder / "log"
        self.variables = {
            "POD_IP": self.address,
            "MESH_CONTROLLER_URL": controller.url,
            "MESH_CONTROLLER_CA": controller.ca.read_text(),
        }
        self._plane = plane

    @contextmanager
    def running(self, **variables):
        flags = (f"-data-dir={self.folder / 'data'}", f"-token-file={self.token_file}")
        command = [sys.executable, "-m", "agent", "k8s", "sidecar", *flags]
        environment = {**os.environ, **self.variables, **variables}
        worker_log = self.folder / "data/worker.log"
        process = WatchedProcess(command, log=self.log, other_logs=[worker_log], cwd=ROOT, env=environment)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(PATIENCE_S)

    def probe(self):
        try:
            return httpx.get(f"http://{self.address}:15021/sidecars", trust_env=False, timeout=PATIENCE_S).text
        except httpx.ConnectError:
            return ""

    def api(self, path, token=""):
        transport = httpx.HTTPTransport(uds=str(self.folder / "data/http.sock"))
        with httpx.Client(transport=transport, headers={"X-Consul-Token": token}, timeout=PATIENCE_S) as http:
            return http.get(f"http://localhost{path}")

    def health(self, service):
        rows = self._plane.http.get(f"/v1/health/connect/{service}_{NAMESPACE}").json()
        return [all(check["Status"] == "passing" for check in row["Checks"]) for row in rows]

    def until(self, condition):
        wait_until(condition, why=self.log.read_text)


def set_status(address, status):
    conditions = [{"type": "Ready", "status": status}]
    patch = {"status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}}
    kubectl("patch", "pod", POD, "-n", NAMESPACE, "--subresource=status", "--type=merge", "-p", json.dumps(patch))


@pytest.fixture(scope="module")
def sidecar(plane, tmp_path_factory):
    api("POST", "/namespaces", {"metadata": {"name": NAMESPACE}})
    api("POST", f"/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "web"}})
    api("POST", "/nodes", {"metadata": {"name": "sidecar-1"}})
    create_service(NAMESPACE, "api", {"app": "api"})
    create_pod(NAMESPACE, POD, {"app": "api"}, node="sidecar-1", containers=("app", "mesh-sidecar"))
    with ready_controller(plane) as controller:
        yield Sidecar(plane, controller, tmp_path_factory.mktemp("sidecar"))
    delete_pod(NAMESPACE, POD)
    kubectl("delete", "node", "sidecar-1")


def test_a_sidecar_follows_its_pod_and_restarts_without_the_controller(sidecar):
    set_status(sidecar.address, "False")  # the pod's token is limited to this address
    sidecar.token_file.write_text("expired")
    with sidecar.running() as process:
        sidecar.until(lambda: "401" in sidecar.log.read_text())
        assert "not admitted" in sidecar.probe()
        sidecar.token_file.write_text(pod_token(NAMESPACE, POD))  # as when kubelet rotates it
        sidecar.until(lambda: sidecar.probe() == "ok\n")
        assert eventually(lambda: sidecar.health("api")) == [False]  # the probe does not wait for the catalog
        set_status(sidecar.address, "True")
        sidecar.until(lambda: sidecar.health("api") == [True])

        assert sidecar.api(f"/v1/agent/connect/ca/leaf/api_{NAMESPACE}").status_code == 403
        for port in (8500, 8600):
            with pytest.raises(httpx.ConnectError):
                httpx.get(f"http://{sidecar.address}:{port}", trust_env=False)

        create_service(NAMESPACE, "extra", {"app": "api"})
        sidecar.until(lambda: sidecar.health("extra") == [True])
        kubectl("delete", "service", "extra", "-n", NAMESPACE)
        sidecar.until(lambda: sidecar.health("extra") == [])
        (worker,) = sidecar.api("/v1/agent/proxy/workers", (sidecar.folder / "data/recovery-token").read_text()).json()
    assert process.returncode == 0
    assert not is_alive(worker["Pid"])
    sidecar.until(lambda: sidecar.health("api") == [])

    with sidecar.running(MESH_CONTROLLER_URL=f"https://{sidecar.address}:1"):
        sidecar.until(lambda: sidecar.probe() == "ok\n" and sidecar.health("api") == [True])


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"POD_IP": ""}, "the environment variable POD_IP is not set"),
        ({"MESH_CONTROLLER_CA": "none"}, "MESH_CONTROLLER_CA is not a PEM certificate"),
    ],
)
def test_an_invalid_environment_is_named(sidecar, variables, message):
    with sidecar.running(**variables) as process:
        assert process.wait(PATIENCE_S) == 1
    assert message in sidecar.log.read_text().splitlines()[-1]
