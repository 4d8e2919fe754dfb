"""`mesh compose`: adds a Compose project to the mesh through its override file."""

import difflib
import os
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from agent.cli.common.client import Api, ErrorResponse
from agent.cli.common.flags import F, GoCommand, GoGroup, api_flags
from agent.cli.common.installation import host_token, stored_token
from agent.cli.common.output import print_table, printable
from agent.cli.setup import intentions, leftovers, local_agent, owners
from agent.cli.setup.changes import Changes, dry_run_flag, transaction
from agent.cli.setup.root_process import enable_docker
from agent.integrations.workloads.compose_files import OWN_SUFFIX, ComposeFiles, Invocation, locate, read_text
from agent.integrations.workloads.override_update import invocation_of
from agent.integrations.workloads.projects import PROJECTS, REMOVED_PROJECTS, added_projects, as_only_writer
from agent.integrations.workloads.systemd import run_program
from agent.system.netns.requests import REQUEST_S
from mesh.errors import OUTAGES, CodedError, Refused
from mesh.model.intention import WILDCARD
from mesh.proxy_settings import ProxySettings
from mesh.traffic.effective import is_http_like
from mesh.workloads.compose_override import MARK, without_runtime
from mesh.workloads.compose_project import Project, joining_services, project_warnings, reason_to_stay_outside
from mesh.workloads.labels import Labels
from mesh.workloads.project_record import AddedProject

_EMPTY: Final = "x-empty: true\n"
_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)


def _compose_flags(command: F) -> F:
    for flag in (
        click.option("-env-file", "env_files", multiple=True, type=_FILE, help="As for Compose. May be repeated."),
        click.option("-p", "name", default="", help="The project's name, as for Compose."),
        click.option(
            "-f", "files", multiple=True, type=_FILE, help=f"As for Compose. Mesh then writes NAME{OWN_SUFFIX}."
        ),
    ):
        command = flag(command)
    return command


@click.group(cls=GoGroup)
def compose() -> None:
    """Add a Docker Compose project to the mesh, or remove it."""


@compose.command(cls=GoCommand)
@_compose_flags
@dry_run_flag
@api_flags
def add(*, files: Sequence[Path], name: str, env_files: Sequence[Path], dry_run: bool, **_: object) -> None:
    """Give the services of the project in this directory `runtime: mesh`, in Compose's override file.

    They join at the next `docker compose up`. The project's own file and your lines in the override file stay as they
    are. Mesh's lines then follow your edits. It includes `mesh workloads enable`.

    Run the command again to apply the labels mesh.allow and mesh.upstreams without recreating a container.
    """
    local_agent.require_root()
    with transaction(dry_run=dry_run) as changes, nullcontext() if dry_run else as_only_writer():
        api = local_agent.connect_here()
        given = locate(Invocation.here(files, name, env_files))
        override = given.override
        own = without_runtime(read_text(override))
        project = given.load(own)
        joining = joining_services(project)
        _print_services(project, joining)
        if not joining:
            raise Refused(f"no service of the project {project.name} can join the mesh")
        services = [one.service for one in joining.values()]
        of_cluster, has_server = _consult_servers(api, override, services)
        for warning in (*project_warnings(project, joining), *of_cluster):
            click.echo(printable(f"Warning: {warning}"), err=True)
        edits = given.edits(given.with_runtime(project, list(joining), read_text(override)))
        for path, edited in edits.items():
            _write(changes, path, edited)
        if has_server:
            owners.claim_project(changes, api, joining.values())
        former = added_projects().get(PROJECTS / f"{project.name}.json")
        record = _new_record(former, given, project, joining, is_claimed=has_server)
        _store(changes, PROJECTS, record)
        first = "" if enable_docker(changes) else "systemctl restart docker && "
    for line in record.changes_since(former) if former else ():
        click.echo(printable(line))
    if not dry_run:
        _apply_record(api, record)
        if former and not (edits or first):
            click.echo(f"Callers and aliases need no new container. To apply other changes, run: {given.up()}")
        else:
            click.echo(f"To apply this, run: {first}{given.up()}")


