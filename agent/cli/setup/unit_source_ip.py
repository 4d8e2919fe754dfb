"""Chooses and explains the address at which a unit sees its callers. See `mesh.workloads.unit_address`."""

import socket
import sys
from contextlib import suppress

import click

from agent.integrations.workloads.systemd import show_units
from agent.integrations.workloads.units.addresses import accepting_addresses
from agent.integrations.workloads.units.drop_ins import read_definitions
from agent.system.net.listening import Listener, listeners
from mesh.model.host_workloads import UNIT_ADDRESS
from mesh.workloads.unit_address import APPEAR_LOCAL, LOOPBACK, SourceIp
from mesh.workloads.units import UnitDefinition, template_of


def choose_source_ip(unit: str, definition: UnitDefinition, *, asks: bool) -> SourceIp:
    """Return the flag's value, or else the unit's former one, or else the default. Raises click.Abort."""
    if not definition.has_port:
        return ""
    running = [state for state in show_units([unit]).values() if state.is_active]
    accepting = [_accepting(port) for port in {definition.port, *(definition.port_of(state.id) for state in running)}]
    is_loopback_only = [LOOPBACK] in accepting
    known = read_definitions()
    former = known.get(unit) or known.get(template_of(unit))
    default: SourceIp = "caller-or-local" if is_loopback_only else "caller"
    mode = definition.source_ip or ((former.source_ip or "local") if former and former.has_port else default)
    if mode == "local":
        _print(f"Warning: {unit}: {APPEAR_LOCAL}. To change that, add -source-ip=caller.")
    elif is_loopback_only and mode == "caller-or-local":
        _print(
            f"Warning: {unit} listens only on loopback, so {APPEAR_LOCAL}. "
            "To show it their addresses, make it listen on the network."
        )
        if asks and sys.stdin.isatty() and not (former and former.has_port):
            click.confirm("Let its callers appear local?", abort=True, err=True)
    elif mode == "caller" and (is_loopback_only or not (any(accepting) or definition.is_port_registered)):
        _print(
            f"If {unit} listens only on loopback, its callers appear as {UNIT_ADDRESS}. "
            f"To let them appear as {LOOPBACK}, add -source-ip=local."
        )
    elif any(state.ip_address_deny for state in running):
        _print(f"{unit} sees its callers' addresses, so its IPAddressAllow= must include them.")
    return mode


def _accepting(port: int) -> list[str]:
    found: list[Listener] = []
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):  # the kernel lacks this family, or lists no sockets
            found += (listener for listener in listeners(family) if listener.port == port)
    return accepting_addresses(found)


def _print(text: str) -> None:
    click.echo(text, err=True)
