"""The ports of a pod that callers outside the mesh reach directly."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from mesh.errors import ConfigError
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.enrollment.accounts import PodPort
from mesh.kubernetes.enrollment.placement import Placement
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Object, Service
from mesh.kubernetes.outsiders.api_server import ApiCalls
from mesh.kubernetes.outsiders.port_policies import PortPolicy, closing
from mesh.kubernetes.pod_settings import values
from mesh.kubernetes.settings import OPEN_PORTS
from mesh.kubernetes.workload import INBOUND_PORT, OUTBOUND_PORT, PROXY_PORTS, Workload, WorkloadPort
from mesh.names import short_name

NONE: Final = "none"  # the value that opens nothing, and ends the warnings about closed ports


def with_open_ports(
    placement: Placement,
    services: Mapping[Key, Service],
    calls: ApiCalls,
    config: ControllerConfig,
    policies: Sequence[PortPolicy],
) -> Placement:
    """Add the ports that annotations list, and those that the API server calls and none of `policies` closes."""
    workload = placement.workload
    if workload is None or not is_protected(workload):
        return placement
    for_all, for_api_server = set(requested_ports(placement.pod, [])), set[int]()
    for service, ports in service_ports(workload, services):
        requested = requested_ports(service, [])
        called = {call.port for call in calls.get(service.key, ())} if config.open_api_server_ports else ()
        for_all.update(port.target_port for port in ports if port.port in requested)
        for_api_server.update(port.target_port for port in ports if port.port in called)
    for_api_server = {port for port in for_api_server if not closing(policies, PodPort.of(workload, port))}
    if not config.api_server_sources:
        for_all |= for_api_server
    if not (for_all or for_api_server):
        return placement
    limited = tuple(sorted(for_api_server - for_all))
    sources = config.api_server_sources if limited else ()
    opened = replace(workload, open_ports=tuple(sorted(for_all)), api_server_ports=limited, api_server_sources=sources)
    return replace(placement, workload=opened)


def is_protected(workload: Workload) -> bool:
    """Return whether the pod has rules that close its ports."""
    return workload.is_transparent and workload.gateway is None


def service_ports(
    workload: Workload, services: Mapping[Key, Service]
) -> Iterator[tuple[Service, tuple[WorkloadPort, ...]]]:
    """Yield each Service that selects the pod, with those of its ports that are in the mesh."""
    for one in workload.services:
        if one.ports and (service := services.get(Key(workload.namespace, short_name(one.name, workload.namespace)))):
            yield service, one.ports


def requested_ports(subject: Object, problems: list[str]) -> list[int]:
    """Return the valid ports in the annotation of a pod or a Service, and add the other items to `problems`."""
    text, found = subject.metadata.annotations.get(OPEN_PORTS, NONE), []
    for item in text.split(",", values.ITEMS_MAX - 1) if text != NONE else ():
        try:
            found.append(_port(subject, item.strip()))
        except ConfigError as error:
            problems.append(str(error))
    return found


def _port(subject: Object, text: str) -> int:
    number = values.port(text)
    if isinstance(subject, Service):
        if all((port.port, port.protocol) != (number, "TCP") for port in subject.spec.ports):
            raise ConfigError(f"{number} is not the `port` of one of the Service's TCP ports")
    elif number in (OUTBOUND_PORT, INBOUND_PORT) or number in PROXY_PORTS:
        raise ConfigError(f"port {number} is reserved for the proxy")
    return number
