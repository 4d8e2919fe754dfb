"""The reasons why Kubernetes lists no usable endpoint for a Service."""

from collections.abc import Sequence

from mesh.errors import format_list
from mesh.kubernetes.enrollment.ports import containers
from mesh.kubernetes.objects import Pod, Service
from mesh.kubernetes.settings import SIDECAR_CONTAINER
from mesh.kubernetes.sync.endpoints import SERVICE_NAME_LABEL, EndpointSlice


def port_mismatch(service: Service, slices: Sequence[EndpointSlice]) -> tuple[str, str] | None:
    """Return the cause and the fix if a port has no endpoint only because a slice gives it another name."""
    names = {port.name for port in service.spec.ports}
    listed = [(part, port.name or "") for part in slices if part.endpoints for port in part.ports or ()]
    missing = names - {name for _part, name in listed}
    for part, name in listed if missing else ():
        if name not in names and not part.is_derived:
            wanted = format_list([f'"{name}"' for name in sorted(missing)], 5, " or ")
            cause = f'the EndpointSlice {part.key} has the port name "{name}", so the port {wanted} has no endpoint'
            return cause, "use the same port name in the Service and in its EndpointSlice or Endpoints"
    return None


def missing_target_port(service: Service, slices: Sequence[EndpointSlice], pod: Pod | None) -> tuple[str, str] | None:
    """Return the cause and the fix if no pod has the name of a target port. `pod` is one of the Service's."""
    listed = {port.name or "" for part in slices if part.endpoints for port in part.ports or ()}
    for port in service.spec.ports if service.spec.selector else ():
        if isinstance(port.target_port, str) and port.protocol == "TCP" and port.name not in listed:
            own = [container for container in containers(pod) if container.name != SIDECAR_CONTAINER] if pod else []
            numbers = format_list(sorted({str(one.container_port) for app in own for one in app.ports}), 5, " or ")
            cause = f'port {port.port} has the targetPort "{port.target_port}", but its pods have no port of that name'
            return cause, f"give a containerPort that name, or set targetPort to {numbers or 'its number'}"
    return None


def missing_endpoints(service: Service, slices: Sequence[EndpointSlice]) -> tuple[str, str] | None:
    """Return the cause and the fix if a Service has no ready endpoint."""
    endpoints = [endpoint for part in slices for endpoint in part.endpoints or ()]
    if any(endpoint.conditions.is_usable() for endpoint in endpoints) or service.is_external_name:
        return None
    if endpoints:
        return "none of its endpoints is ready", "see why its pods' readiness probes fail"
    if not service.spec.selector:
        label = f"{SERVICE_NAME_LABEL}={service.key.name}"
        return "it has no selector and no endpoint", f"add a selector, or an EndpointSlice with the label {label}"
    labels = ",".join(f"{name}={value}" for name, value in service.spec.selector.items())
    return f"its selector {labels} matches no running pod", "correct the selector, or start such pods"
