"""The drop-in with which a systemd unit joins the mesh, and the names that derive from a unit."""

import hashlib
import re
from collections.abc import Container, Iterable
from typing import Final, Literal

import msgspec

from mesh.errors import ConfigError
from mesh.workloads.unit_address import SourceIp

HOSTS_FOLDER: Final = "/var/lib/mesh-workloads/hosts"
INSTANCE_PORT: Final = "%i"
REGISTERED_PORT: Final = "auto"

HostsMode = Literal["auto", "always", "never"]

_UNIT: Final = re.compile(r"[A-Za-z0-9:_.\\][A-Za-z0-9:_.\\-]*(@[A-Za-z0-9:_.@\\-]*)?\.service")
_SCOPE: Final = re.compile(r"mesh-run-([a-z0-9_-]+)-[0-9a-f]{8}\.scope")
_ID_CHARACTERS_MAX: Final = 100
_KEY: Final = "Definition="

# ExecCondition runs before the unit's own ExecStartPre, which may already call a service. But systemd takes its failure
# for "skip", even that of a missing User=. So its status is ignored, and the second call repeats the result.
_START: Final = """\
ExecCondition=-+/usr/bin/mesh-runtime call start-unit %n
ExecStartPre=+/usr/bin/mesh-runtime call start-unit %n
"""
# For a unit in which a later drop-in clears ExecStartPre. Only 255 fails the unit.
_ONLY_CONDITION: Final = """ExecCondition=+/bin/sh -c '/usr/bin/mesh-runtime call start-unit "$$0" || exit 255' %n\n"""
_DROP_IN: Final = """\
# Written by `mesh service add`. To undo it, run `mesh service remove`.
[Unit]
Wants=mesh-workloads.service{companion}
After=mesh-workloads.service mesh.service

[Service]
{start}{mount}
[X-Mesh]
{key}{definition}
"""


class UnitDefinition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The service that a unit, or each instance of a template, runs. The defaults are those of earlier releases."""

    service: str
    port: int = 0
    is_port_instance: bool = False  # the port is the name of the template's instance
    is_port_open: bool = False  # and so are its `more_ports`
    check_path: str = ""
    meta: dict[str, str] = {}
    upstreams: dict[str, int] = {}
    hosts_mode: HostsMode = "auto"
    source_ip: SourceIp = ""
    is_port_registered: bool = False  # the port is the one that the application registers
    check_failures: int = 1  # in a row, until `check_path` is critical
    more_ports: tuple[int, ...] = ()  # of its service, after `port`
    closes_other_ports: bool = False  # see `mesh.model.addresses.guarded_ports`
    open_ports: tuple[int, ...] = ()  # single ones, of its service or not
    port_callers: dict[int, tuple[str, ...]] = {}  # of its other ports

    @property
    def has_port(self) -> bool:
        return bool(self.port) or self.is_port_instance or self.is_port_registered

    @property
    def appears_local(self) -> bool:
        """True if its callers appear as 127.0.0.1."""
        return self.source_ip == "local" or (self.has_port and not self.source_ip)

    def leaves_open(self, port: int, service_ports: Container[int]) -> bool:
        """Return whether callers outside the mesh may connect to one of a unit's ports."""
        return port in self.open_ports or (self.is_port_open if port in service_ports else not self.closes_other_ports)

    def accept_problem(self, ports: Iterable[int]) -> str:
        """Return why it cannot join with a socket unit that has Accept=yes at these ports, or "".

        No instance exists until a connection has been accepted, so no rule could close the port in time.
        """
        declared = self.port, *self.more_ports
        if not (closed := [port for port in ports if not self.leaves_open(port, declared)]):
            return ""
        return (
            f"its socket unit has Accept=yes, so Mesh cannot close port {closed[0]} as a unit's. Add the service "
            f"without -unit and with -port {closed[0]}, or leave the port open with -open-port {closed[0]}"
        )

    def port_of(self, unit: str) -> int:
        """Return the port of a unit, or 0. Raises ConfigError if the instance's name should be a port, and is not."""
        if not self.is_port_instance:
            return self.port
        instance = unit.removesuffix(".service").partition("@")[2]
        if not (re.fullmatch(r"[1-9][0-9]{0,4}", instance) and int(instance) < 65536):
            raise ConfigError(f"with -port %i, a unit is named after its port, such as api@8001, but {unit} is not")
        return int(instance)


