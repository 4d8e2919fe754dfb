"""A unit's `IPAddressDeny=` and `IPAddressAllow=`.

systemd filters packets after their redirection, when all of them go to localhost. The rules for egress therefore apply
the same filter to the dialed address.
"""

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import collapse_addresses, ip_address, ip_network
from typing import Any, Final

_SIDECAR: Final = ip_address("127.0.0.1")


def enclosing_slices(name: str) -> list[str]:
    """Return a slice and those above it, whose lists a unit inherits. `a-b.slice` is in `a.slice`."""
    parts = [part for part in name.removesuffix(".slice").split("-") if part]
    return [*(f"{'-'.join(parts[:length])}.slice" for length in range(len(parts), 0, -1)), "-.slice"] if name else []


def filtered_networks(denied: Sequence[str], allowed: Sequence[str]) -> tuple[str, ...]:
    """Return the disjoint networks that are denied and not allowed."""
    return (
        *_difference([text for text in denied if ":" not in text], allowed),
        *_difference([text for text in denied if ":" in text], allowed),
    )


def blocks_sidecar(networks: Iterable[str]) -> bool:
    """Return whether systemd would drop the packets that are redirected to the sidecar."""
    return any(_SIDECAR in ip_network(network) for network in networks)


def _difference(denied: Iterable[str], allowed: Iterable[str]) -> Iterator[str]:
    """Subtract networks from those of one family. typeshed cannot express that two networks have the same family."""
    rest: list[Any] = [ip_network(text, strict=False) for text in denied]
    rest = [*collapse_addresses(rest)]
    for exception in (ip_network(text, strict=False) for text in allowed):
        of_family = (network for network in rest if network.version == exception.version)
        overlapping = [network for network in of_family if network.overlaps(exception)]
        wider = (network for network in overlapping if network.prefixlen < exception.prefixlen)
        rest = [network for network in rest if network not in overlapping]
        rest += (part for network in wider for part in network.address_exclude(exception))
    return map(str, sorted(rest))
