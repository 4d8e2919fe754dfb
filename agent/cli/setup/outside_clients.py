"""Names the clients outside the mesh that lose access when a command closes a port."""

import glob
import os
import pwd
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Any, Final

import click

from agent.cli.common.client import Api, CallFailed
from agent.cli.common.output import printable
from agent.common.http.api_basics import segment
from agent.system.net.socket_table import SocketRow, tcp_connections
from mesh.errors import format_list
from mesh.model.host_workloads import UNIT_ADDRESS

_NAMED_MAX: Final = 20  # clients of one port


def confirm_closing(lines: Iterable[str], *, asks: bool) -> None:
    """Print the clients that lose access. At a terminal, raise click.Abort unless the user confirms."""
    if listed := "".join(f"\n  {printable(line)}" for line in lines):
        click.echo(f"These clients lose access, unless they are in the mesh and allowed:{listed}", err=True)
        if asks and sys.stdin.isatty():
            click.confirm("Close the ports anyway?", abort=True, err=True)


def connected_clients(api: Api, ports: Collection[int], is_admitted: Callable[[str, int], bool]) -> Iterator[str]:
    """Yield a line for each port with direct clients. `is_admitted` takes a local client's unit, and the port."""
    sockets = list(tcp_connections()) if ports else []
    accepted = [sock for sock in sockets if sock.port in ports]
    if not accepted:
        return
    local = {(sock.port, sock.peer_port): sock for sock in sockets}  # the rules translate only addresses
    owners, hosts = _owners(), {member["Addr"]: member["Name"] for member in _members(api)}
    clients: dict[int, set[str]] = {}
    for sock in accepted:
        own_address, address = _unmapped(sock.address), _unmapped(sock.peer_address)
        if caller := local.get((sock.peer_port, sock.port)):
            unit, program = owners.get(caller.inode, ("", ""))
            if program and _user_of(caller) != "mesh" and not is_admitted(unit, sock.port):
                clients.setdefault(sock.port, set()).add(f"{program} on this host ({unit or _user_of(caller)})")
        elif own_address not in (UNIT_ADDRESS, address) and not ip_address(address).is_loopback:
            clients.setdefault(sock.port, set()).add(f"{hosts[address]} ({address})" if address in hosts else address)
    for port, names in sorted(clients.items()):
        yield f"port {port}: {format_list(sorted(names), _NAMED_MAX)}"


def unprepared_peers(api: Api, service: str, callers: Iterable[str]) -> Iterator[str]:
    """Yield the instances that a unit's other ports would admit, but that cannot call those through the mesh."""
    own = api.attempt("GET", "/v1/agent/self").json()["Config"]["NodeName"]
    for name in dict.fromkeys((service, *callers)):
        listed, meshed = (
            {row["Node"] for row in api.attempt("GET", f"/v1/catalog/{kind}/{segment(name)}").json()} - {own}
            for kind in ("service", "connect")
        )
        if hosts := listed - meshed:
            yield f"its other ports: {name} on {format_list(sorted(hosts), _NAMED_MAX)}, which has no sidecar"


def _members(api: Api) -> list[dict[str, Any]]:
    with suppress(CallFailed), api.probing():  # `mesh redirect-traffic` needs no agent
        return list(api.attempt("GET", "/v1/agent/members").json())
    return []


def _unmapped(text: str) -> str:
    address = ip_address(text)
    return str((address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address)


def _owners() -> dict[int, tuple[str, str]]:
    """Return the unit and the program that have each socket, by its inode."""
    owners = {}
    for descriptor in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):  # it was closed meanwhile
            if found := re.fullmatch(r"socket:\[(\d+)\]", os.readlink(descriptor)):
                process = Path(descriptor).parents[1]
                units = re.findall(r"[^/]+\.(?:service|scope)\b", (process / "cgroup").read_text(errors="replace"))
                owners[int(found[1])] = "".join(units[-1:]), (process / "comm").read_text(errors="replace").strip()
    return owners


def _user_of(sock: SocketRow) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(sock.user_id).pw_name
    return f"user {sock.user_id}"
