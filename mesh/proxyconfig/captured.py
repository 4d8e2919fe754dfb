"""The addresses that a rendered configuration captures. Workers import this module, so it imports no renderer."""

from collections.abc import Mapping, Sequence

from mesh.model.discovered import Address
from mesh.proxy.sidecar_config import SidecarConfig


def captured_addresses(config: SidecarConfig) -> tuple[Address, ...]:
    """Return the discovered addresses that a workload's rules must redirect, including those that it may not call."""
    found = {(listener.bind_address, listener.bind_port) for listener in config.outbound if listener.is_discovered}
    found.update(address for listener in config.outbound for address, _ in listener.denied_instances)
    return tuple(sorted(found))


def diverted_names(own_hosts: Mapping[str, Sequence[str]], names: Mapping[str, str], config: SidecarConfig) -> set[str]:
    """Return the names whose entries in a workload's own hosts file lead past the service of that name.

    An entry is harmless if its address is captured for that service. An instance that is down has no claim, so its
    address counts too. `names` has the addresses that Mesh would have written.
    """
    services = {listener.bind_address: listener.service for listener in config.outbound if not listener.is_discovered}
    reaching: set[tuple[str | None, str]] = set()
    for listener in config.outbound:
        if listener.is_discovered:
            reaching.add((listener.service, listener.bind_address))
        endpoints = (endpoint for target in (listener.target, *listener.targets) for endpoint in target.endpoints)
        reaching.update((listener.service, endpoint.address) for endpoint in endpoints if not endpoint.healthy)
    return {
        name
        for name, addresses in own_hosts.items()
        if not addresses or any((services.get(names.get(name, "")), address) not in reaching for address in addresses)
    }
