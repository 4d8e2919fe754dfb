"""The reasons why Kubernetes lists no usable endpoint for a Service."""

from collections.abc import Sequence

from mesh.errors import format_list
from mesh.kubernetes.objects import Service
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
