"""Discovered addresses: a node's address and an application's port, as the catalog and DNS return them.

Transparent callers send their connections to such an address through the mesh. An agent claims the port in the
sidecar's metadata while the kernel shows the instance listening there. An application cannot make that claim: every
release rejects registrations with the prefix `consul-` in a key. `mesh.acl.host_addresses` protects the address.
"""

import zlib
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from mesh.model.catalog import Node, Service

AUTO_SIDECAR_KEY: Final = "mesh-auto-sidecar"  # in the metadata of a sidecar from `connect.auto_sidecars`
DISCOVERED_KEY: Final = "consul-discovered"  # the port, and then any loopback addresses, separated by spaces

Address = tuple[str, int]


def discovered_addresses(node: Node, sidecar: Service, *, is_on_host: bool = False) -> tuple[Address, ...]:
    """Return the addresses that a sidecar claims. Those on loopback count only for a caller that `is_on_host`."""
    port, *loopbacks = sidecar.meta.get(DISCOVERED_KEY, "").split(" ")
    number = sidecar.proxy.local_service_port if sidecar.proxy else 0
    if port != str(number) or not 0 < number < 65536 or number == sidecar.port:
        return ()
    if sidecar.address not in ("", node.address):
        return ()
    found = [_canonical(node.address, is_loopback=False)]
    found += (_canonical(address, is_loopback=True) for address in (node.address, *loopbacks) if is_on_host)
    return tuple((address, number) for address in dict.fromkeys(found) if address)


@lru_cache(maxsize=16384)
def _canonical(address: str, *, is_loopback: bool) -> str:
    with suppress(ValueError):
        ip = ip_address(address)
        if ip.is_loopback == is_loopback and not (ip.is_link_local or ip.is_unspecified or "%" in address):
            return str(ip)
    return ""


def address_digest(addresses: Iterable[Address]) -> int:
    """Return the number with which root's process confirms the addresses that a workload's rules capture."""
    return zlib.crc32("".join(f"{address} {port}," for address, port in addresses).encode())
