"""The address that replaces `bind_addr` after the host has got another one, as from DHCP.

The data directory records the interface that had the configured address, and that interface's other addresses. Only a
new address of the same interface replaces it. An agent on a VPN that is down thus never moves to the public network.
It starts with its last address instead, which the record shows to be no typing error.
"""

import errno
import ipaddress
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.common.config.interfaces import InterfaceAddress
from agent.common.config.values import AgentConfig
from agent.system.files import replace_file

FILE: Final = "bind-interface.json"
NO_SUCH_ADDRESS: Final = "this host has no such address; set -bind, or after `mesh join` run `mesh join -address NEW`"


class _Binding(msgspec.Struct, frozen=True, kw_only=True):
    address: str
    interface: str
    others: tuple[str, ...]
    successor: str = ""  # the address that replaced it most recently


def record_interface(config: AgentConfig, interfaces: Sequence[InterfaceAddress]) -> None:
    """Store the interface that has `bind_addr`, or else the address that has replaced it."""
    address, stored = ipaddress.ip_address(config.bind_address), _load(config)
    name = next((one.name for one in interfaces if one.ip.ip == address and not address.is_loopback), "")
    if name and config.data_dir:
        others = tuple(sorted(str(one.ip.ip) for one in interfaces if one.name == name))
        binding = _Binding(address=config.bind_address, interface=name, others=others)
    elif stored is not None and (current := with_current_address(config, interfaces)) is not config:
        binding = replace(stored, successor=current.bind_address)
    else:
        return
    if binding != stored:
        with suppress(OSError):  # a full disk must not keep the agent from starting
            replace_file(Path(config.data_dir) / FILE, msgspec.json.encode(binding))


def recorded_interface(config: AgentConfig) -> str:
    """Return the interface that had `bind_addr` at an earlier start, or "" if the host never had that address."""
    binding = _load(config)
    return binding.interface if binding and config.bind_address in (binding.address, binding.successor) else ""


def with_current_address(config: AgentConfig, interfaces: Sequence[InterfaceAddress]) -> AgentConfig:
    """Return `config` with the successor of `bind_addr`, if the host has lost that address and has one successor."""
    former, binding = ipaddress.ip_address(config.bind_address), _load(config)
    if binding is None or binding.address != config.bind_address or any(one.ip.ip == former for one in interfaces):
        return config
    found = {
        str(one.ip.ip)
        for one in interfaces
        if one.name == binding.interface and one.ip.version == former.version and not one.ip.is_link_local
    }.difference(binding.others)
    address = found.pop() if len(found) == 1 else binding.successor
    if not address:
        return config
    keys = ("bind_address", "advertise_address", "advertise_address_wan", "serf_lan_address", "serf_wan_address")
    return replace(config, **{key: address for key in keys if getattr(config, key) == config.bind_address})


def is_lost(address: str) -> bool:
    """Return whether the host does not have this address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _load(config: AgentConfig) -> _Binding | None:
    with suppress(OSError, msgspec.MsgspecError):
        if config.data_dir:
            return msgspec.json.decode((Path(config.data_dir) / FILE).read_bytes(), type=_Binding)
    return None
