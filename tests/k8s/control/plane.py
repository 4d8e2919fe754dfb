"""A Mesh server and controllers as local processes, beside the API server in KUBECONFIG."""

import json
import os
import sys
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

import httpx
import yaml

from agent.cli.setup.chart import _RULES
from tests.k8s.support import CHART, PATIENCE_S, ROOT, SYSTEM, apply, kubectl, run
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.crashes.processes import WatchedProcess
from tests.support.host.loopback import free_ports

TOKEN = "5e1f0c52-7d0b-4c5e-9a56-0c1f6f1d2a01"  # may do everything


class Controller:
    """One `mesh k8s controller`. It serves `url`, with a certificate that `ca` verifies."""

    def __init__(self, plane, settings, kubeconfig):
        (port,) = free_ports(1)
        self.url, self.ca = f"https://127.0.0.1:{port}", plane.folder / "tls/ca.crt"
        self.log = plane.folder / f"controller-{port}.log"
        config = plane.folder / f"controller-{port}.json"
        own = {"address": "127.0.0.1", "port": port, "url": self.url, "tlsDir": str(self.ca.parent)}
        config.write_text(json.dumps({**own, "image": "mesh", "join": [plane.agent.gossip_address], **settings}))
        flags = (f"-config-file={config}", f"-kubeconfig={kubeconfig}", f"-http-addr={plane.agent.url}")
        self.process = WatchedProcess(
            [sys.executable, "-m", "agent", "k8s", "controller", *flags],
            log=self.log,
            cwd=ROOT,
            env={**os.environ, "CONSUL_HTTP_TOKEN": plane.controller_token},
        )

    def stop(self):
        """Stop the process, which releases its Lease. Its log appears in the report of a failed test."""
        self.process.terminate()
        self.process.wait(PATIENCE_S)
        print(self.log.read_text())


class ControlPlane:
    """A server that enforces ACLs. `http` is a client for its API, with a management token."""

    def __init__(self, folder, agent, http):
        self.folder, self.agent, self.http = folder, agent, http
        self.kubeconfig = service_account_kubeconfig(folder / "kubeconfig")
        self.create_certificate()

    def create_certificate(self):
        """Write a new key and certificate for the controllers."""
        folder = self.folder
        tls = folder / "tls"  # apart from the logs, because a controller reloads after any change in it
        tls.mkdir(exist_ok=True)
        subject = ("-subj", "/CN=mesh-controller", "-addext", "subjectAltName=IP:127.0.0.1")
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", tls / "tls.key")
        run("openssl", "req", "-x509", *key, *subject, "-out", tls / "tls.crt")
        (tls / "ca.crt").write_bytes((tls / "tls.crt").read_bytes())

    @cached_property
    def controller_token(self):
        """An ACL token with only the policy that outside servers give the controller, or "" if ACLs are off."""
        if self.http.put("/v1/acl/policy", json={"Name": "controller", "Rules": _RULES}).status_code == 401:
            return ""
        body = {"Description": "The controller", "Policies": [{"Name": "controller"}]}
        return self.http.put("/v1/acl/token", json=body).json()["SecretID"]

    @contextmanager
    def controller(self, kubeconfig=None, **settings):
        """Run a controller with the chart's permissions. `settings` are keys of its configuration file."""
        controller = Controller(self, settings, kubeconfig or self.kubeconfig)
        try:
            yield controller
        finally:
            controller.stop()

    def mesh(self, *arguments, **options):
        """Run a command of Mesh, such as `mesh("get", "httproutes")`."""
        variables = (f"CONSUL_HTTP_ADDR={self.agent.url}", f"CONSUL_HTTP_TOKEN={TOKEN}")
        return run("env", *variables, sys.executable, "-m", "agent", *arguments, **options)


@contextmanager
def control_plane(folder, **settings):
    """Start a server. `settings` are keys of its configuration file."""
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": TOKEN, "agent": TOKEN}}
    agent = AgentProcess("server", folder, "-dev", "-proxy-workers=1", settings={"acl": acl, **settings})
    agent.start()
    try:
        headers = {"X-Consul-Token": TOKEN}
        with httpx.Client(base_url=agent.url, headers=headers, trust_env=False, timeout=PATIENCE_S) as http:
            plane = ControlPlane(folder, agent, http)
            wait_until(lambda: agent.leader() and http.put("/v1/kv/ready").is_success, why=agent.log.read_text)
            yield plane
    finally:
        agent.stop(timeout_s=PATIENCE_S)


def install_permissions(*flags):
    """Create Mesh's namespace, and the controller's service account with the chart's roles. `flags` are Helm's."""
    apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": SYSTEM}})
    flags = ("--set=controller.secretNamespaces={*}", *flags)
    roles = run(
        "helm", "template", CHART, f"--namespace={SYSTEM}", "--show-only=templates/controller-rbac.yaml", *flags
    )
    kubectl("apply", "--filename=-", given=roles)


def service_account_kubeconfig(path, server="", namespace=SYSTEM, account="mesh-controller"):
    """Write a kubeconfig file for a service account. Its token is in a file with the suffix `.token`."""
    config = yaml.safe_load(Path(os.environ["KUBECONFIG"]).read_text())
    path.with_suffix(".token").write_text(kubectl("create", "token", account, f"--namespace={namespace}"))
    config["users"][0]["user"] = {"tokenFile": str(path.with_suffix(".token"))}
    if server:
        config["clusters"][0]["cluster"]["server"] = server
    path.write_text(json.dumps(config))
    return path
