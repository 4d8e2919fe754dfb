"""`mesh service`: a service of this host, with its sidecar, check, ACL token and intentions."""

import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from agent.cli.common.client import Api, CallFailed, connect
from agent.cli.common.flags import FreeCommand, GoCommand, GoGroup, api_flags
from agent.cli.common.installation import CONFIG_DIR
from agent.cli.common.live_calls import calls_at_ports, calls_of_instances, confirm_cut, yes_flag
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.repeats import Repeat, is_given, reset_flag
from agent.cli.service_mesh.defaults import general_entry
from agent.cli.setup import (
    callees,
    closed_ports,
    contents,
    host_checks,
    intentions,
    leftovers,
    local_agent,
    owners,
    unit_ports,
    units,
)
from agent.cli.setup.changes import HIDDEN, Changes, dry_run_flag, transaction
from agent.cli.setup.removals import Removal
from agent.cli.setup.root_process import start_root_process
from agent.cli.setup.service_flags import (
    AddCommand,
    ServiceFlags,
    callers_flag,
    flags_of_file,
    flags_of_unit,
    service_flags,
    upstream_key,
)
from agent.cli.setup.unit_source_ip import choose_source_ip
from agent.common.config.documents import read_file
from agent.common.http.api_basics import segment
from agent.root.units.drop_ins import read_definitions
from agent.system.net.socket_table import listening_sockets
from mesh.errors import Refused
from mesh.model.config.config_entry import GENERAL_KINDS
from mesh.model.remote.destinations import is_local, split_label
from mesh.model.reserved import is_server_service
from mesh.model.security.users import is_user_name
from mesh.model.security.workload_identity import (
    NAMESPACE_KEY,
    SERVICE_ACCOUNT_KEY,
    acl_name,
    declared_identity,
    identity_problem,
)
from mesh.names import fold, is_service_label, split_qualified_name
from mesh.proxy_settings import ProxySettings, over_defaults
from mesh.workloads.units import unit_name

_REGISTRATION_S: Final = 60.0
_CLOSING_S: Final = 10.0

_HEALTHY_S: Final = 20.0  # the first check of a sidecar can take 10 s


def service_name(_context: click.Context, _parameter: click.Parameter, name: str) -> str:
    """Validate an argument that names a service."""
    if not is_service_label(name) or is_server_service(name) or name.endswith("-sidecar-proxy"):
        raise click.BadParameter(f"{name!r} is reserved or invalid; use up to 63 lowercase letters, digits, - and _")
    return name


def _service_id(context: click.Context, parameter: click.Parameter, given: str) -> str:
    if "." in given:
        raise click.BadParameter(
            f"{given!r} has a dot, as only the ID of a unit does; name the unit with -unit instead"
        )
    return given and service_name(context, parameter, given)


_id_flag = click.option(
    "-id",
    "service_id",
    default="",
    callback=_service_id,
    help="The ID of one of several instances on this host, without -unit.",
)


@click.group(cls=GoGroup, commands=(owners.grant, owners.list_services, owners.revoke))
def service() -> None:
    """Add, list and remove services, and grant their names to hosts."""


@service.command(cls=AddCommand)
@click.argument("name", callback=service_name)
@click.option("-unit", default="", help="The systemd unit that runs it, or a template such as api@.")
@service_flags
@_id_flag
@click.option("-yes", is_flag=True, help="Do not ask about intentions, unknown services, or calls that it cuts.")
@reset_flag
@dry_run_flag
@api_flags
@waits_for_proxies
def add(
    *, name: str, yes: bool, dry_run: bool, callers: Sequence[str], service_id: str, unit: str, **_: object
) -> None:
    """Add the service NAME with a sidecar, a health check and an ACL token for it alone.

    The command writes a drop-in for -unit, or else /etc/mesh.d/service-NAME.json, and waits until the sidecar listens.
    Running it again changes only what its flags name. An empty value, as in -check= or -calls db:, removes one.
    It offers the intentions for -calls to this host's own services.

    Intentions and -callers open the ports in -port. A unit's other TCP ports admit only the service's own instances.
    Without -unit, -port is closed to other hosts.
    """
    asks = not (yes or dry_run)
    if unit and service_id:
        raise click.UsageError("-unit alone selects the instance, so leave out -id")
    if not (unit or added_service(service_id or name)):
        unit = implied_unit(name, service_id, units.units_of(name))
    if unit:
        _add_unit(name, unit, callers, asks=asks, dry_run=dry_run)
    else:
        _add_process(name, service_id or name, callers, asks=asks, dry_run=dry_run)


