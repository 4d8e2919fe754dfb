"""The identity of a pod by its service account, and the intentions that decide about its ports.

Both follow from the present objects alone, so the same manifests give the same decisions in any order.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from mesh.kubernetes.enrollment.names import LABEL_CHARACTERS_MAX, digest, is_reserved_name
from mesh.kubernetes.workload import Workload, WorkloadService
from mesh.model.addresses.ports import PORTS_MAX
from mesh.names import is_service_label, qualified_name

DEFAULT_ACCOUNT: Final = "default"


class PortAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a `Workload` that determine which sidecar serves a shared port at the pod's address."""

    kept_ports: dict[int, tuple[str, ...]]
    services: tuple[WorkloadService, ...]


class PodPort(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """A pod's port, with what policies select it by. `services` are those that list it, or else the pod's identity."""

    namespace: str
    number: int
    services: tuple[str, ...]
    labels: tuple[tuple[str, str], ...]

    @classmethod
    def of(cls, workload: Workload, number: int) -> PodPort:
        listing = (
            service for service in workload.services if any(port.target_port == number for port in service.ports)
        )
        return cls(
            namespace=workload.namespace,
            number=number,
            services=tuple(service.name for service in listing) or (workload.services[0].name,),
            labels=tuple(sorted(workload.labels.items())),
        )


def account_identity(account: str, namespace: str) -> str:
    """Return the name of a service account's pods. A Service with the account's name has the same one."""
    name = qualified_name(account, namespace)
    if is_service_label(account) and not is_reserved_name(name):
        return name
    if "." in account or len(account) > LABEL_CHARACTERS_MAX:
        return f"{account[:40].replace('.', '-')}-{digest(account)[:16]}_sa_{namespace}"
    return f"{account}_{namespace}"


def listing_services(services: Sequence[WorkloadService]) -> dict[int, list[str]]:
    """Return the services that list each port. A headless one is first, because its DNS names lead to the pod."""
    found: dict[int, list[str]] = {}
    for service in sorted(services, key=lambda one: bool(one.cluster_ips)):
        for port in dict.fromkeys(one.target_port for one in service.ports):
            found.setdefault(port, []).append(service.name)
    return found


def account_port_access(services: Sequence[WorkloadService]) -> PortAccess:
    """Return the access to the ports of a pod whose identity is the first of `services`.

    A headless Service has no other address than the pod's, so it serves a shared port there. Otherwise the identity
    does. The Services are returned by name, because the first one of a port also decides about plaintext.
    """
    by_name = (services[0], *sorted(services[1:], key=lambda one: one.name))
    headless = {one.name for one in services if not one.cluster_ips}
    shared = {port: tuple(names) for port, names in sorted(listing_services(by_name).items()) if len(names) > 1}
    direct = [port for port, names in shared.items() if names[0] not in headless][:PORTS_MAX]
    return PortAccess(kept_ports={port: shared[port] for port in direct}, services=by_name)
