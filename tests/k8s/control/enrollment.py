"""Pods that never run, their service account tokens, and a client for the controller's protocol."""

import os
import ssl
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import httpx
import msgspec
import pytest
import yaml

from mesh.kubernetes.workload import Admission, Assignment, Enrollment
from tests.k8s.support import PATIENCE_S
from tests.support.agents.processes import wait_until

SETTINGS = {"modes": ["node", "sidecar"], "clusterName": "east"}


@cache
def administrator():
    """Return a client for the API server. Starting kubectl for each step would take most of the tests' time."""
    config = yaml.safe_load(Path(os.environ["KUBECONFIG"]).read_text())
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    context = ssl.create_default_context(cafile=cluster["certificate-authority"])
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(user["client-certificate"], user["client-key"])
    headers = {"Connection": "close"}  # nothing closes this client
    options = {"verify": context, "headers": headers, "timeout": PATIENCE_S, "trust_env": False}
    return httpx.Client(base_url=f"{cluster['server']}/api/v1", **options)


def api(method, path, body=None, **params):
    headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
    response = administrator().request(method, path, json=body, params=params, headers=headers)
    assert response.is_success, response.text
    return response.json()


def create_pod(namespace, name, labels=None, *, node="enroll-1", containers=("app",), **spec):
    spec = {"nodeName": node, "containers": [{"name": one, "image": "none"} for one in containers], **spec}
    body = {"metadata": {"name": name, "labels": labels}, "spec": {"serviceAccountName": "web", **spec}}
    return api("POST", f"/namespaces/{namespace}/pods", body)["metadata"]["uid"]


def create_service(namespace, name, selector, **port):
    spec = {"selector": selector, "ports": [{"port": 80, "targetPort": 8080, **port}]}
    api("POST", f"/namespaces/{namespace}/services", {"metadata": {"name": name}, "spec": spec})


def delete_pod(namespace, name):
    api("DELETE", f"/namespaces/{namespace}/pods/{name}", gracePeriodSeconds=0)


def pod_token(namespace, name, account="web", audience="mesh"):
    spec = {
        "audiences": [audience],
        "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name} if name else None,
    }
    return api("POST", f"/namespaces/{namespace}/serviceaccounts/{account}/token", {"spec": spec})["status"]["token"]


class Caller:
    """A client of a controller with one service account token."""

    def __init__(self, controller, token):
        self.controller, self.token = controller, token

    def send(self, method, path, **params):
        return httpx.request(
            method,
            self.controller.url + path,
            params=params,
            headers={"Authorization": f"Bearer {self.token}"} if self.token else {},
            verify=ssl.create_default_context(cafile=self.controller.ca),
            timeout=PATIENCE_S,
            trust_env=False,
        )

    def decoded(self, as_type, method, path, **params):
        response = self.send(method, path, **params)
        assert response.status_code == 200, response.text
        return msgspec.json.decode(response.content, type=as_type)

    def enrollment(self, namespace, name, uid):
        return self.decoded(Enrollment, "GET", f"/v1/workloads/{namespace}/{name}", uid=uid)

    def assignment(self, wanted=bool):
        """Follow the caller's assignment until `wanted` accepts its enrollments by pod name."""
        version = ""
        for _ in range(20):
            found = self.decoded(Assignment, "GET", "/v1/workloads", version=version)
            if wanted({one.workload.name: one for one in found.enrollments}):
                return found
            version = found.version
        pytest.fail(f"the assignment is still {found}")

    def join(self):
        return self.decoded(Admission, "POST", "/v1/join").config


@contextmanager
def ready_controller(plane, **settings):
    def is_ready():
        try:
            return Caller(controller, "").send("GET", "/readyz").is_success
        except httpx.ConnectError:
            return False

    with plane.controller(**{**SETTINGS, **settings}) as controller:
        wait_until(is_ready, why=controller.log.read_text)
        yield controller
