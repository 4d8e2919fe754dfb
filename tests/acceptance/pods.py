"""The application on the two nodes of tests/k8s/node.py. The control is a namespace outside the mesh."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import yaml

from tests.acceptance.application import GATEWAY, INSTANCES, PATH, PROGRAMS, RESOURCES, SERVICES, Instance, intentions
from tests.acceptance.shop import MeshShop, Shop
from tests.k8s.control.custom_resources import ISTIO, define
from tests.k8s.pods.shop import account, container, create_namespace
from tests.k8s.support import NODES, ROOT, SYSTEM, apply, eventually, get, install_chart, kubectl, mesh, rolled_out

GATEWAY_NAMESPACE = "istio-system"


def deployment_of(instance: Instance) -> dict:
    labels = {"app": instance.service, "version": instance.version}
    variables = [{"name": name, "value": value} for name, value in {"PATH": PATH, **instance.environment}.items()]
    mount = {"name": "programs", "mountPath": "/programs", "readOnly": True}
    app = container("app", *instance.command, env=variables, volumeMounts=[mount], workingDir="/tmp")
    if instance.ports:
        app["readinessProbe"] = {"tcpSocket": {"port": instance.port}, "timeoutSeconds": 30}
    pod = {
        "containers": [app],
        "serviceAccountName": instance.service,
        "nodeSelector": NODES[instance.node].selector,
        "volumes": [{"name": "programs", "hostPath": {"path": str(PROGRAMS.resolve())}}],
    }
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": instance.name}, "spec": spec}


def service_of(instance: Instance) -> dict:
    ports = [{"name": name, "port": port} for name, port in instance.ports.items()]
    spec = {"selector": {"app": instance.service}, "ports": ports}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": instance.service}, "spec": spec}


def request_cpu(namespace: str) -> None:
    """Give new pods a share of a busy node's CPU. Without one, a caller could sleep through a whole change."""
    spec = {"limits": [{"type": "Container", "defaultRequest": {"cpu": "30m"}}]}
    apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "cpu"}, "spec": spec}, namespace=namespace)


def _cluster_ip(namespace: str, service: str) -> str:
    return get("service", service, f"--namespace={namespace}")["spec"]["clusterIP"]


def _logs(namespace: str) -> str:
    pods = kubectl("get", "pods", f"--namespace={namespace}", "--output=name").split()
    flags = (f"--namespace={namespace}", "--all-containers", "--prefix")
    return "".join(kubectl("logs", pod, *flags, fails=True) for pod in pods)


class PodShop(Shop):
    exposed = SERVICES["reviews"]  # on the second node, because a pod admits the probes of its own

    def __init__(self, namespace: str, mode: str) -> None:
        self.namespace = namespace
        create_namespace(namespace, mode)

    def deploy(self) -> None:
        services = [service_of(instance) for instance in SERVICES.values() if instance.ports]
        apply(*map(account, SERVICES), *services, *map(deployment_of, INSTANCES.values()), namespace=self.namespace)
        rolled_out(self.namespace, *(f"deployment/{name}" for name in INSTANCES))

    def redeploy(self, instance):
        apply(deployment_of(instance), namespace=self.namespace)
        rolled_out(self.namespace, f"deployment/{instance.name}")
        eventually(lambda: self._pods(instance), lambda pods: len(pods) == 1)

    def _pods(self, instance: Instance) -> list[dict]:
        selector = f"--selector=app={instance.service},version={instance.version}"
        return get("pods", f"--namespace={self.namespace}", selector)["items"]

    def _target(self, instance: Instance) -> tuple[str, ...]:
        return f"--namespace={self.namespace}", f"deployment/{instance.name}", "--container=app"

    def command_in(self, instance):
        return "kubectl", "exec", *self._target(instance), "--"

    def log(self, instance):
        return kubectl("logs", *self._target(instance), fails=True)

    def address(self, instance):
        return self._pods(instance)[0]["status"]["podIP"]

    def site_address(self, service):
        return f"{_cluster_ip(self.namespace, service)}:{SERVICES[service].port}"

    def network(self):
        return nullcontext()  # the tests run on the first node


class MeshPodShop(PodShop, MeshShop):
    def deploy(self) -> None:
        apply(*intentions(GATEWAY_NAMESPACE), namespace=self.namespace)
        kubectl("apply", f"--namespace={self.namespace}", f"--filename={RESOURCES}")
        super().deploy()

    def site_address(self, service):
        return f"{_cluster_ip(GATEWAY_NAMESPACE, GATEWAY)}:80"

    def mesh(self, *arguments):
        return mesh(*arguments, fails=True)

    def check_on(self, host):
        return kubectl("exec", f"--namespace={SYSTEM}", host, "--", "mesh", "check", "-format=json", fails=True)

    def apply_settings(self, settings):
        config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "mesh-config"}}
        apply(config_map | {"data": {"mesh": yaml.safe_dump(settings)}}, namespace=SYSTEM)

    def host_name(self, service):
        return f"{service}.{self.namespace}.svc.cluster.local"

    def catalog_name(self, service):
        return f"{service}_{self.namespace}"

    def mesh_log(self):
        return _logs(SYSTEM) + _logs(GATEWAY_NAMESPACE)

    access_log = mesh_log

    def prometheus_config(self):
        (job,) = yaml.safe_load((ROOT / "examples/monitoring/kubernetes.yml").read_text())["scrape_configs"]
        job["kubernetes_sd_configs"][0]["kubeconfig_file"] = os.environ["KUBECONFIG"]
        return {"scrape_configs": [job]}


def install() -> None:
    """Install Mesh, unless the cluster has it."""
    if get("deployments", f"--namespace={SYSTEM}")["items"]:
        return
    define(ISTIO, "gateways", "virtualservices", "destinationrules", "telemetries")
    define(ISTIO, "authorizationpolicies", "peerauthentications")
    create_namespace(GATEWAY_NAMESPACE, "none")
    install_chart("istioIngressGateway.enabled=true", "metrics.port=8506", "metrics.anonymous=true")


@contextmanager
def shops() -> Iterator[tuple[MeshPodShop, PodShop]]:
    """Yield the application in the mesh and its control, both ready to be deployed."""
    install()
    yield MeshPodShop("shop", "node"), PodShop("plain", "none")
