"""The services that App Mesh's DNS names become."""

import re
from typing import NamedTuple

from mesh.migrate.appmesh.inventory import Options
from mesh.migrate.conversion import Field, Unconvertible
from mesh.names import is_certified_name, qualified_name

_CLUSTER_HOST = re.compile(r"([^.]+)\.([^.]+)\.svc(?:\.cluster\.local)?")


class Service(NamedTuple):
    """A service of Mesh, or an external host."""

    name: str
    namespace: str
    is_external: bool = False

    @property
    def catalog_name(self) -> str:
        """The name in config entries."""
        return self.name if self.is_external else qualified_name(self.name, self.namespace)

    def host(self, namespace: str) -> str:
        """Return the host by which an Istio resource in `namespace` names this service."""
        is_short = self.is_external or namespace == self.namespace
        return self.name if is_short else f"{self.name}.{self.namespace}.svc.cluster.local"


def is_kubernetes_host(host: str, namespace: str) -> bool:
    """Return whether a pod in `namespace` resolves the host to a Service."""
    return host.partition(".")[2] in ("", namespace) or _CLUSTER_HOST.fullmatch(host) is not None


def service_named(host: str, namespace: str, at: Field, options: Options, *aliases: str) -> Service:
    """Return the service for a DNS name: its first label, unless `-service` renames the host or one of its aliases."""
    name = host.partition(".")[0]
    if given := next((options.services[key] for key in (*aliases, host) if key in options.services), ""):
        name, _dot, qualifier = given.lower().partition(".")
        namespace = qualifier or namespace
    elif found := _CLUSTER_HOST.fullmatch(host):
        namespace = found[2]
    if not is_certified_name(name) or not is_certified_name(namespace) or name.isdigit():
        raise Unconvertible(at, f"{host!r} gives no valid service name; choose one with -service {host}=NAME")
    return Service(name, namespace)


def manifest_name(name: str) -> str:
    """Return a valid `metadata.name`."""
    return re.sub(r"[^a-z0-9.]+", "-", name.lower()).strip("-.")