def implied_unit(name: str, service_id: str, known: Sequence[str]) -> str:
    """Return the unit that a command without -unit repeats, or "" for a new plain process. Raises click.UsageError."""
    is_new_process = service_id not in ("", name) and (is_given("port") or is_given("calls"))
    if not known or is_new_process:
        return ""
    choices = " or ".join(f"-unit {unit}" for unit in known)
    if service_id:
        raise click.UsageError(f"-id does not select a unit of {name}; replace it with {choices}")
    if len(known) > 1:
        raise click.UsageError(f"{name} has several units on this host; add {choices}")
    return known[0]


def _flags_in_effect(repeat: Repeat, callers: Sequence[str], *, is_unit: bool) -> ServiceFlags:
    flags = ServiceFlags(**repeat.flags)
    flags.validate(is_unit=is_unit)
    if callers and not flags.port:
        raise click.UsageError("-callers needs -port")
    return flags


def _confirm_drops(api: Api, service_ids: Sequence[str], former: ServiceFlags, flags: ServiceFlags) -> None:
    """Print the live calls at the ports and upstreams that a repeated run drops, and ask on a terminal."""
    dropped = former.dropped_by(flags)
    named = [*(f"-port {port}" for port in dropped.port), *(f"-calls {to}:{at}" for to, at in dropped.calls.items())]
    if named:
        calls = calls_at_ports(
            api, service_ids, dropped.calls, drops_port=bool(dropped.port), keeps_port=bool(flags.port)
        )
        confirm_cut(f"Dropping {' '.join(named)}", calls, "Continue?")


def _add_process(name: str, service_id: str, callers: Sequence[str], *, asks: bool, dry_run: bool) -> None:
    former = added_service(service_id) if os.access(CONFIG_DIR, os.X_OK) else {}  # or else it fails for lack of root
    former_flags = flags_of_file(former, is_closed=closed_ports.is_closed(service_id)) if former else {}
    flags = _flags_in_effect(repeat := Repeat(former_flags), callers, is_unit=False)
    port, calls, meta = next(iter(flags.numbers), 0), flags.calls, flags.meta
    with transaction(dry_run=dry_run) as changes:
        api = local_agent.connect_here()
        _require_room(api, name, service_id, calls, former)
        _confirm_drops(api, [service_id], ServiceFlags(**former_flags), flags)
        closed_ports.prepare_closing(api, service_id, flags.closed_numbers, asks=asks)
        new_calls = _given_calls(calls)
        absent = _prepare_calls(changes, api, name, new_calls, asks=asks)
        claimed = _claim(changes, api, name, meta)
        former_token = former.get("token", "")
        is_same = declared_identity(name, meta) == declared_identity(name, former.get("meta") or {})
        token = _token(changes, api, name, meta, former_token if is_same else "")
        _offer_calls(changes, api, name, new_calls, asks=asks)
        _allow_callers(changes, api, name, callers)
        generate = partial(_definition, name, service_id, _check_failures(api, flags.check))
        settings = generate(flags, token)
        if former:
            before, stored = (
                generate(ServiceFlags(**former_flags), former_token),
                dict(read_file(_file(service_id)).tree),
            )
            settings = repeat.merge(str(_file(service_id)), before, stored, settings, {"upstreams": upstream_key})
        with local_agent.reloading(changes):
            local_agent.write_settings(changes, _file(service_id), settings, token)
            closed_ports.close(changes, service_id, flags.closed_numbers)
        changes.make("Wait for the sidecar", partial(_wait_until_served, api, name, service_id, {*calls.values()}))
        if former_token and not is_same:
            changes.make(f"Delete the former ACL token of {name}", partial(leftovers.delete_token, former_token))
        if not dry_run:
            _note_owners(api, name, callers, is_claimed=bool(claimed))
            lines = [_outcome(api, name, service_id, port)]
            lines += (_call_outcome(api, name, *call, exists=call[0] not in absent) for call in new_calls.items())
            click.echo("\n".join(lines))


