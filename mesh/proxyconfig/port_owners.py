"""The settings of a port that belongs to another service than the sidecar's. See `mesh.model.workload_ports`."""

from msgspec.structs import replace

from mesh.effective.config import EffectiveConfig
from mesh.effective.workload import WorkloadConfig
from mesh.filters.ext_authz import target_name
from mesh.model.catalog import Proxy, Service, ServicePort
from mesh.model.workload_ports import direct_port_name, direct_port_number, workload_ports
from mesh.resources.names import labels_of
from mesh.traffic.sources import Sourced


def port_services(proxy: Proxy, port: ServicePort) -> tuple[str, ...]:
    """Return the services whose intentions decide about a port, in order, or none if only the sidecar's do."""
    own = workload_ports(proxy)
    return (own.direct if direct_port_number(port.name) else own.intentions).get(port.port, ())


def port_owner(proxy: Proxy, port: ServicePort) -> str:
    """Return the service that owns a port. A service that listed it later has the owner's intentions after its own."""
    names = port_services(proxy, port) or (proxy.destination_service_name,)
    return names[-1] if not direct_port_number(port.name) and port.port in proxy.indirect_ports else names[0]


def owner_workloads(config: EffectiveConfig, sidecar: Service) -> dict[str, WorkloadConfig]:
    """Return the workload's settings as an instance of each other service that owns one of the sidecar's ports."""
    proxy, own = sidecar.proxy, workload_ports(sidecar.proxy)
    if proxy is None:
        return {}
    ports = [ServicePort(direct_port_name(one), one) for one in own.direct]
    ports += (ServicePort("", one) for one in own.intentions)
    return {
        name: _with_distinct_providers(
            config.workload(name, labels_of(name, sidecar.meta, sidecar.tags), sidecar.kind), name
        )
        for name in sorted({port_owner(proxy, port) for port in ports} - {proxy.destination_service_name})
    }


def _with_distinct_providers(workload: WorkloadConfig, service: str) -> WorkloadConfig:
    """Rename the extensions of a service's defaults, which are only numbered, so that they can share a sidecar."""

    def distinct(name: str) -> str:
        return f"{name}.{service}" if name.startswith("service-defaults.") else name

    policies = (replace(one, provider=distinct(one.provider)) for one in workload.authorization)
    providers = (
        replace(one, name=distinct(one.name), target=target_name(distinct(one.name))) for one in workload.ext_authz
    )
    return replace(workload, authorization=tuple(policies), ext_authz=tuple(providers))


def port_workload(own: WorkloadConfig, owner: WorkloadConfig | None, proxy: Proxy, port: ServicePort) -> WorkloadConfig:
    """Return the sidecar's settings `own` with the mTLS mode and the policies of one port.

    At the workload's address they are the owner's. Through a later service, both the owner's and its own apply.
    """
    if owner is not None and direct_port_number(port.name):
        own = replace(own, mtls=owner.mtls, port_mtls=owner.port_mtls, authorization=owner.authorization)
    elif owner is not None:
        stricter = owner if owner.mtls_at(port.port).value == "strict" else own
        policies = (*own.authorization, *(one for one in owner.authorization if one not in own.authorization))
        own = replace(own, mtls=stricter.mtls, port_mtls=stricter.port_mtls, authorization=policies)
    is_strict = port.port in workload_ports(proxy).strict  # only a controller of `PREVIOUS` lists such ports
    return replace(own, mtls=Sourced("strict")) if is_strict else own
