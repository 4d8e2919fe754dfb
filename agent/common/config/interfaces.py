"""Listing of this host's interface addresses through rtnetlink(7)."""

import fcntl
import ipaddress
import socket
import struct
from pathlib import Path

import msgspec

_SIOCGIFFLAGS = 0x8913  # Linux, <linux/sockios.h>
_RTM_NEWADDR, _RTM_GETADDR, _NLMSG_DONE, _NLMSG_ERROR = 20, 22, 3, 2
_NLM_F_REQUEST_DUMP = 0x301
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, port
_ADDRESS = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, interface index
_FLAGS = {0x1: "up", 0x2: "broadcast", 0x8: "loopback", 0x10: "point-to-point", 0x1000: "multicast"}
_RESPONSE_BYTES = 1 << 16

IpInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


class InterfaceAddress(msgspec.Struct, frozen=True):
    """An address of a network interface, with its prefix length."""

    name: str
    ip: IpInterface
    flags: frozenset[str] = frozenset(("up",))  # interface flags
    is_default: bool = False  # the default route uses this interface


def interface_addresses() -> tuple[InterfaceAddress, ...]:
    """Return the addresses of all interfaces. If netlink fails, return those read so far."""
    found: list[InterfaceAddress] = []
    default = _default_interfaces()
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as kernel:
            kernel.settimeout(1.0)
            request = _ADDRESS.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
            kernel.sendto(_HEADER.pack(16 + len(request), _RTM_GETADDR, _NLM_F_REQUEST_DUMP, 1, 0) + request, (0, 0))
            while True:
                data = kernel.recv(_RESPONSE_BYTES)
                while data:
                    length, kind, *_ = _HEADER.unpack_from(data)
                    if kind in (_NLMSG_DONE, _NLMSG_ERROR) or length < _HEADER.size:
                        return tuple(found)
                    if kind == _RTM_NEWADDR:
                        found.extend(_address(data[_HEADER.size : length], default))
                    data = data[length + 3 & ~3 :]
    except OSError:
        return tuple(found)


def _address(message: bytes, default: set[str]) -> list[InterfaceAddress]:
    family, prefix, _, _, index = _ADDRESS.unpack_from(message)
    attributes: dict[int, bytes] = {}
    position = _ADDRESS.size
    while position + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, position)
        attributes[kind] = message[position + 4 : position + length]
        position += max(4, length + 3 & ~3)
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
