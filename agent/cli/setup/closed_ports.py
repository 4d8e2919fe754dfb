"""The ports that `mesh service add` closes for plain processes.

Each instance with closed ports has a file that lists them, and all files make one nftables table. An instance without a
file is open, like those that earlier releases have added. mesh-closed-ports.service loads the table at boot, and
mesh-workloads.service restores it like a redirection.

The table also has the ports of `connect.auto_sidecars`, which the agent lists in a file of its own.
"""

import json
import os
import shlex
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from agent.cli.common.client import Api
from agent.cli.common.installation import CONFIG_DIR, DATA_DIR
from agent.cli.local import kept_redirections, nftables, stored_redirections
from agent.cli.setup import outside_clients
from agent.cli.setup.changes import Changes
from agent.cli.setup.local_agent import systemctl
from agent.cli.setup.own_units import unit_state
from agent.common.config.documents import CLOSED_PORTS_FOLDER
from agent.root import redirection_records
from agent.system.net.listening import Listener
from agent.system.net.nft import RulesRejected, run_nft
from mesh.capture.redirection import ALWAYS_DIRECT, table_script
from mesh.errors import ConfigError, Refused
from mesh.model.addresses.discovered import CLOSED_PORTS_FILE
from mesh.workloads.plain_rules import TABLE, plain_rules

FOLDER: Final = CONFIG_DIR / CLOSED_PORTS_FOLDER
UNIT: Final = "mesh-closed-ports.service"
LOAD_COMMAND: Final = "mesh workloads close-ports"
_AUTOMATIC: Final = DATA_DIR / CLOSED_PORTS_FILE
_AUTOMATIC_BYTES_MAX: Final = 1 << 20


def _ports_of(service_id: str) -> list[int]:
    """Return the ports that are to be closed for an instance. Raises Refused."""
    path = _file(service_id)
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[int])
    except FileNotFoundError:
        return []
    except msgspec.MsgspecError as error:
        raise Refused(f"{path} is no list of ports ({error}); correct or delete it") from error


def is_closed(service_id: str) -> bool:
    """Return whether an instance has ports that are to be closed."""
    return _file(service_id).exists()


def closed_ports() -> dict[str, list[int]]:
    """Return the closed ports by instance. Deleting a service's definition by hand opens them at the next load."""
    added = (path.stem for path in sorted(FOLDER.glob("*.json")) if (CONFIG_DIR / f"service-{path.name}").exists())
    found = {service_id: sorted({*_ports_of(service_id)} - ALWAYS_DIRECT) for service_id in added}
    return {service_id: ports for service_id, ports in found.items() if ports}


