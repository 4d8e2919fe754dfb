"""Selection of the default advertise address."""

import fcntl
import ipaddress
import socket
import struct

from mesh.errors import ConfigError

_SIOCGIFADDR = 0x8915  # Linux, <linux/sockios.h>
_DOCUMENTATION_ADDRESS = ("192.0.2.1", 9)  # RFC 5737; a UDP connect sends nothing


def advertised_address() -> str:
    """Return the first private IPv4 address of this host, preferring that of the default route.

    Falls back to a public address. Raises ConfigError if the host has only loopback addresses.
    """
    candidates = [*_default_route_address(), *_interface_addresses()]
    for address in candidates:
        if ipaddress.ip_address(address).is_private:
            return address
    if candidates:
        return candidates[0]
    raise ConfigError("no address to advertise to other agents was found: set -advertise or -bind")


def _default_route_address() -> list[str]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(_DOCUMENTATION_ADDRESS)
        except OSError:
            return []
        address: str = probe.getsockname()[0]
        return [] if ipaddress.ip_address(address).is_loopback else [address]


def _interface_addresses() -> list[str]:
    """Return the non-loopback IPv4 addresses, ordered by interface index."""
    addresses: list[str] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in sorted(socket.if_nameindex()):
            try:
                reply = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
            except OSError:
                continue  # the interface has no IPv4 address
            address = socket.inet_ntoa(reply[20:24])
            if not ipaddress.ip_address(address).is_loopback:
                addresses.append(address)
    return addresses
