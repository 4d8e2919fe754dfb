"""`mesh services register|deregister`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from agent.cli.common.client import Api, Json, connect, print_warnings
from agent.cli.common.flags import GoGroup, Pair, api_flags
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.service_mesh.exports import export, exported_services, imported_services
from agent.common.http.api_basics import segment
from agent.system.net.addresses import split_address


@click.group(cls=GoGroup)
def services() -> None:
    """Register and deregister services with the local agent.

    To add a service to the mesh, prefer `mesh service add` or `mesh compose add`.
    """


for command in (export, exported_services, imported_services):
    services.add_command(command)


def _definitions(api: Api, file: str) -> list[dict[str, Json]]:
    # Imported here because it doubles the startup time, and a service that is shutting down should not wait.
    from agent.cli.local.service_files import definitions_in

    return definitions_in(api, file)


@services.command()
@click.argument("files", nargs=-1, metavar="[FILE]...")
@click.option("-name", help="The service's name. Use it instead of FILE.")
@click.option("-id", "service_id", default="", help="The service ID. [default: the name]")
@click.option("-address", default="", help="The service's address. [default: the node's]")
@click.option("-port", type=click.IntRange(0, 65535), default=0, help="The service's port.")
@click.option("-tag", "tags", multiple=True, help="A tag for the service. May be repeated.")
@click.option("-meta", type=Pair(), multiple=True, help="Metadata for the service. May be repeated.")
@click.option("-socket", default="", help="The service's Unix socket, instead of an address and port.")
@click.option(
    "-tagged-address",
    "tagged",
    type=Pair(),
    multiple=True,
    metavar="TAG=HOST:PORT",
    help="A tagged address. May be repeated.",
)
@click.option("-kind", default="", help="The service kind, such as connect-proxy. Empty for a normal service.")
@click.option(
    "-workload-group",
    default="",
    metavar="[NAMESPACE/]NAME",
    help="A stored WorkloadGroup, from which to register an instance with a sidecar. Other flags override its values.",
)
@api_flags
@waits_for_proxies
def register(
    *,
    files: tuple[str, ...],
    name: str | None,
    service_id: str,
    address: str,
    port: int,
    tags: tuple[str, ...],
    meta: tuple[tuple[str, str], ...],
    socket: str,
    tagged: tuple[tuple[str, str], ...],
    kind: str,
    workload_group: str = "",
    **_: object,
) -> None:
    """Register services from files, or one service from flags. FILE is HCL, JSON, YAML, TOML, or `-` for stdin.

    Prefer `mesh service add` or `mesh compose add`, which also set up the sidecar and the ACL token.
    """
    api = connect()
    if bool(files) == bool(name or workload_group):
        raise click.UsageError("specify either service definition files or -name or -workload-group")
    definitions = [definition for file in files for definition in _definitions(api, file)]
    if not files:
        definitions.append(
            {
                "Name": name,
                "ID": service_id,
                "Address": address,
                "Port": port,
                "Tags": list(tags),
                "Meta": dict(meta),
                "SocketPath": socket,
                "TaggedAddresses": {tag: _host_and_port(address) for tag, address in tagged},
                "Kind": kind,
            }
        )
    if workload_group:
        definitions = [_in_group(api, workload_group, *definitions)]
    for definition in definitions:
        print_warnings(api.call("PUT", "/v1/agent/service/register", body=definition))
        click.echo(f"Registered service: {_field(definition, 'name')}")
    warn_unknown(api, (name for definition in definitions for name in _upstreams(definition)))


def _in_group(api: Api, group: str, flags: dict[str, Any]) -> dict[str, Json]:
    """Return the definition from a WorkloadGroup, with the values of the flags that are set."""
    from agent.cli.local.service_files import group_definition

    template: dict[str, Any] = group_definition(api, group)
    added = {"Tags": template["Tags"] + flags["Tags"], "Meta": template["Meta"] | flags["Meta"]}
    if flags["Port"] or not template["Ports"]:
        del template["Ports"]
    return template | {name: value for name, value in flags.items() if value} | added


def _upstreams(value: Json) -> Iterator[str]:
    """Yield the names of the local services that a service definition has as upstreams."""
    if not isinstance(value, dict):
        return
    members = {name.replace("_", "").lower(): inner for name, inner in value.items()}
    for name in ("connect", "sidecarservice", "proxy"):
        yield from _upstreams(members.get(name))
    upstreams = members.get("upstreams")
    for upstream in upstreams if isinstance(upstreams, list) else ():
        if isinstance(upstream, dict):
            fields = {name.replace("_", ""): inner for name, inner in upstream.items()}
            is_remote = _field(fields, "datacenter") or _field(fields, "destinationpeer")
            if not is_remote and _field(fields, "destinationtype") != "prepared_query":
                yield _field(fields, "destinationname")


def _host_and_port(text: str) -> Json:
    address = split_address(text)
    if address is None:
        raise click.BadParameter(f"{text!r} is not in the form HOST:PORT", param_hint="-tagged-address")
    return {"Address": address[0], "Port": address[1]}


def id_of(definition: dict[str, Json]) -> str:
    """Return the ID of the service that a definition registers."""
    return _field(definition, "id") or _field(definition, "name")


def _field(definition: dict[str, Json], name: str) -> str:
    return next((str(value) for key, value in definition.items() if key.lower() == name and value), "")


@services.command()
@click.argument("files", nargs=-1, metavar="[FILE]...")
@click.option("-id", "service_id", help="The ID of the service to deregister. Use it instead of FILE.")
@api_flags
@waits_for_proxies
def deregister(*, files: tuple[str, ...], service_id: str | None, **_: object) -> None:
    """Deregister the services in each FILE, or the one with -id."""
    api = connect()
    if bool(files) == bool(service_id):
        raise click.UsageError("specify either service definition files or -id")
    for file in files:
        if file != "-" and not Path(file).exists():
            raise click.UsageError(f"there is no file {file}; to deregister a service by ID, use -id={file}")
    ids = [id_of(one) for file in files for one in _definitions(api, file)]
    for each in [*ids, *([service_id] if service_id else [])]:
        api.put(f"/v1/agent/service/deregister/{segment(each)}")
        click.echo(f"Deregistered service: {each}")
