"""Listing of this host's interface addresses through rtnetlink(7)."""

import fcntl
import ipaddress
import socket
import struct
from pathlib import Path

import msgspec

from agent.system.net import netlink
from mesh.ca.admission import Place, place_of

_SIOCGIFFLAGS = 0x8913  # Linux, <linux/sockios.h>
_RTM_GETADDR = 22
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_ADDRESS = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, interface index
_FLAGS = {0x1: "up", 0x2: "broadcast", 0x8: "loopback", 0x10: "point-to-point", 0x1000: "multicast"}

IpInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


class InterfaceAddress(msgspec.Struct, frozen=True):
    """An address of a network interface, with its prefix length."""

    name: str
    ip: IpInterface
    flags: frozenset[str] = frozenset(("up",))  # interface flags
    is_default: bool = False  # the default route uses this interface


def interface_addresses() -> tuple[InterfaceAddress, ...]:
    """Return the addresses of all interfaces, or none if netlink fails."""
    try:
        messages = netlink.query(socket.NETLINK_ROUTE, _RTM_GETADDR, _ADDRESS.pack(socket.AF_UNSPEC, 0, 0, 0, 0))
        default = _default_interfaces()
        return tuple(address for message in messages for address in _address(message, default))
    except OSError:
        return ()


def place_of_peer(host: str) -> Place:
    """Return whether an IP address is this machine's, in a private network, or elsewhere."""
    return place_of(host, {str(one.ip.ip) for one in interface_addresses()})


def _address(message: bytes, default: set[str]) -> list[InterfaceAddress]:
    family, prefix, _, _, index = _ADDRESS.unpack_from(message)
    attributes = netlink.attributes(message[_ADDRESS.size :])
    raw = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)  # IFA_ADDRESS is the peer on point-to-point links
    if raw is None or family not in (socket.AF_INET, socket.AF_INET6):
        return []
    try:
        name = socket.if_indextoname(index)
    except OSError:
        return []  # the interface was just removed
    ip = ipaddress.ip_interface((socket.inet_ntop(family, raw), prefix))
    return [InterfaceAddress(name, ip, _flags(name), name in default)]


def _flags(name: str) -> frozenset[str]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        try:
            reply = fcntl.ioctl(any_socket, _SIOCGIFFLAGS, struct.pack("256s", name.encode()[:15]))
        except OSError:
            return frozenset()
    (bits,) = struct.unpack_from("=H", reply, 16)
    return frozenset(flag for bit, flag in _FLAGS.items() if bits & bit)


def _default_interfaces() -> set[str]:
    """Return the names of the interfaces that have a default route."""
    found: set[str] = set()
    for path, name, target in (("route", 0, (1, 7)), ("ipv6_route", 9, (0, 1))):
        try:
            lines = [line.split() for line in Path("/proc/net", path).read_text().splitlines()]
        except OSError:
            continue
        # In both files, a default route has a zero destination and a zero mask or prefix length.
        found |= {row[name] for row in lines if len(row) > 9 and not any(row[each].strip("0") for each in target)}
    return found - {"lo"}
