"""The drop-ins and the state of systemd's units. These functions block."""

import glob
import grp
import logging
import os
import pwd
import re
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec

from agent.integrations.workloads.source import RUN_DIR
from agent.system.files import replace_file
from agent.system.progress import run_process
from mesh.errors import ConfigError, Refused
from mesh.workloads.bypasses import unit_bypasses
from mesh.workloads.hosts import has_names
from mesh.workloads.units import (
    UnitDefinition,
    definition_in,
    drop_in,
    hosts_file,
    is_template,
    template_of,
)

_LOG = logging.getLogger("mesh.workloads")

_FOLDER: Final = Path("/etc/systemd/system")
_DROP_IN: Final = "mesh.conf"
_OF_0_5: Final = "-c 'mesh-runtime call"  # those drop-ins mount the hosts file of every unit
_LISTEN: Final = "0A"  # a socket's state in /proc/net/tcp


class UnitState(msgspec.Struct, frozen=True, kw_only=True, dict=True, rename="pascal"):
    """Properties of a unit, as `systemctl show` prints them."""

    id: str
    load_state: str = ""
    active_state: str = ""
    sub_state: str = ""
    unit_file_state: str = ""
    result: str = ""
    n_restarts: str = ""
    exec_main_status: str = ""
    control_group: str = ""
    invocation: str = msgspec.field(name="InvocationID", default="")
    main_pid: str = msgspec.field(name="MainPID", default="0")
    type: str = ""
    consists_of: str = ""
    triggered_by: str = ""
    private_network: str = ""
    network_namespace_path: str = ""
    before: str = ""
    exec_start: str = ""
    app_armor_profile: str = ""
    root_directory: str = ""
    root_image: str = ""
    root_directory_start_only: str = ""
    private_tmp: str = ""
    private_devices: str = ""
    private_mounts: str = ""
    protect_system: str = ""
    protect_home: str = ""
    user: str = ""
    dynamic_user: str = ""
    group: str = ""
    supplementary_groups: str = ""
    ambient_capabilities: str = ""
    ip_address_deny: str = msgspec.field(name="IPAddressDeny", default="")

    @cached_property
    def bypasses(self) -> tuple[str, ...]:
        """The privileges with which it could bypass egress rules."""
        user = self.user or ("" if self.dynamic_user == "yes" else "root")
        groups = {self.group, *self.supplementary_groups.split()}
        with suppress(KeyError):
            account = pwd.getpwuid(int(user)) if user.isdigit() else pwd.getpwnam(user)
            user = account.pw_name if account.pw_uid else "root"
            docker = grp.getgrnam("docker").gr_gid
            if str(docker) in groups or docker in os.getgrouplist(user, account.pw_gid):
                groups.add("docker")
        return tuple(unit_bypasses(user, groups, self.ambient_capabilities.upper().split()))

    @property
    def has_own_mounts(self) -> bool:
        """True if one of the usual settings gives it a mount namespace, even without Mesh."""
        settings = {self.private_tmp, self.private_devices, self.private_mounts, self.protect_system, self.protect_home}
        return not settings <= {"", "no"}

    @property
    def is_active(self) -> bool:
        return self.active_state in ("active", "reloading", "refreshing")

    @property
    def has_failed_start(self) -> bool:
        """True if it is down after a failure. A start that `systemctl stop` has ended has the result `signal`."""
        return self.sub_state in ("failed", "auto-restart") and self.result != "signal"

    @property
    def sockets(self) -> list[str]:
        """The socket units that activate it."""
        return [name for name in self.triggered_by.split() if name.endswith(".socket")]

    def lacks_hosts_file(self, path: str) -> bool:
        """Return whether the unit runs with another file as its /etc/hosts."""
        try:
            return self.is_active and not os.path.samefile(f"/proc/{self.main_pid}/root/etc/hosts", path)
        except FileNotFoundError:
            return False


def run_program(
    *command: str,
    timeout_s: float = 20.0,
    stdin: str | None = None,
    folder: str | None = None,
    variables: Mapping[str, str] | None = None,
) -> str:
    """Run a program, and return its output. Raises OSError, or Refused with the program's message."""
    try:
        result = run_process(command, timeout_s, stdin, cwd=folder, env={**os.environ, **(variables or {})})
    except subprocess.TimeoutExpired:
        raise Refused(f"`{' '.join(command[:2])}` did not finish within {timeout_s:g} s") from None
    if result.returncode:
        raise Refused(result.stderr.strip() or f"`{' '.join(command[:2])}` failed")
    return result.stdout


def run_in_own_unit(*command: str, timeout_s: float = 20.0) -> None:
    """Run a program with all of root's capabilities. Raises OSError, or Refused with the program's message.

    The message passes through a file. `systemd-run --pipe` would send pipes through D-Bus, which SELinux denies.
    """
    with tempfile.NamedTemporaryFile(dir=RUN_DIR) as errors:
        words = "env", "sh", "-c", 'exec "$@" 2>"$0"', errors.name, *command
        escaped = (word.replace("$", "$$") for word in words)  # systemd expands variables
        try:
            run_program("systemd-run", "--quiet", "--wait", "--collect", *escaped, timeout_s=timeout_s)
        except Refused as error:
            raise Refused(errors.read().decode(errors="replace").strip() or str(error)) from error