def _definition(name: str, service_id: str, failures: int, flags: ServiceFlags, token: str) -> contents.Settings:
    port, calls = next(iter(flags.numbers), 0), [*flags.calls.items()]
    return contents.service_definition(
        name, port, flags.check, calls, token, flags.meta, service_id=service_id, check_failures=failures
    )


def _given_calls(calls: dict[str, int]) -> dict[str, int]:
    """Return the calls on the command line. A kept one must not bring back an intention that was deleted."""
    given = click.get_current_context().params["calls"]
    return {callee: port for callee, port in calls.items() if callee in given}


def _check_failures(api: Api, check_path: str) -> int:
    """Return the threshold of an HTTP check. An overloaded instance sheds its checks too, and must stay in use."""
    if not check_path:
        return 1
    entries = (general_entry(api, kind) for kind in GENERAL_KINDS)
    return ProxySettings(over_defaults(*(entry.get("Config") or {} for entry in entries))).http_check_failures


def _add_unit(name: str, given: str, callers: Sequence[str], *, asks: bool, dry_run: bool) -> None:
    with transaction(dry_run=dry_run) as changes:
        api, unit = local_agent.connect_here(), units.find_unit(given)
        if added_service(name):
            raise Refused(f"{name} was added without -unit; first run `mesh service remove {name}`")
        stored = read_definitions().get(unit)
        former_flags = flags_of_unit(stored) if stored and stored.service == name else {}
        flags = _flags_in_effect(Repeat(former_flags), callers, is_unit=True)
        definition = flags.unit_definition(name)
        calls = _given_calls(definition.upstreams)
        units.require_room(unit, definition)
        units.require_same_start(unit, definition)
        definition = replace(definition, source_ip=choose_source_ip(unit, definition))
        definition = replace(definition, check_failures=_check_failures(api, definition.check_path))
        if former_flags:
            _confirm_drops(api, units.instance_ids(name, unit), ServiceFlags(**former_flags), flags)
        unit_ports.announce_closing(api, unit, definition, asks=asks)
        start_root_process(changes, "units")  # it tests the kernel, and a claim is permanent
        absent = _prepare_calls(changes, api, name, calls, asks=asks)
        claimed = _claim(changes, api, name, definition.meta)
        _offer_calls(changes, api, name, calls, asks=asks)
        _allow_callers(changes, api, name, callers, is_joining=True)
        units.prepare_closing(changes, api, unit, definition)
        running = units.add_unit(changes, unit, definition)
        if dry_run:
            return
        _note_owners(api, name, callers, is_claimed=bool(claimed))
        lines = [units.outcome(api, unit, definition, [one.id for one in running])]
        lines += (_call_outcome(api, name, *call, exists=call[0] not in absent) for call in calls.items())
        lines += (f"Warning: {text}." for text in units.registration_advice(api, name, running))
        lines += units.mount_advice(unit, definition)
        lines += units.names_advice(unit, definition, running)
        click.echo("\n".join(lines))


@service.command(cls=GoCommand)
@click.argument("name", callback=service_name)
@click.argument("command", nargs=-1, required=True)
def run(*, name: str, command: tuple[str, ...]) -> None:
    """Run a script or a cron job with the identity of the service NAME.

    COMMAND calls services by name, as the intentions of NAME allow. For another user, prefix `runuser -u USER --`.
    """
    if not (command := command[1:] if command[0] == "--" else command):
        raise click.UsageError("specify a command after --")
    with transaction(dry_run=False) as changes:
        local_agent.require_root()
        units.enter_scope(changes, name)
    units.execute(name, command)


