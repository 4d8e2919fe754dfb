"""The endpoints of a Kubernetes Service that have no proxy, which callers reach in plaintext.

A Service has both kinds of endpoints while its pods move into the mesh or out of it, so the choice between mTLS and
plaintext is made for each endpoint. It never depends on a failed handshake. Callers do not load the policies of their
destinations, so the controller reads those, and marks each endpoint (`mesh.rules.effective.plaintext`).
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from mesh.health.ranks import rank_of
from mesh.model.addresses.workload_ports import is_identity_only
from mesh.model.check import ServiceHealth
from mesh.model.kubernetes_services import PLAINTEXT_KEY, is_unmeshed
from mesh.proxy.sidecar_config import EndpointConfig
from mesh.proxyconfig.targets.endpoints import endpoint_of, ip_address
from mesh.rules.traffic.ports import Port


def are_unmeshed(rows: Sequence[ServiceHealth]) -> bool:
    """Return whether these instances of one service are all Kubernetes endpoints without a proxy."""
    endpoints = [row.service for row in rows if not is_identity_only(row.service)]
    return bool(endpoints) and all(map(is_unmeshed, endpoints))


def has_unmeshed(rows: Sequence[ServiceHealth]) -> bool:
    """Return whether one of these instances is a Kubernetes endpoint without a proxy."""
    return any(is_unmeshed(row.service) for row in rows)


def plaintext_endpoints(
    selected: Sequence[ServiceHealth], port: Port, *, has_sidecars: bool, only_passing: bool
) -> Iterator[EndpointConfig]:
    """Yield the endpoints without a proxy that get calls, among the instances that a target selects.

    `has_sidecars` is about the whole service. A pod that joins or leaves the mesh while it runs is listed in both forms
    for a moment, and its sidecar then has precedence.
    """
    sidecars = (row for row in selected if not is_unmeshed(row.service) and port.is_on(row.service))
    ranks = {row.service.address: rank_of(row, only_passing=only_passing) for row in sidecars}
    meshed = {address for address, rank in ranks.items() if rank != "unready"}
    allowed = {"always": True, "until-ready": "healthy" not in ranks.values(), "until-meshed": not has_sidecars}
    for row in selected:
        instance = row.service
        mark = instance.meta.get(PLAINTEXT_KEY, "until-meshed")  # an endpoint from an old backup has none
        is_called = is_unmeshed(instance) and allowed.get(mark) and instance.address not in meshed
        if is_called and (address := ip_address(instance.address)) and (number := port.number_on(instance)):
            yield replace(endpoint_of(row, address, 0, only_passing=only_passing), port=number)