def _automatic_ports() -> dict[str, list[int]]:
    """Return the closed ports of automatic sidecars by service. The agent's user controls that file."""
    with suppress(OSError, msgspec.MsgspecError):
        with open(os.open(_AUTOMATIC, os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            listed = msgspec.json.decode(file.read(_AUTOMATIC_BYTES_MAX) or b"", type=dict[str, list[int]])
        return {
            name: [port for port in ports if 0 < port < 65536 and port not in ALWAYS_DIRECT]
            for name, ports in listed.items()
        }
    return {}


def prepare_closing(api: Api, service_id: str, ports: Collection[int], *, asks: bool) -> None:
    """Check that the ports can be closed, and name the clients that this cuts off. Raises Refused."""
    public = [listener for listener in _listeners(ports) if not listener.is_loopback]
    for port in sorted({listener.port for listener in public} & ALWAYS_DIRECT):
        click.echo(f"Note: port {port} stays open, because a broken mesh is repaired through it.", err=True)
    if not (public := [listener for listener in public if listener.port not in ALWAYS_DIRECT]):
        return
    listed = _listed({listener.port for listener in public})
    if problem := _nftables_problem():
        advice = "Or let the application listen only on 127.0.0.1, or add -open-port"
        raise Refused(f"cannot close port {listed} to the network: {problem}. {advice}")
    if not (closing := {listener.port for listener in public} - {*closed_ports().get(service_id, ())}):
        return
    dialed = {listener.port: listener.user_id for listener in _listeners(closing) if listener.accepts("127.0.0.1")}
    for listener in public:
        if listener.port in closing and dialed.get(listener.port, listener.user_id) != listener.user_id:
            where = f"port {listener.port} of {listener.address}"
            raise Refused(f"another user's program listens on {where}, which would be closed too; add -open-port")
    text = f"callers outside the mesh can no longer connect to {service_id} at port {_listed(closing)} from other hosts"
    click.echo(f"Note: {text}. To admit them, add -open-port. Open connections continue.", err=True)
    outside_clients.confirm_closing(outside_clients.connected_clients(api, closing, lambda *_: True), asks=asks)


def close(changes: Changes, service_id: str, ports: Collection[int]) -> None:
    """Make `ports` the closed ports of an instance, whose definition exists, and open its former ones."""
    wanted, former = sorted(ports), _ports_of(service_id)
    if not (wanted or former):
        return
    problem = _nftables_problem()
    if not problem:
        changes.on_failure(load)
    if not wanted:
        changes.remove(_file(service_id))
    elif wanted != former:
        if not changes.dry_run:
            FOLDER.mkdir(0o755, exist_ok=True)  # commands may run concurrently
        changes.on_failure(_remove_empty_folder)
        changes.write(_file(service_id), json.dumps(wanted) + "\n", 0o644)
    closing, opening = {*wanted} - ALWAYS_DIRECT, {*former} - {*wanted} - ALWAYS_DIRECT
    if not problem and (closing or opening):
        verbs = ("close", closing), ("open", opening)
        steps = (f"{verb} port {_listed(group)}" for verb, group in verbs if group)
        changes.make(f"{', and '.join(steps).capitalize()} to the network", load)
    # An application that listens only on loopback needs no rules.
    bound = _listeners(closing)
    if {listener.port for listener in bound} == closing and all(listener.is_loopback for listener in bound):
        return
    if problem:
        click.echo(f"Warning: let the application listen only on 127.0.0.1. Its port stays open: {problem}.", err=True)
    elif not _has_unit():
        text = "without systemd and Mesh's units, a reboot or `nft flush ruleset` opens the port again"
        click.echo(f"Warning: {text}. Run `{LOAD_COMMAND}` after both.", err=True)


def open_all(changes: Changes, come_back: list[str]) -> None:
    """Rename the files, which keeps them for the return, and needs no disk space."""
    for path in (*map(_file, closed_ports()), *([_AUTOMATIC] if _automatic_ports() else ())):
        changes.make(f"Rename {path}", partial(path.rename, f"{path}.removed"))
        come_back.append(shlex.join(("mv", f"{path}.removed", str(path))))
    come_back.append(LOAD_COMMAND)
    if not _nftables_problem():
        changes.make("Open the ports of plain processes", load)


def opening_ports() -> Iterator[str]:
    """Yield a line for each instance whose ports `open_all` opens."""
    for service_id, ports in (*closed_ports().items(), *_automatic_ports().items()):
        yield f"{service_id}: port {_listed(ports)}, to everybody who can reach its address"


def load() -> None:
    """Make the table, its record and the unit match the files. Raises MeshError or OSError."""
    has_records = stored_redirections.is_restorable()
    with redirection_records.locked():
        if ports := {port for listed in (*closed_ports().values(), *_automatic_ports().values()) for port in listed}:
            try:
                run_nft("-f", "-", script=(script := plain_rules(ports)))
            except RulesRejected:
                run_nft("-f", "-", script=(script := plain_rules(ports, guards_forwarding=False)))
            if has_records:
                redirection_records.record(TABLE, script)
        else:
            if has_records:
                redirection_records.forget(TABLE)
            run_nft("-f", "-", script=f"{table_script(TABLE, '')}delete table inet {TABLE}\n")
    if _has_unit():
        if bool(ports) != (unit_state(UNIT).unit_file_state == "enabled"):
            systemctl("enable" if ports else "disable", UNIT)
        if ports:
            kept_redirections.start_restorer()


def _remove_empty_folder() -> None:
    with suppress(OSError):
        FOLDER.rmdir()


def _has_unit() -> bool:
    return stored_redirections.is_restorable() and unit_state(UNIT).load_state == "loaded"


def _nftables_problem() -> str:
    """Return why this host cannot load the rules, or ""."""
    try:
        run_nft("--check", "-f", "-", script=plain_rules([1], guards_forwarding=False))
    except ConfigError as error:
        return str(error)
    return ""


def _listeners(ports: Collection[int]) -> list[Listener]:
    with suppress(click.ClickException):  # the kernel lists no sockets
        return [listener for listener in nftables.tcp_listeners() if listener.port in ports]
    return []


def _listed(ports: Collection[int]) -> str:
    return ", ".join(map(str, sorted(ports)))


def _file(service_id: str) -> Path:
    return FOLDER / f"{service_id}.json"