@service.command("token", cls=FreeCommand)
@click.argument("name", callback=service_name)
@callers_flag
@api_flags
def create_token(*, name: str, callers: list[str], **_: object) -> None:
    """Create an ACL token for an application of this host that registers the service NAME over the HTTP API.

    The token may write only that service and its sidecar, and read the catalog.

    Run it as root or as the agent's user. After `mesh init` or `mesh join`, `mesh service add` creates the token too.
    """
    with transaction(dry_run=False) as changes:
        api = connect()
        claimed = _claim(changes, api, name, {})
        if not (token := _token(changes, api, name, {}, "")):
            raise Refused("ACLs are off in this cluster, so the application needs no token")
        _allow_callers(changes, api, name, callers)
        _note_owners(api, name, callers, is_claimed=bool(claimed))
    click.echo(token)


@service.command(cls=FreeCommand)
@click.argument("name", callback=service_name)
@_id_flag
@click.option("-unit", default="", help="Remove only this one of its units.")
@yes_flag
@dry_run_flag
@api_flags
@waits_for_proxies
def remove(*, name: str, dry_run: bool, service_id: str = "", unit: str = "", **_: object) -> None:
    """Remove the service NAME from this host, with its sidecar and ACL token.

    The command first lists the calls and the sites that this cuts, and asks on a terminal.

    Removing its last instance also deletes the intentions that `mesh service add` has created for it. The host keeps
    the name until `mesh service revoke`. The command also works without a server, which catches up later.
    """
    if unit or (not service_id and not added_service(name) and units.units_of(name)):
        _remove_units(name, unit, dry_run=dry_run)
        return
    service_id = service_id or name
    with transaction(dry_run=dry_run) as changes:
        api, former = local_agent.connect_here(), added_service(service_id)
        if not former:
            raise Refused(f"there is no {_file(service_id)}; `mesh status` lists this host's services")
        if former.get("name") != name:
            raise Refused(f"{service_id} is an instance of {former.get('name')}; name that service, with -id")
        confirm_cut(f"Removing {service_id}", calls_of_instances(api, [service_id]), "Remove it?")
        ports: set[int] = set()
        with suppress(CallFailed):  # without a server, the agent may not know the token
            ports = _upstream_ports(api.attempt("GET", "/v1/agent/services").json(), service_id)
        with local_agent.reloading(changes):
            closed_ports.close(changes, service_id, ())
            changes.remove(_file(service_id))
        if not dry_run:
            with suppress(Refused):  # an Envoy, or another program, may have the ports
                local_agent.wait_for("its ports to close", lambda: ports.isdisjoint(_listening_ports()), _CLOSING_S)
        removal = Removal(kind="service", name=name, instances=(service_id,), token=former.get("token", ""))
        leftovers.tidy(changes, api, removal)
        if not _has_other_file(name, service_id) and not units.units_of(name):
            leftovers.delete_records(changes, api, [name])
    if not dry_run:
        click.echo(f"{service_id} is removed from this host.")


def _remove_units(name: str, given: str, *, dry_run: bool) -> None:
    with transaction(dry_run=dry_run) as changes:
        api, known = local_agent.connect_here(), units.units_of(name)
        chosen = [unit_name(given) if unit_name(given) in known else units.find_unit(given)] if given else known
        if chosen[0] not in known:
            raise Refused(f"{chosen[0]} does not run {name}; `mesh status` lists this host's units")
        removed = [instance_id for unit in chosen for instance_id in units.instance_ids(name, unit)]
        calls = calls_of_instances(api, removed, services=[name] if chosen == known else ())
        confirm_cut(f"Removing {', '.join(chosen)}", calls, "Remove from the mesh?")
        for unit in chosen:
            units.remove_unit(changes, unit)
        if chosen == known:
            leftovers.tidy(changes, api, Removal(kind="service", name=name, instances=tuple(removed)))
            leftovers.delete_records(changes, api, [name])
    if not dry_run:
        click.echo(f"Removed from the mesh: {', '.join(chosen)}")


def is_added(name: str) -> bool:
    """Return whether this host has a file or a unit for a service."""
    return _has_other_file(name, "") or bool(units.units_of(name))


