"""The settings of a port that other services than the sidecar's list too. See `mesh.model.addresses.workload_ports`."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from mesh.filters.ext_authz import target_name
from mesh.model.addresses.workload_ports import direct_port_number, workload_ports
from mesh.model.catalog import Proxy, Service, ServicePort
from mesh.model.config.config_entry import PROXY_DEFAULTS
from mesh.rules.effective.config import EffectiveConfig
from mesh.rules.effective.workload import WorkloadConfig
from mesh.rules.resources.names import labels_of


def port_services(proxy: Proxy, port: ServicePort) -> tuple[str, ...]:
    """Return the services whose intentions and policies decide about a port."""
    own = workload_ports(proxy)
    listed = (own.direct if direct_port_number(port.name) else own.intentions).get(port.port)
    return listed or (proxy.destination_service_name,)


def owner_workloads(config: EffectiveConfig, sidecar: Service) -> dict[str, WorkloadConfig]:
    """Return the workload's settings as an instance of each other service that lists one of the sidecar's ports."""
    proxy = sidecar.proxy
    return {
        name: _with_distinct_providers(
            config.workload(name, labels_of(name, sidecar.meta, sidecar.tags), sidecar.kind), name
        )
        for name in workload_ports(proxy).services
        if proxy is not None and name != proxy.destination_service_name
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


def port_workload(own: WorkloadConfig, listing: Sequence[WorkloadConfig], proxy: Proxy, port: int) -> WorkloadConfig:
    """Return the sidecar's settings `own` with the policies of all services that list a port.

    The mTLS mode is that of the first one, unless a rule for another one requires mTLS.
    """
    if len(listing) == 1 and listing[0] is own:
        return own
    deciding = next((workload for workload in listing if _requires_mtls(workload, port)), listing[0])
    verifying = () if port in workload_ports(proxy).not_http else listing
    return replace(
        own,
        mtls=deciding.mtls,
        port_mtls=deciding.port_mtls,
        authorization=_distinct(policy for workload in listing for policy in workload.authorization),
        authentication=_distinct(rule for workload in verifying for rule in workload.authentication),
    )


def _requires_mtls(workload: WorkloadConfig, port: int) -> bool:
    mode = workload.mtls_at(port)
    return mode.value == "strict" and mode.source is not None and mode.source.kind != PROXY_DEFAULTS[0]


def _distinct[RuleT](rules: Iterable[RuleT]) -> tuple[RuleT, ...]:
    """Drop repeats from values that cannot be hashed."""
    found: list[RuleT] = []
    for rule in rules:
        if rule not in found:
            found.append(rule)
    return tuple(found)
