"""`mesh k8s setup` with the arguments and the permissions that the chart gives it."""

import sys
from concurrent.futures import ThreadPoolExecutor

import yaml

from tests.k8s.control.plane import TOKEN, service_account_kubeconfig
from tests.k8s.support import CHART, apply, get, kubectl, run

MISSING = {"priorityClassName": "missing"}  # keeps a controller of Kubernetes from creating pods


class Installation:
    def __init__(self, folder):
        self.folder, self.name = folder, folder.name.replace("_", "-")[-40:].strip("-")
        self.flag = f"--namespace={self.name}"
        kubectl("create", "namespace", self.name)

    def rendered(self, *values, chart=CHART):
        text = run("helm", "template", chart, self.flag, *(f"--set={one}" for one in values))
        return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}

    def hook(self, *values, replicas=1):
        """Run the hook's program several times concurrently, and return the outputs."""
        objects = self.rendered(*values)
        apply(*(one for (_kind, name), one in objects.items() if name.startswith("mesh-setup")))
        (container,) = objects["Job", "mesh-setup"]["spec"]["template"]["spec"]["containers"]
        arguments, variables = (
            container["args"],
            (f"{one['name']}={one.get('value', TOKEN)}" for one in container["env"]),
        )
        config = service_account_kubeconfig(self.folder / "kubeconfig", namespace=self.name, account="mesh-setup")
        program = ("env", *variables, sys.executable, "-m", "agent")
        command = (*program, *arguments[: None if replicas == 1 else -1], f"-kubeconfig={config}")
        with ThreadPoolExecutor() as pool:
            outputs = list(pool.map(lambda _: run(*command, fails=True), range(replicas)))
        kubectl("delete", "job", "mesh-setup", self.flag, "--ignore-not-found")
        return "".join(outputs)

    def get(self, kind, name):
        return get(kind, name, self.flag)

    def record(self):
        return self.get("configmap", "mesh-installation")["data"]

    def secrets(self):
        return {one["metadata"]["name"]: one["data"] for one in get("secrets", self.flag)["items"]}
