"""Kernel access for `mesh redirect-traffic`: network namespaces, listening sockets, and nftables through `nft`.

Failures raise click.ClickException with a message for the user.
"""

import os
import re
import socket
from pathlib import Path

import click
from msgspec.structs import replace

from agent.system.net.listening import Listener, listeners
from agent.system.net.nft import can_rewrite, for_kernel, missing_option, run_nft
from agent.system.net.routes import own_addresses
from mesh.capture.nftables import FIB_OPTION, ZONES_OPTION
from mesh.capture.redirection import Redirection, nftables_script, proxy_id_of, redirection_of, table_name
from mesh.errors import ConfigError
from mesh.model.catalog import VIRTUAL_NETWORK

_NAMED_NAMESPACES = Path("/run/netns")  # where `ip netns add` puts them


def enter_namespace(namespace: str) -> None:
    """Move this process into a network namespace: a name that `ip netns` lists, or a path like /proc/PID/ns/net."""
    path = Path(namespace) if "/" in namespace else _NAMED_NAMESPACES / namespace
    try:
        with path.open("rb") as file:
            os.setns(file, os.CLONE_NEWNET)
    except FileNotFoundError:
        raise click.ClickException(
            f"there is no network namespace {path}; use a name from `ip netns list`, or /proc/PID/ns/net"
        ) from None
    except OSError as error:
        raise click.ClickException(f"cannot enter {path}: {error.strerror}. Is it a network namespace?") from error


def tcp_listeners() -> list[Listener]:
    """Return the TCP listeners of this network namespace, those of IPv4 last."""
    try:
        return [listener for family in (socket.AF_INET6, socket.AF_INET) for listener in listeners(family)]
    except OSError as error:
        raise click.ClickException(f"cannot list the listening sockets: {error.strerror}") from error


def users_listening() -> dict[int, int]:
    """Map each TCP port that accepts IPv4 connections in this network namespace to its owner's user ID."""
    return {listener.port: listener.user_id for listener in tcp_listeners() if listener.accepts_ipv4}


def cluster_ports(members: object) -> set[int]:
    """Return the gossip and RPC ports in a response of /v1/agent/members, or none if the request has failed."""
    rows = members if isinstance(members, list) else ()
    ports = (str(port) for one in rows for port in (one["Port"], one["Tags"].get("port")))
    return {int(port) for port in ports if port.isdecimal()}


def installed_redirections() -> dict[str, Redirection | None]:
    """Return the traffic redirections that are installed in nftables, by the ID of their sidecar proxy.

    An ID maps to None if its nftables table cannot be parsed, as after a manual edit.
    """
    found: dict[str, Redirection | None] = {}
    for line in _nft("list", "tables").splitlines():
        family, table = line.split()[1:3]
        proxy_id = proxy_id_of(table) if family == "inet" else None
        if proxy_id is None:
            continue
        try:
            found[proxy_id] = redirection_of(proxy_id, _nft("-j", "list", "table", "inet", table).encode())
        except ConfigError:
            found[proxy_id] = None
    return found


def installed_virtual_network(proxy_id: str) -> str | None:
    """Return the range of virtual IPs in a sidecar's rules, if they have one."""
    found = re.search(r"ip daddr != ([0-9./]+) ", _nft("list", "table", "inet", table_name(proxy_id)))
    return found[1] if found else None


def script_for_kernel(redirection: Redirection, virtual_network: str) -> str:
    """Return the script of a redirection that this kernel can load."""
    lacks_fib = redirection.service_port and missing_option(FIB_OPTION)
    try:
        if redirection.probes_v6 and (missing_option(ZONES_OPTION) or not can_rewrite()):
            redirection = replace(redirection, probes_v6=False)
        script = nftables_script(redirection, virtual_network, own_addresses() if lacks_fib else None)
        if (loadable := for_kernel(script)) != script:
            cause = "this kernel forbids rewriting packets in a user namespace"
            click.echo(f"Warning: {cause}, so calls fail if the service sets preserve_source_ip", err=True)
        return loadable
    except ConfigError as error:
        raise click.UsageError(str(error)) from error


def install(redirection: Redirection, virtual_network: str = VIRTUAL_NETWORK) -> str:
    """Install a redirection, atomically replacing the same sidecar's previous rules. Return its script."""
    _nft("-f", "-", script=(script := script_for_kernel(redirection, virtual_network)))
    return script


def remove(proxy_id: str) -> None:
    """Remove a sidecar's redirection, which must be installed."""
    _nft("delete", "table", "inet", table_name(proxy_id))


def _nft(*arguments: str, script: str = "") -> str:
    try:
        return run_nft(*arguments, script=script)
    except ConfigError as error:
        raise click.ClickException(str(error)) from error
