"""`mesh members`, `leave`, `force-leave`, `reload` and `info`."""

import logging
import re

import click

from agent.cli.common.client import CallFailed, Json, connect, print_warnings
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json, print_table
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.security.unprotected import warn_if_unprotected
from agent.common.http.api_basics import segment
from agent.system.logs.journal import for_output
from mesh.errors import MeshError
from mesh.ipv6 import bracketed

_STATUS = {0: "none", 1: "alive", 2: "leaving", 3: "left", 4: "failed"}


def _type(tags: dict[str, str]) -> str:
    return {"consul": "server", "node": "client"}.get(tags.get("role", ""), "unknown")


def _address(member: dict[str, Json]) -> str:
    return f"{bracketed(str(member['Addr']))}:{member['Port']}"


@click.command(cls=GoCommand)
@click.option("-detailed", is_flag=True, help="Show every tag of each member.")
@click.option(
    "-status", "status_pattern", default="", help="List only the members whose status matches this regular expression."
)
@click.option("-wan", is_flag=True, help="List the WAN pool instead of the LAN pool (servers only).")
@click.option("-segment", default="_all", help="Accepted for compatibility. Mesh has no network segments.")
@click.option("-filter", "expression", default="", help='A filter expression, such as \'Tags["role"] == "node"\'.')
@api_flags
@format_flag
def members(
    *, detailed: bool, status_pattern: str, wan: bool, segment: str, expression: str, output_format: str, **_: object
) -> None:
    """List the members of the cluster, servers first. Exits with 2 when none match."""
    try:
        wanted = re.compile(status_pattern)
    except re.error as error:
        raise click.BadParameter(f"{status_pattern!r}: {error}", param_hint="-status") from error
    params = {"segment": segment} | ({"wan": "1"} if wan else {}) | ({"filter": expression} if expression else {})
    api = connect()
    found = api.get("/v1/agent/members", params)
    assert isinstance(found, list)
    listed = [m for m in found if isinstance(m, dict) and wanted.search(_STATUS.get(int(str(m["Status"])), ""))]
    if not listed:
        if wan and not found and not expression:
            click.echo("Note: only servers are in the WAN pool; on a client, name a server with -http-addr", err=True)
        raise SystemExit(2)
    listed.sort(key=lambda m: (_type(_tags(m)) != "server", str(m["Name"])))
    if output_format == "json":
        print_json(listed)
        return
    rows: list[list[str]] = []
    for member in listed:
        tags = _tags(member)
        status = _STATUS[int(str(member["Status"]))]
        first = [str(member["Name"]), _address(member) if member["Port"] else str(member["Addr"]), status]
        if detailed:
            rows.append([*first, ",".join(f"{key}={value}" for key, value in sorted(tags.items()))])
        else:
            build = tags.get("build", "").partition(":")[0]
            datacenter = tags.get("dc", "")
            segment_shown = "<all>" if _type(tags) == "server" else "<default>"
            ours = tags.get("mesh", "").partition("+")[0] or "-"
            rows.append([*first, _type(tags), build, tags.get("vsn", ""), datacenter, "default", segment_shown, ours])
    plain = ["Type", "Build", "Protocol", "DC", "Partition", "Segment", "Mesh"]  # scripts count Consul's columns
    dispensable = ("Partition", "Segment")
    print_table(["Node", "Address", "Status", *(["Tags"] if detailed else plain)], rows, dispensable=dispensable)
    warn_if_unprotected(api)


def _tags(member: dict[str, Json]) -> dict[str, str]:
    tags = member.get("Tags")
    return {key: str(value) for key, value in tags.items()} if isinstance(tags, dict) else {}


@click.command(cls=GoCommand)
@click.option("-force", is_flag=True, help="Stop a server even if that ends the quorum.")
@api_flags
def leave(*, force: bool, **_: object) -> None:
    """Make the agent leave the cluster gracefully and stop.

    A server keeps running if the other voters would have no quorum. The command also fails if a server has stopped,
    but is still a voter.
    """
    connect().put("/v1/agent/leave", {"force": "1"} if force else None)
    click.echo("Graceful leave complete")


@click.command(cls=GoCommand)
@click.option(
    "-pid",
    type=click.IntRange(1),
    help="Reload the local agent with this process ID, without the API. Needs root or the agent's user, and no token."
    " It does not wait for proxies.",
)
@api_flags
@waits_for_proxies
def reload(pid: int | None = None, **_: object) -> None:
    """Reload the agent's configuration, and print the changed keys that need a restart."""
    if pid is None:
        print_warnings(connect().call("PUT", "/v1/agent/reload"))
    elif click.get_current_context().get_parameter_source("strict_wait") == click.core.ParameterSource.COMMANDLINE:
        raise click.UsageError("-strict-wait needs the API, so leave out -pid")
    else:
        from agent.system.systemd.reload_requests import (
            request_reload,  # imports Trio, which the other commands do not need
        )

        try:
            if notice := request_reload(pid):
                click.echo(for_output(f"Warning: {notice}", logging.WARNING, 2), err=True)
        except MeshError as error:
            raise CallFailed(str(error)) from error
    click.echo(for_output("Configuration reload triggered", logging.INFO))


@click.command("force-leave", cls=GoCommand)
@click.argument("node")
@click.option("-prune", is_flag=True, help="Remove the member from the list instead of marking it as left.")
@click.option("-wan", is_flag=True, help="Act only on the WAN pool.")
@api_flags
def force_leave(*, node: str, prune: bool, wan: bool, **_: object) -> None:
    """Mark a failed member as left, so that the cluster stops trying to reconnect to it.

    If the host still runs, prefer `mesh leave` there. If it is compromised, use `mesh tls revoke`.
    """
    params = {name: "1" for name, wanted in (("prune", prune), ("wan", wan)) if wanted}
    api = connect()
    api.put(f"/v1/agent/force-leave/{segment(node)}", params)
    members = api.get("/v1/agent/members", {"wan": "1"} if wan else None)
    for member in members if isinstance(members, list) else ():
        if isinstance(member, dict) and member["Name"] == node and _STATUS.get(int(str(member["Status"]))) == "alive":
            text = f"{node} is alive, so it stays a member; to remove it, run `mesh leave` against its own agent"
            click.echo(f"Note: {text}", err=True)


@click.command(cls=GoCommand)
@api_flags
@format_flag
def info(*, output_format: str, **_: object) -> None:
    """Show an agent's internal state, section by section."""
    response = connect().get("/v1/agent/self")
    assert isinstance(response, dict)
    statistics = response.get("Stats")
    assert isinstance(statistics, dict)
    if output_format == "json":
        print_json(statistics)
        return
    for section in sorted(statistics):
        click.echo(f"{section}:")
        values = statistics[section]
        assert isinstance(values, dict)
        for key in sorted(values):
            click.echo(f"\t{key} = {values[key]}")