def show_units(names: Iterable[str]) -> dict[str, UnitState]:
    """Return the state of units by their main names. A template or a pattern selects the units that are loaded."""
    patterns = [name.replace("@.service", "@*.service") if is_template(name) else name for name in names]
    properties = ",".join(UnitState.__struct_encode_fields__)
    output = run_program("systemctl", "show", "--all", f"--property={properties}", "--", *patterns)
    # systemctl prints the line breaks of a command's arguments as they are.
    output = re.sub(r" ; argv\[\]=.*? ; ignore_errors=", " ", output, flags=re.DOTALL)
    output = re.sub(r"(?m)(?:^ExecStart=.*\n)+", lambda lines: lines[0].replace("\nExecStart=", " "), output)
    blocks = (dict(line.partition("=")[::2] for line in block.splitlines()) for block in output.split("\n\n"))
    return {block["Id"]: msgspec.convert(block, UnitState) for block in blocks if "Id" in block}


def show_with_sockets(names: Iterable[str]) -> dict[str, UnitState]:
    """Return the result of `show_units`, and the state of the socket units that activate those units."""
    states = show_units(names)
    sockets = [name for one in states.values() for name in one.sockets]
    return states | (show_units(sockets) if sockets else {})


def has_start_job(unit: str) -> bool:
    """Return whether systemd is going to start a unit. A restart job becomes a start job after the stop."""
    jobs = run_program("systemctl", "list-jobs", "--no-legend", "--full").splitlines()
    return any(job.split()[1:3] in ([unit, "start"], [unit, "restart"]) for job in jobs)


def units_by_port() -> dict[int, set[str]]:
    """Return the units whose processes listen on each TCP port."""
    tables = (path.read_text().splitlines()[1:] for path in Path("/proc/net").glob("tcp*"))
    rows = (line.split() for lines in tables for line in lines)
    ports = {f"socket:[{row[9]}]": int(row[1].partition(":")[2], 16) for row in rows if row[3] == _LISTEN}
    found: dict[int, set[str]] = {}
    for descriptor in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):  # it was closed meanwhile
            if port := ports.get(os.readlink(descriptor)):
                cgroups = Path(descriptor).parents[1].joinpath("cgroup").read_text()
                found.setdefault(port, set()).update(re.findall(r"[^/]+\.(?:service|scope)\b", cgroups)[-1:])
    return found


def drop_in_path(unit: str) -> Path:
    return _FOLDER / f"{unit}.d" / _DROP_IN


def mounts_hosts_file(unit: str) -> bool:
    """Return whether a unit or a template gets its hosts file when it starts."""
    return "\nBindReadOnlyPaths=" in _read(drop_in_path(unit))


def wanted_drop_in(unit: str, definition: UnitDefinition, *, needs_mount: bool = False) -> str:
    """Return a unit's drop-in. A mount stays once it is there, so that a deleted intention shows as a denial."""
    is_unused = _OF_0_5 in _read(drop_in_path(unit)) and not has_names(
        _read(Path(hosts_file(definition.service, unit)))
    )
    is_needed = needs_mount or (mounts_hosts_file(unit) and not is_unused)
    related = {unit, template_of(unit), unit.replace("@.service", "@*.service"), "service"}
    later = (path for name in related for path in _FOLDER.glob(f"{name}.d/*.conf") if path.name > _DROP_IN)
    is_cleared = any(re.search(r"^\s*ExecStartPre\s*=\s*$", _read(path), re.MULTILINE) for path in later)
    mounts = {"auto": is_needed, "always": True, "never": False}[definition.hosts_mode]
    return drop_in(unit, definition, mounts=mounts, has_start_pre=not is_cleared)


def update_drop_in(unit: str, definition: UnitDefinition, *, needs_mount: bool) -> bool:
    """Rewrite a drop-in that has this definition, and return whether it has changed. Raises OSError or ConfigError."""
    path, text = drop_in_path(unit), wanted_drop_in(unit, definition, needs_mount=needs_mount)
    if (former := _read(path)) == text or definition_in(former) != definition:
        return False
    replace_file(path, text.encode(), mode=0o644)
    _LOG.info("updated %s", path)
    return True


def _read(path: Path) -> str:
    return path.read_text(errors="replace") if path.is_file() else ""


def read_definitions() -> dict[str, UnitDefinition]:
    """Return the definition of each unit and template. A unit with an invalid one is left out, and cannot start."""
    found = {}
    for path in sorted(_FOLDER.glob(f"*.service.d/{_DROP_IN}")):
        try:
            if definition := definition_in(path.read_text(errors="replace")):
                found[path.parent.name.removesuffix(".d")] = definition
        except (ConfigError, OSError) as error:
            _LOG.error("cannot use %s: %s", path, error)
    return found
