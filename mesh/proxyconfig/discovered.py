"""The listeners for discovered addresses (`mesh.model.discovered`).

Each is a copy of the service's own listener, with its routes and policies. A target that includes the dialed instance
has only that endpoint, healthy or not, because the caller has chosen it. A route can also lead to a target without it,
such as another subset. That target gets only a few of its endpoints, and different ones at each address. With all of
them, the size of the configuration would be quadratic in the number of instances.

A locality policy is load balancing, not a route. It selects those few endpoints, but never replaces the dialed one.
Only the service's own retries and ejection do (`mesh.proxyconfig.peer_groups`). With `keeps_probes`, no route diverts a
scrape or a health check.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from functools import partial
from itertools import cycle, islice
from typing import Final

from msgspec.structs import replace

from mesh.model.check import ServiceHealth
from mesh.model.discovered import DISCOVERED_KEY, Address, discovered_addresses, is_leaving, is_proven
from mesh.proxy.sidecar_config import EndpointConfig, OutboundListener, TargetConfig
from mesh.proxyconfig.endpoints import endpoint_id
from mesh.proxyconfig.peer_groups import PeerGroups, TargetEndpoints, with_probe_target

ROUTED_ENDPOINTS: Final = 4  # at each address; more if the addresses together would not reach all


def _preferred(target: TargetConfig) -> tuple[int, list[EndpointConfig]]:
    """Return the priority that gets a target's calls, and its usable endpoints."""
    usable = [endpoint for endpoint in target.endpoints if endpoint.healthy] or target.endpoints
    priority = min((endpoint.priority for endpoint in usable), default=0)
    return priority, [endpoint for endpoint in usable if endpoint.priority == priority]


class _Target(TargetEndpoints):
    """A target of the service's listener, which is divided among the addresses."""

    def __init__(self, config: TargetConfig, whole: TargetConfig, claimants: Set[str]) -> None:
        super().__init__(config, whole)
        self._priority, self._preferred = _preferred(whole)[0], _preferred(config)[1]
        self._rotation = cycle(self._preferred)
        routed = max(1, sum(self._dialed(claimant) is None for claimant in claimants))
        self._share = max(ROUTED_ENDPOINTS, math.ceil(len(self._preferred) / routed))

    def _dialed(self, instance_id: str) -> EndpointConfig | None:
        """Return an instance's endpoint, unless the target lacks it or has failed over."""
        endpoint = self.by_id.get(instance_id)
        return endpoint if endpoint and endpoint.priority == self._priority else None

    def for_instance(self, row: ServiceHealth, listener: OutboundListener, peers: PeerGroups | None) -> TargetConfig:
        if dialed := self._dialed(endpoint_id(row)):
            whole = replace(self.whole, movable=peers and peers.movable(row, listener, self))
            return replace(whole, endpoints=(dialed.as_dialed(),), outlier=None)
        return replace(self.config, endpoints=tuple(islice(self._rotation, min(len(self._preferred), self._share))))


def discovered_listeners(
    of_service: Iterable[OutboundListener],
    rows: Sequence[ServiceHealth],
    loopback_node: str,
    unrouted: Callable[[ServiceHealth, int], OutboundListener],
    without_locality: Callable[[int], OutboundListener | None],
    peers: PeerGroups,
    *,
    keeps_probes: bool,
) -> Iterator[OutboundListener]:
    """Yield a listener for each instance with a claim. `of_service` are those for any port and for single ports.

    `unrouted` returns a listener for one instance and port, without the service's routes. `without_locality`
    returns the service's listener for a port without its locality policies, or None if it has none.
    """
    by_port = {listener.bind_port: listener for listener in of_service}
    targets: dict[int, list[_Target]] = {}

    def unrouted_target(row: ServiceHealth, port: int) -> TargetConfig:
        return unrouted(row, port).target

    claimants = {endpoint_id(row): row for row in rows if DISCOVERED_KEY in row.service.meta}
    for row in claimants.values():
        for address, port in discovered_addresses(row.node, row.service, is_on_host=row.node.node == loopback_node):
            listener = by_port.get(port, by_port[0])
            is_routed = is_proven(row.node, row.checks)
            if not is_routed:
                listener = unrouted(row, port)
                choices = [_Target(listener.target, listener.target, set())]
            elif not (choices := targets.setdefault(listener.bind_port, [])):
                everywhere = without_locality(listener.bind_port) or listener
                pairs = zip((listener.target, *listener.targets), (everywhere.target, *everywhere.targets), strict=True)
                choices += (_Target(target, whole, claimants.keys()) for target, whole in pairs)
            first, *others = (target.for_instance(row, listener, peers if is_routed else None) for target in choices)
            listener = replace(listener, bind_address=address, bind_port=port, target=first, targets=tuple(others))
            if keeps_probes:
                listener = with_probe_target(listener, row, partial(unrouted_target, row, port))
            yield replace(listener, is_discovered=not is_leaving(row.service), dialed_instance=endpoint_id(row))


def without_own_instance(listeners: Iterable[OutboundListener], own: Sequence[Address]) -> Iterator[OutboundListener]:
    """Leave an application's calls to its own port alone, so that they need no intention."""
    for listener in listeners:
        if listener.denied_instances:
            others = tuple(denied for denied in listener.denied_instances if denied[0] not in own)
            yield replace(listener, denied_instances=others)
        elif not (listener.is_discovered and (listener.bind_address, listener.bind_port) in own):
            yield listener


def with_local_denials(listener: OutboundListener, host_address: str) -> OutboundListener:
    """Repeat this host's denied instances for Envoy, whose relay would pass a unit's guard."""
    if not listener.denied_instances:
        return listener
    local = (address for address, _ in listener.denied_instances if address[0] == host_address)
    return replace(listener, denied=(*listener.denied, *local))
