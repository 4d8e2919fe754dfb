"""The ports that a sidecar serves for its workload rather than for its service.

Callers reach them only at the instance's own address, so they take no part in load balancing or routes. In the mTLS
handshake such a port is named by its number. If the sidecar does not confirm that name, its caller closes the
connection. The exception is a Compose container that declares no port: see
`mesh.proxyconfig.addresses.undeclared_ports`.
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from mesh.model.addresses.port_lists import parse_ports
from mesh.model.addresses.ports import PORTS_MAX
from mesh.model.catalog import EXTERNAL_SOURCE, Proxy, Service
from mesh.model.check import SIDECAR_ALIAS_PREFIX, Check
from mesh.model.host_workloads import KIND_KEY, LISTENING_PORTS_KEY
from mesh.model.intentions.intention import namespace_destination
from mesh.proxy_settings import ProxySettings

WORKLOAD_PORTS: Final = ProxySettings.workload_ports.key
ANY_PORT: Final = "*"  # the port name of a listener from which workers derive one for each port that is called
DESTINATIONS_MAX: Final = 33  # for one port: its owner, and each Service of the pod

_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
_Destinations = Annotated[
    tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=255)], ...], msgspec.Meta(max_length=DESTINATIONS_MAX)
]
_ByPort = Annotated[dict[_Port, _Destinations], msgspec.Meta(max_length=PORTS_MAX)]


class WorkloadPorts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of WORKLOAD_PORTS.

    The sidecar serves the `direct` ports, each with the services whose intentions and policies decide. `intentions`
    has the same for ports of its service. With `all`, it also serves every port that is not among the `others`.
    Wherever no service is listed, its own decides. `mesh.authz.shared_port` explains the remaining fields.
    """

    direct: _ByPort = {}
    closed: tuple[_Port, ...] = ()  # those of its service that no caller reaches without the sidecar
    all: bool = False
    others: tuple[_Port, ...] = ()
    intentions: _ByPort = {}
    namespace: str = ""
    account: str = ""  # the pod's identity, unless its service account is `default`
    is_service: bool = False  # a Service has the sidecar's name, and its intentions open none of the other ports
    originals: dict[str, str] = {}  # by a Canary's Service
    not_http: tuple[_Port, ...] = ()  # the shared ports for which every Service declares another protocol

    @property
    def names(self) -> list[str]:
        """The names of the ports."""
        return [*map(direct_port_name, self.direct), *[ANY_PORT] * self.all]

    @property
    def services(self) -> list[str]:
        """The services whose intentions and settings some port needs."""
        return sorted({name for names in (*self.direct.values(), *self.intentions.values()) for name in names})

    @property
    def destinations(self) -> list[str]:
        """The destinations whose intentions some port needs: the `services`, and the namespace."""
        return [*self.services, namespace_destination(self.namespace)] if self.namespace else self.services


_NONE: Final = WorkloadPorts()


def parse_workload_ports(given: object) -> WorkloadPorts:
    """Parse the value of WORKLOAD_PORTS. Raise msgspec.ValidationError if it is invalid."""
    return msgspec.convert(given, WorkloadPorts, strict=False)


def workload_ports(proxy: Proxy | None) -> WorkloadPorts:
    """Return a proxy's workload ports. It has none if the value is invalid, which agents reject in a registration."""
    if proxy is None or WORKLOAD_PORTS not in proxy.config:
        return _NONE
    try:
        return parse_workload_ports(proxy.config[WORKLOAD_PORTS])
    except msgspec.ValidationError:
        return _NONE


def served_workload_ports(proxy: Proxy) -> WorkloadPorts:
    """Return the workload ports that a proxy listens for. A container's sidecar serves all ports."""
    return WorkloadPorts(all=True) if ProxySettings(proxy.config).container_interfaces else workload_ports(proxy)


def deciding_services(proxy: Proxy) -> tuple[str, ...]:
    """Return a proxy's service, and the other destinations whose intentions apply to one of its ports."""
    return (proxy.destination_service_name, *workload_ports(proxy).destinations)


def ruling_services(proxy: Proxy) -> tuple[str, ...]:
    """Return the `deciding_services`, and those whose rules the Service of a Canary inherits."""
    ports = workload_ports(proxy)
    return (proxy.destination_service_name, *ports.destinations, *ports.originals.values())


def original_service(proxy: Proxy) -> str:
    """Return the service whose rules a Canary's Service inherits, and for any other proxy its own service."""
    service = proxy.destination_service_name
    return workload_ports(proxy).originals.get(service, service)


def direct_port_name(number: int) -> str:
    """Return the name of a workload's port. The name of a Kubernetes Service's port has no underscore."""
    return f"_{number}"


def direct_port_number(name: str) -> int:
    """Return the port that `direct_port_name` gives this name, or 0 if there is none."""
    digits = name[1:]
    number = int(digits) if len(digits) <= 5 and digits.isascii() and digits.isdigit() else 0
    return number if number < 65536 and name == direct_port_name(number) else 0


def is_unlisted(ports: WorkloadPorts, port_name: str) -> bool:
    """Return whether the name stands for a port of the workload that no service lists."""
    number = direct_port_number(port_name)
    return port_name == ANY_PORT or (number > 0 and number not in ports.direct)


def is_identity_only(sidecar: Service) -> bool:
    """Return whether a workload has a service's name without serving any of its ports, and so is no endpoint of it."""
    proxy = sidecar.proxy
    if proxy is None or proxy.local_service_port or sidecar.kind != "connect-proxy":
        return False
    return sidecar.meta.get(EXTERNAL_SOURCE) == "kubernetes" or KIND_KEY in sidecar.meta


def declares_no_port(sidecar: Service) -> bool:
    """Return whether this is the sidecar of a container that only its neighbours can call, if it has any."""
    return sidecar.meta.get(KIND_KEY) == "container" and is_identity_only(sidecar)


def listening_ports(sidecar: Service) -> tuple[int, ...]:
    """Return the ports on which such a container listens, or has last listened."""
    listed = sidecar.meta.get(LISTENING_PORTS_KEY)
    if not listed or not declares_no_port(sidecar):
        return ()
    return tuple(sorted(parse_ports(listed)))[:PORTS_MAX]


def only_calls(sidecar: Service, checks: Sequence[Check]) -> bool:
    """Return whether this is the sidecar of a service without a port, which is healthy but accepts no calls.

    A missing `local_service_port` does not prove that, because a proxy that is registered separately uses its service's
    port. Only the sidecar's agent knows, and it then omits the listening check from the two default checks.
    """
    proxy = sidecar.proxy
    if proxy is None or proxy.local_service_port:
        return False
    is_probed = any(check.service_id and check.type == "tcp" for check in checks)
    return not is_probed and any(check.name == SIDECAR_ALIAS_PREFIX + proxy.destination_service_id for check in checks)
