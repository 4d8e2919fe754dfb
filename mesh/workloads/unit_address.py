"""The address at which a sidecar connects to its unit, which decides the address that the unit sees.

Servers often trust loopback, and `mesh.source_ip` cannot work there. A unit that listens on all addresses is therefore
called at UNIT_ADDRESS, which a route makes local. Unlike the host's address, it outlasts a VPN or a DHCP lease.
Where the caller's address cannot be preserved, the dialed address is also the source.

| `SourceIp` | Listens on the network | Listens only on loopback |
|---|---|---|
| `caller` | The caller's address | UNIT_ADDRESS, so that an edit of its configuration grants no trust |
| `caller-or-local`, if it listened only on loopback when it was added | The caller's address | 127.0.0.1 |
| `local`, or "" if none is stored | 127.0.0.1 | 127.0.0.1 |
"""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from mesh.model.host_workloads import SOURCE_IP_HINT, UNIT_ADDRESS

SourceIp = Literal["", "caller", "caller-or-local", "local"]

LOOPBACK: Final = "127.0.0.1"
APPEAR_LOCAL: Final = (
    f"all its callers appear as {LOOPBACK}, and get any trust that it gives to localhost, such as a login without a "
    "password"
)
_REPEAT: Final = "repeat its `mesh service add` with -source-ip="


class UnitAddress(msgspec.Struct, frozen=True, kw_only=True):
    """The address that the sidecar dials. The rules translate it to loopback if `is_translated`."""

    dialed: str
    is_reachable: bool
    is_translated: bool = False
    preserves_source_ip: bool = False
    check_address: str = ""
    warning: str = ""
    hints: dict[str, tuple[str, str]] = {}


def unit_address(mode: SourceIp, accepting: Sequence[str], *, can_preserve: bool) -> UnitAddress:
    """Choose among the addresses at which a unit accepts connections, of which the first is preferred."""
    on_network = next((address for address in accepting if address != LOOPBACK), "")
    on_loopback = LOOPBACK in accepting
    if mode in ("", "local") or (mode == "caller-or-local" and not on_network):
        steps = ["make it listen on the network"] * (not on_network) + [f"{_REPEAT}caller"] * (mode in ("", "local"))
        hint = APPEAR_LOCAL, f"to show it their addresses, {', and '.join(steps)}"
        return UnitAddress(dialed=LOOPBACK, is_reachable=on_loopback, hints={SOURCE_IP_HINT: hint})
    if not on_network:
        warning = (
            f"it listens only on loopback, so all its callers appear as {UNIT_ADDRESS}; make it listen on the network, "
            f"or let them appear as {LOOPBACK}: {_REPEAT}local"
        )
        return UnitAddress(
            dialed=UNIT_ADDRESS, is_reachable=on_loopback, is_translated=True, check_address=LOOPBACK, warning=warning
        )
    hint = (
        f"all its callers appear as {on_network}, because this kernel lets no rule rewrite packets",
        "allow that address",
    )
    return UnitAddress(
        dialed=on_network,
        is_reachable=True,
        preserves_source_ip=can_preserve,
        check_address=LOOPBACK if on_loopback else "",
        hints={} if can_preserve else {SOURCE_IP_HINT: hint},
    )