def unit_name(given: str) -> str:
    """Return the full name of a service unit. Raises ConfigError."""
    name = given if given.endswith(".service") else f"{given}.service"
    if not _UNIT.fullmatch(name) or given.endswith((".socket", ".timer", ".target", ".scope", ".slice")):
        raise ConfigError(f"{given!r} is not the name of a service unit, such as nginx or worker@")
    return name


def template_of(unit: str) -> str:
    """Return the template of an instance. Return any other unit unchanged."""
    prefix, is_instance, _ = unit.partition("@")
    return f"{prefix}@.service" if is_instance else unit


def is_template(unit: str) -> bool:
    return unit.endswith("@.service")


def companion_of(unit: str) -> str:
    """Return the unit that starts after `unit` to report it ready, and stops before it to drain it."""
    return f"mesh-unit@{unit}"


def scope_name(service: str, number: int) -> str:
    """Return the name of the scope for a command of a service. `number` has 32 bits."""
    return f"mesh-run-{service}-{number:08x}.scope"


def service_of_scope(unit: str) -> str:
    """Return the service in a name from `scope_name`, or ""."""
    return found[1] if (found := _SCOPE.fullmatch(unit)) else ""


def workload_id(service: str, unit: str) -> str:
    """Return the ID of a unit's instance. A service name has no dot, so each pair has its own."""
    stem = unit.rpartition(".")[0].removeprefix(f"mesh-run-{service}-")
    exact = service if stem == service else f"{service}.{stem}"
    safe = re.sub(r"[^A-Za-z0-9_.@-]", "_", exact)[:_ID_CHARACTERS_MAX]
    return exact if safe == exact else f"{safe}-{hashlib.sha256(exact.encode()).hexdigest()[:8]}"


def hosts_file(service: str, unit: str = "") -> str:
    """Return the path of the hosts file of a unit, of a template's instances, or else of a service's commands."""
    return f"{HOSTS_FOLDER}/{workload_id(service, unit or '@commands.scope')}"


def drop_in(unit: str, definition: UnitDefinition, *, mounts: bool = False, has_start_pre: bool = True) -> str:
    """Return the text of a unit's drop-in. With `mounts`, the unit gets its hosts file, and so a mount namespace."""
    start = _START if has_start_pre else _ONLY_CONDITION
    mount = f"BindReadOnlyPaths=-{hosts_file(definition.service, unit)}:/etc/hosts\n" if mounts else ""
    companion = f" {companion_of('%n')}" if definition.has_port else ""
    explicit = {"closes_other_ports": definition.closes_other_ports}
    encoded = msgspec.json.encode(msgspec.to_builtins(definition) | explicit).decode()
    return _DROP_IN.format(companion=companion, start=start, mount=mount, key=_KEY, definition=encoded)


def definition_in(text: str) -> UnitDefinition | None:
    """Return the definition in a drop-in, or None if Mesh has not written the file. Raises ConfigError."""
    _, is_ours, rest = text.partition(f"\n[X-Mesh]\n{_KEY}")
    # This retired value outlasts the migration in a read-only drop-in, and in one that was written during a rollback.
    rest = rest.replace('"source_ip":"caller-or-local"', '"source_ip":"caller"')
    try:
        return msgspec.json.decode(rest.partition("\n")[0], type=UnitDefinition) if is_ours else None
    except msgspec.MsgspecError as error:
        raise ConfigError(f"its definition is invalid ({error}); run `mesh service add` again") from error