def _has_other_file(name: str, service_id: str) -> bool:
    ids = {path.stem.removeprefix("service-") for path in CONFIG_DIR.glob(_file("*").name)}
    return any(added_service(other).get("name") == name for other in ids - {service_id})


def _file(name: str) -> Path:
    return CONFIG_DIR / f"service-{name}.json"


def added_service(name: str) -> dict[str, Any]:
    """Return the definition that `mesh service add` has written for a service, or {}."""
    found = read_file(_file(name)).tree.get("service") if _file(name).exists() else None
    return found if isinstance(found, dict) else {}


def _node(api: Api) -> str:
    return str(api.attempt("GET", "/v1/agent/self").json()["Config"]["NodeName"])


def _confirm(question: str) -> bool:
    return sys.stdin.isatty() and click.confirm(question, default=True, err=True)


def _require_room(api: Api, name: str, service_id: str, calls: dict[str, int], former: dict[str, Any]) -> None:
    """Check that the ID and the upstreams' ports are free on this host, or belong to the file that is replaced."""
    _node(api)  # fails without a token, whereas the next response would be filtered
    services = api.attempt("GET", "/v1/agent/services").json()
    if service_id in services and not former:
        raise Refused(f"this host already has a service {service_id}, from another file or the API; remove that first")
    if former and former.get("name") != name:
        raise Refused(f"{service_id} is an instance of {former.get('name')} on this host; choose another -id")
    for callee, port in calls.items():
        if port not in _upstream_ports(services, service_id):
            host_checks.require_free(port, "127.0.0.1", f"choose another, as in -calls {callee}:{port % 10000 + 10000}")


def _upstream_ports(services: dict[str, Any], service_id: str) -> set[int]:
    upstreams = services.get(f"{service_id}-sidecar-proxy", {}).get("Proxy", {}).get("Upstreams") or ()
    return {one.get("LocalBindPort", 0) for one in upstreams}


def _prepare_calls(changes: Changes, api: Api, name: str, calls: dict[str, int], *, asks: bool) -> list[str]:
    """Let the agent listen at the ports of -calls, and return the callees that do not exist."""
    absent = [callee for callee in calls if callee != name and _is_absent(api, callee, asks=asks)]
    if calls:
        local_agent.allow_port(changes, min(calls.values()), "choose a port above 1023 in -calls")
    return absent


def _offer_calls(changes: Changes, api: Api, name: str, calls: dict[str, int], *, asks: bool) -> None:
    for callee in filter(is_local, calls):
        is_offered = intentions.is_missing(api, name, callee) and intentions.may_write(api, callee)
        if is_offered and (not asks or _confirm(f"Allow {name} to call {callee}?")):
            intentions.allow(changes, api, name, callee)


def _is_absent(api: Api, callee: str, *, asks: bool) -> bool:
    """Return whether a callee is absent, after a warning. At a terminal, raise Refused unless the user confirms."""
    if note := callees.absence(api, callee):
        click.echo(f"Warning: {note}", err=True)
        if asks and sys.stdin.isatty() and not click.confirm(f"Call {callee} anyway?", err=True):
            raise Refused("correct -calls; `mesh service list` shows the services")
    return bool(note)


def _claim(changes: Changes, api: Api, name: str, meta: dict[str, str]) -> list[str]:
    workload = declared_identity(name, meta)
    if workload.namespace and (problem := identity_problem(workload.namespace, workload.service_account)):
        raise Refused(problem)
    return owners.claim(changes, api, [name, *([acl_name(workload)] if workload.namespace else [])])


def _allow_callers(changes: Changes, api: Api, name: str, callers: Sequence[str], *, is_joining: bool = False) -> None:
    for caller in callers:
        if intentions.is_missing(api, caller, name):
            intentions.allow(changes, api, caller, name, is_of_callee=True, is_joining=is_joining)