def _new_record(
    former: AddedProject | None, given: ComposeFiles, project: Project, joining: dict[str, Labels], *, is_claimed: bool
) -> AddedProject:
    former, invocation = former or AddedProject(name=project.name, override=""), given.invocation
    own_runtime = tuple(name for name in joining if "runtime" in project.services[name])
    return replace(
        former.with_command(joining, [name for name in joining if project.services[name].get("profiles")]),
        override=str(given.override.resolve()),
        outside=tuple(sorted(project.services.keys() - joining.keys())),
        written_at=given.override.stat().st_mtime if given.override.exists() else 0.0,
        services=tuple(labels.service for name, labels in joining.items() if name not in own_runtime),
        folder=invocation.folder,
        files=invocation.files,
        env_files=invocation.env_files,
        name_flag=invocation.name,
        variables=invocation.variables,
        commanded_at=time.time(),
        needs_shell=False,
        own_runtime=own_runtime,
        claimed=tuple(sorted({*former.claimed, *(labels.service for labels in joining.values() if is_claimed)})),
    )


def _apply_record(api: Api, record: AddedProject) -> None:
    """Wait until root's process has applied a record, and print the project's problems."""
    try:
        run_program("mesh-runtime", "call", "apply-project", record.name, timeout_s=REQUEST_S)
        rows = api.attempt("GET", "/v1/agent/workloads").json()["Workloads"]
        problems = [
            text for row in rows if (row["Kind"], row["Name"]) == ("project", record.name) for text in row["Problems"]
        ]
    except (CodedError, OSError) as error:
        problems = [f"its callers and aliases may not be applied yet: {error}"]
    for problem in problems:
        click.echo(printable(f"Warning: the project {record.name}: {problem}"), err=True)


@compose.command(cls=GoCommand)
@_compose_flags
@dry_run_flag
def remove(*, files: Sequence[Path], name: str, env_files: Sequence[Path], dry_run: bool) -> None:
    """Remove the lines that `mesh compose add` has written. The containers leave at the next `docker compose up`.

    The intentions and sites from a service's labels are removed when its last instance has left. With -p, the command
    works in any directory, also after the project's own has been deleted.
    """
    local_agent.require_root()
    with transaction(dry_run=dry_run) as changes, nullcontext() if dry_run else as_only_writer():
        named = None if files else added_projects().get(PROJECTS / f"{name}.json")
        given = _files_of(named) if named else locate(Invocation.here(files, name, env_files))
        override = given.override
        records = [record for record in added_projects().values() if record.override == str(override.resolve())]
        if not records and MARK not in read_text(override):
            raise Refused("`mesh compose add` has not added this project; use the same folder and flags")
        for path, edited in given.edits(_own_lines(override)).items():
            _write(changes, path, edited)
        for record in records:
            _store(changes, REMOVED_PROJECTS, replace(record, written_at=time.time()))
        shared = {service for other in added_projects().values() if other not in records for service in other.services}
        services = {service for record in records for service in record.services} - shared
        leftovers.delete_records(changes, local_agent.connect_new(host_token() or stored_token()), sorted(services))
    if not dry_run:
        up = given.up() if given.invocation.folder == os.getcwd() else _in_folder(given.invocation, given.up())
        click.echo(f"To apply this, run: {up}")


