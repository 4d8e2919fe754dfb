"""A unit's `IPAddressDeny=` and `IPAddressAllow=`.

systemd filters packets after their redirection, when all of them go to localhost. The rules for egress therefore apply
the same filter to the dialed address.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address, ip_network
from typing import Final

_SIDECAR: Final = ip_address("127.0.0.1")


def filtered_networks(denied: Iterable[str], allowed: Iterable[str]) -> tuple[str, ...]:
    """Return the disjoint networks that are denied and not allowed."""
    closed, opened = ([ip_network(text, strict=False) for text in texts] for texts in (denied, allowed))
    return (*_difference(IPv4Network, closed, opened), *_difference(IPv6Network, closed, opened))


def blocks_sidecar(networks: Iterable[str]) -> bool:
    """Return whether systemd would drop the packets that are redirected to the sidecar."""
    return any(_SIDECAR in ip_network(network) for network in networks)


def _difference[NetworkT: (IPv4Network, IPv6Network)](
    family: type[NetworkT], closed: Iterable[object], opened: Iterable[object]
) -> Iterator[str]:
    rest = [*collapse_addresses(network for network in closed if isinstance(network, family))]
    for exception in (network for network in opened if isinstance(network, family)):
        rest = [
            part
            for network in rest
            if not network.subnet_of(exception)
            for part in (network.address_exclude(exception) if exception.subnet_of(network) else (network,))
        ]
    return map(str, sorted(rest))