def _note_owners(api: Api, name: str, callers: Sequence[str], *, is_claimed: bool) -> None:
    """Print which other hosts have the service's identity, and which callers need a grant."""
    by_name, node = owners.owners_by_name(api), fold(_node(api))
    if not is_claimed and (others := by_name.get(name, [])) and node not in others:
        click.echo(f"Note: {name} also belongs to {', '.join(others)}; see `mesh service revoke -h`", err=True)
    for caller in callers:
        if not (is_user_name(caller) or by_name.get(caller)) and (note := callees.absence(api, caller)):
            advice = f"To add it on another host, first run on a server: mesh service grant {caller}=HOST"
            if split_qualified_name(caller)[0] != caller:
                advice = f"If it is a pod, grant nothing: that host could act as the pod. {advice}"
            click.echo(f"Note: {note}. {advice}", err=True)


def _token(changes: Changes, api: Api, name: str, meta: dict[str, str], former: str) -> str:
    """Return the service's token: the `former` one if it is still valid, or a new one. Return "" if ACLs are off."""
    if api.attempt("GET", "/v1/acl/mode").json()["Mode"] == "off":
        return ""
    if former and _connect_as(former).attempt("GET", "/v1/acl/token/self", accept=(403,)).is_success:
        return former
    declared = {f"meta-{key}": meta[key] for key in (NAMESPACE_KEY, SERVICE_ACCOUNT_KEY) if key in meta}
    create = partial(api.attempt, "PUT", f"/v1/acl/service-token/{name}", declared)
    if (response := changes.make(f"Create an ACL token for {name}", create)) is None:
        return HIDDEN
    secret = str(response.json()["SecretID"])
    changes.on_failure(partial(leftovers.delete_token, secret))
    return secret


def _connect_as(secret: str) -> Api:
    api = connect()
    api.use_token(secret)
    return api


def _sidecar_status(api: Api, service_id: str) -> dict[str, Any]:
    rows = api.attempt("GET", "/v1/agent/proxy/status").json()
    return next((one for one in rows if one["ServiceId"] == service_id), {})


def _listening_ports() -> set[int]:
    """Return this host's listening IPv4 ports. Connecting to an upstream's port would count as a call."""
    return {row.port for row in listening_sockets("tcp")}


def _wait_until_served(api: Api, name: str, service_id: str, ports: set[int]) -> None:
    """Wait until the catalog lists the sidecar, and until that has all its listeners, unless an Envoy is to run it."""
    path, own = f"/v1/catalog/service/{segment(name)}-sidecar-proxy", (_node(api), f"{service_id}-sidecar-proxy")
    problems: list[str] = []

    def is_listed() -> bool:
        return any((one["Node"], one["ServiceID"]) == own for one in api.attempt("GET", path).json())

    def is_listening() -> bool:
        status = _sidecar_status(api, service_id)
        problems[:] = status.get("Problems", ())
        return status.get("Owner") == "external" or bool(status.get("Serving") and ports <= _listening_ports())

    local_agent.wait_for(f"{name} to appear in the catalog", is_listed, _REGISTRATION_S)
    try:
        local_agent.wait_for(f"the sidecar of {name} to listen", is_listening, _REGISTRATION_S)
    except Refused as error:
        raise Refused("; ".join((str(error), *problems))) from None


def _outcome(api: Api, name: str, service_id: str, port: int) -> str:
    """Wait until callers can find a running application, and return a sentence about its state."""
    if not port:
        return f"{name} is in the mesh."
    try:
        socket.create_connection(("127.0.0.1", port), _HEALTHY_S).close()
    except OSError:
        return f"{name} is in the mesh. It gets calls once the application listens at 127.0.0.1:{port}."
    with suppress(Refused):
        local_agent.wait_for("its health checks", lambda: _sidecar_status(api, service_id).get("Available"), _HEALTHY_S)
        return f"{name} is in the mesh."
    return f"{name} is in the mesh. It gets calls once its health checks pass; see `mesh check`."


def _call_outcome(api: Api, name: str, callee: str, port: int, *, exists: bool) -> str:
    destination, origin = split_label(callee)
    where = f"{callee} at 127.0.0.1:{port}"
    if origin:
        return f"It calls {where}, if the intentions of the {origin} allow it."
    if not exists:
        return f"It will reach {where}, once that service is added and allows it."
    if intentions.is_denied(api, name, destination):
        return f"It will reach {where}, after {intentions.advice(name, destination)}."
    return f"It reaches {where}."