def remove_project(changes: Changes, project: AddedProject) -> str:
    """Take a project out of the mesh without any process of Mesh, and return the command that recreates it.

    An override that the operator's scripts name stays as an empty file. A full disk does not prevent this.
    """
    with nullcontext() if changes.dry_run else as_only_writer():
        given = _files_of(project)
        is_named = not given.is_default and given.override.exists()
        text = _own_lines(given.override)
        for path, edited in given.edits(_EMPTY if is_named and not text.strip() else text).items():
            try:
                _write(changes, path, edited)
            except OSError:  # the shorter text needs no new space
                with open(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
                    file.truncate(file.write(edited.encode()))
        try:
            _store(changes, REMOVED_PROJECTS, replace(project, written_at=time.time()))
        except OSError as error:
            if (PROJECTS / f"{project.name}.json").exists():
                raise
            click.echo(printable(f"Warning: the intentions from the labels of {project.name} stay: {error}"), err=True)
    return _in_folder(given.invocation, given.up())


def return_command(project: AddedProject) -> str:
    """Return the shell command that adds a project again."""
    invocation = _files_of(project).invocation
    variables = (f"{key}={shlex.quote(value)} " for key, value in invocation.variables.items())
    flags = (flag.replace("--env-file=", "-env-file=") for flag in invocation.command(invocation.files)[2:])
    return _in_folder(invocation, "".join(variables) + shlex.join(("mesh", "compose", "add", *flags)))


def _in_folder(invocation: Invocation, command: str) -> str:
    return f"cd {shlex.quote(invocation.folder)} && {command}"


def _files_of(project: AddedProject) -> ComposeFiles:
    """Return a project's files, or only its override if Compose no longer finds that."""
    override, invocation = Path(project.override), invocation_of(project)
    if not project.folder:  # 0.6.0 has added it
        bases = override.parent.glob(override.name.replace(OWN_SUFFIX, ".y*ml"))
        files = tuple(path.name for path in bases if path != override)
        invocation = Invocation(folder=str(override.parent), name=project.name, files=files)
    if override.resolve() != override:  # root would write wherever the folder's owner points it
        raise Refused(f"a symbolic link now leads to {override}; run `mesh compose add` in the project's folder first")
    with suppress(Refused, OSError):
        if (found := locate(invocation)).override.resolve() == override:
            return found
    return ComposeFiles(invocation=invocation, names=invocation.files, override_name=project.override)


def _own_lines(override: Path) -> str:
    return without_runtime(read_text(override)).replace(MARK, "")


def _store(changes: Changes, folder: Path, record: AddedProject) -> None:
    """Write a project's only record, which keeps the services of the former one."""
    target, services = folder / f"{record.name}.json", set(record.services)
    for path, former in (added_projects() | added_projects(REMOVED_PROJECTS)).items():
        if former.name == record.name:
            services.update(former.services)
            if path != target:
                changes.remove(path)
    record = replace(record, services=tuple(sorted(services)))
    changes.make_folder(folder, 0o700)
    changes.write(target, msgspec.json.encode(record).decode() + "\n", 0o600)


def _print_services(project: Project, joining: dict[str, Labels]) -> None:
    rows = [
        [name, joining[name].service if name in joining else f"none: {reason_to_stay_outside(service)}"]
        for name, service in sorted(project.services.items())
    ]
    print_table(("Service", "Name in the mesh"), rows)


def _consult_servers(api: Api, override: Path, services: Sequence[str]) -> tuple[list[str], bool]:
    """Return the warnings, and whether a server responds. Only a project that is in the mesh can do without one."""
    try:
        return list(_cluster_warnings(api, services)), True
    except ErrorResponse as error:
        if error.code not in OUTAGES or MARK not in read_text(override):
            raise
    return ["no server responds, so a service that has not run on this host will start only when one is back"], False


def _cluster_warnings(api: Api, services: Sequence[str]) -> Iterator[str]:
    for rule in api.attempt("GET", "/v1/connect/intentions").json():
        pair = rule["SourceName"], rule["DestinationName"]
        if rule.get("Action") != "allow" and {WILDCARD, *services}.issuperset(pair):
            yield f"the intention {' => '.join(pair)} also restricts calls inside the project"
    if not intentions.is_denied(api, "any-other-service", services[0]):
        yield f"every service in the mesh may call {services[0]}, because of the default policy or an intention for *"
    defaults = api.attempt("GET", "/v1/config/proxy-defaults/global", accept=(404,))
    if defaults.is_success and is_http_like(protocol := ProxySettings(defaults.json().get("Config")).protocol):
        yield f"proxy-defaults sets the protocol {protocol}; give other services a service-defaults with Protocol auto"


def _write(changes: Changes, override: Path, text: str) -> None:
    """Replace or remove the override file, and keep its owner. A dry run omits the other lines, which may be secret."""
    former = read_text(override)
    if not text.strip():
        changes.remove(override)
    elif changes.dry_run:
        lines = difflib.unified_diff(former.splitlines(), text.splitlines(), n=0, lineterm="")
        changes.make(f"Write {override}", str, "".join(f"{line}\n" for line in list(lines)[2:]))
    else:
        status = (override if override.exists() else override.parent).stat()
        changes.write(override, text, status.st_mode & 0o664, group=status.st_gid)
        os.chown(override, status.st_uid, -1, follow_symlinks=False)
