"""EndpointSlices, and the marks by which each direction of the sync recognizes what the other has written."""

from typing import Final

from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Object, Part, Service
from mesh.kubernetes.settings import PREFIX

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"
MANAGED_BY_LABEL: Final = "endpointslice.kubernetes.io/managed-by"
_SLICE_CONTROLLER: Final = "endpointslice-controller.k8s.io"
SYNCED_LABEL: Final = f"{PREFIX}synced"  # on the Services and EndpointSlices that stand for VMs


def is_mirror(service: Service) -> bool:
    """Return whether the sync has created a Service. A user takes one over by giving it a selector."""
    return SYNCED_LABEL in service.metadata.labels and not service.spec.selector


class EndpointConditions(Part, frozen=True, kw_only=True):
    """The state of an endpoint. An unknown state counts as ready, serving and not terminating."""

    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None

    def is_usable(self, *, is_last_resort: bool = False) -> bool:
        """Return whether the endpoint gets traffic. As a last resort, it does so while it terminates but serves."""
        return self.ready is not False or (is_last_resort and self.serving is not False and bool(self.terminating))


class TargetReference(Part, frozen=True, kw_only=True):
    """The object behind an endpoint."""

    kind: str = ""
    namespace: str = ""
    name: str = ""
    uid: str = ""


class Endpoint(Part, frozen=True, kw_only=True):
    """A backend of a Service. Only its first address has a meaning."""

    addresses: tuple[str, ...] = ()
    conditions: EndpointConditions = EndpointConditions()
    target_ref: TargetReference | None = None
    node_name: str | None = None


class EndpointPort(Part, frozen=True, kw_only=True):
    """The number that the endpoints of a slice use for the Service's port of this name."""

    name: str | None = None
    port: int | None = None


class EndpointSlice(Object, frozen=True, kw_only=True):
    """Some of the endpoints of a Service."""

    address_type: str = ""
    endpoints: tuple[Endpoint, ...] | None = None
    ports: tuple[EndpointPort, ...] | None = None

    @property
    def service(self) -> Key:
        """The Service that it belongs to."""
        return Key(self.metadata.namespace, self.metadata.labels.get(SERVICE_NAME_LABEL, ""))

    @property
    def addresses(self) -> set[str]:
        """The addresses of its endpoints."""
        return {address for endpoint in self.endpoints or () for address in endpoint.addresses[:1]}

    @property
    def is_derived(self) -> bool:
        """True if Kubernetes has written it from pods, so that each `targetRef` is a pod of this cluster."""
        return self.metadata.labels.get(MANAGED_BY_LABEL) == _SLICE_CONTROLLER

    def follows_selector(self, service: Service) -> bool:
        """Return whether Kubernetes derives it from the Service's selector. It outlasts a selector that is removed."""
        return bool(service.spec.selector) and self.is_derived
