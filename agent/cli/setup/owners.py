"""`mesh service grant|revoke|list`, and the claims of the other commands. The servers decide who owns a name."""

from collections import Counter
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

import click

from agent.cli.common.client import Api, CallFailed, Json, connect
from agent.cli.common.flags import FreeCommand, api_flags, format_flag
from agent.cli.common.live_calls import calls_in_cluster, confirm_cut, yes_flag
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.security.revocations import warn_of_valid_certificates
from agent.cli.setup.changes import Changes, transaction
from agent.common.http.api_basics import segment
from mesh.acl.owners import is_service
from mesh.errors import Refused
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.reserved import is_server_service
from mesh.names import fold
from mesh.workloads.labels import Labels

_PATH: Final = "/v1/acl/owners"
_CLAIM: Final = f"{_PATH}/claim"
_COLUMNS: Final = ("Name", "Owners", "Instances", "Callers")


def claim(changes: Changes, api: Api, names: Sequence[str], **fields: Json) -> list[str]:
    """Claim names for this host, and return those that are new to it. A token that is not a host's claims none."""
    request = partial(api.attempt, "PUT", _CLAIM, body={"Names": [*names], **fields})
    if not (response := request({"dry-run": ""}, accept=(403,))).is_success:
        raise Refused(printable(response.text))  # without the usual advice to pass another token
    new: list[str] = response.json()["Claimed"]
    if new:
        changes.on_failure(partial(_release, api, new))  # first, since the claim may succeed without a response
        changes.make(f"Claim {', '.join(new)} for this host", request)
    elif not changes.dry_run:
        request()  # waits until the agent has received a recent grant
    return new


def claim_project(changes: Changes, api: Api, services: Collection[Labels]) -> None:
    """Claim the names of a Compose project, and warn of the derived ones that a grant shares with other hosts."""
    projects: dict[str, Json] = {labels.service: labels.project for labels in services if labels.is_automatic}
    targets: dict[str, Json] = {labels.service: " ".join(labels.upstreams.values()) for labels in services}
    owners = owners_by_name(api)
    new = claim(changes, api, [*targets], Projects=projects, UpstreamTargets=targets)
    for name in sorted(projects.keys() & new):
        if hosts := ", ".join(owners.get(name, ())):
            advice = "If that is another application, rename this project before you start it"
            click.echo(
                printable(f"Warning: this project will share the calls to {name} with {hosts}. {advice}"), err=True
            )


def _release(api: Api, names: list[str]) -> None:
    try:
        kept = api.attempt("PUT", f"{_PATH}/release", body={"Names": [*names]}).json()["Kept"]
    except CallFailed as error:
        reason = str(error).splitlines()[0]
        raise Refused(f"{', '.join(names)} may stay reserved, and need `mesh service grant`: {reason}") from error
    if kept:
        raise Refused(
            f"this host keeps its claim on {', '.join(kept)}, which it may have used. You can repeat the command here; "
            "another host needs `mesh service grant` on a server"
        )


def may_claim(api: Api, names: Sequence[str]) -> bool:
    return api.attempt("PUT", _CLAIM, {"dry-run": ""}, body={"Names": [*names]}, accept=(403,)).is_success


def owners_by_name(api: Api) -> dict[str, list[str]]:
    """Return the hosts that own each name, or nothing if the servers do not respond."""
    rows = api.aside(_PATH)
    found = (one for one in rows if isinstance(one, dict)) if isinstance(rows, list) else ()
    return {str(one["Name"]): [*map(str, nodes)] for one in found if isinstance(nodes := one["Nodes"], list)}


def adopt_running(api: Api, *, confines: bool = False, err: bool = False) -> None:
    """Make each host an owner of what it runs, and print the new names. See AdoptNamesCall for `confines`."""
    added = api.put(f"{_PATH}/adopt", {"confine": "true"} if confines else None)
    assert isinstance(added, dict)
    for node, names in added.items():
        assert isinstance(names, list)
        click.echo(printable(f"{node} owns {', '.join(map(str, names))}"), err=err)


def _by_node(_context: click.Context, _parameter: click.Parameter, given: tuple[str, ...]) -> dict[str, list[Json]]:
    names: dict[str, list[Json]] = {}
    for text in given:
        name, _, nodes = text.partition("=")
        if not name or not all(nodes.split(",")):
            raise click.BadParameter(f"{text!r} is not in the form NAME=HOST, such as web=host1,host2")
        for node in nodes.split(","):
            names.setdefault(node, []).append(name)
    return names


@click.command(cls=FreeCommand)
@click.argument("names", nargs=-1, callback=_by_node, metavar="NAME=HOST[,HOST]...")
@click.option("-running", is_flag=True, help="Grant every host the names that it runs now.")
@click.option("-project", default="", help="Transfer derived names to this Compose project on those hosts.")
@api_flags
@waits_for_proxies
def grant(*, names: dict[str, list[Json]], running: bool, project: str = "", **_: object) -> None:
    """Let hosts run a service or a gateway, or publish a host name. Run it on a server.

    NAME is a service or a gateway, a prefix such as 'shop*', a host name such as https://shop.example or
    'https://*.shop.example', a namespace such as '/ns/shop/*', or /users for `mesh gateway -users`.

    To allow calls instead, use `mesh intention create` for a service, or `mesh user add` for a person.
    """
    if bool(names) == running:
        raise click.UsageError("specify either NAME=HOST or -running")
    if project and running:
        raise click.UsageError("-project needs NAME=HOST")
    api = connect()
    if running:
        adopt_running(api)
    for node, of_node in names.items():
        api.put(f"{_PATH}/grant", body={"Node": node, "Names": of_node, **({"Project": project} if project else {})})
        holder = f"the project {project} on {node}" if project else node
        click.echo(f"Granted {', '.join(map(str, of_node))} to {holder}.")
    for name, hosts in owners_by_name(api).items():
        if hosts[1:] and is_service(name) and "*" not in name and any(name in granted for granted in names.values()):
            click.echo(printable(f"Note: the instances on {', '.join(hosts)} share the calls to {name}."), err=True)


@click.command(cls=FreeCommand)
@click.argument("names", nargs=-1, required=True, callback=_by_node, metavar="NAME=HOST[,HOST]...")
@yes_flag
@api_flags
@waits_for_proxies
def revoke(*, names: dict[str, list[Json]], **_: object) -> None:
    """Take names from hosts, with their instances, ACL tokens and certificates there. Run it on a server.

    The names stay reserved, so their next host needs a grant. The host's sidecars for them stop, and other sidecars
    reject their certificates. The command warns of any exception.
    If you no longer trust the host at all, use `mesh tls revoke -compromised` instead.
    """
    api, failures = connect(), {}
    patterns = {str(name) for of_node in names.values() for name in of_node}
    calls = calls_in_cluster(
        api, lambda *pair: any(fnmatchcase(name, pattern) for name in pair for pattern in patterns)
    )
    confirm_cut("Revoking these names", calls, "Revoke them?")
    for node, of_node in names.items():  # one failure must not leave the other hosts their names
        try:
            api.attempt("PUT", f"{_PATH}/revoke", body={"Node": node, "Names": of_node})
            click.echo(f"Revoked {', '.join(map(str, of_node))} from {node}.")
        except CallFailed as error:
            failures[node] = str(error)
    if names.keys() - failures.keys():
        warn_of_valid_certificates(api)
    if failures:
        api.fail("\n".join(dict.fromkeys(failures.values())))


@click.command("list", cls=FreeCommand)
@api_flags
@format_flag
def list_services(*, output_format: str, **_: object) -> None:
    """List the cluster's services and host names, with their owners, instances and allowed callers."""
    api = connect()
    with transaction(dry_run=False):
        registered = api.attempt("GET", "/v1/catalog/services").json()
        instances = {
            fold(name): [one["Node"] for one in api.attempt("GET", f"/v1/catalog/service/{segment(name)}").json()]
            for name in registered
            if not (is_server_service(name) or name.endswith(SIDECAR_SUFFIX))
        }
        rules = api.attempt("GET", "/v1/connect/intentions", {"implied": "true"}).json()
    owners, callers = owners_by_name(api), dict[str, list[str]]()
    for rule in (one for one in rules if one.get("Action") != "deny"):
        peer = f"@peer={rule['SourcePeer']}" if rule.get("SourcePeer") else ""
        callers.setdefault(fold(rule["DestinationName"]), []).append(rule["SourceName"] + peer)
    rows = {
        name: (owners.get(name, []), instances.get(name, []), sorted(callers.get(name, [])))
        for name in sorted({*instances, *owners})
    }
    if output_format == "json":
        print_json([dict(zip(_COLUMNS, (name, *lists), strict=True)) for name, lists in rows.items()])
    else:
        print_table(_COLUMNS, [[name, *map(_counted, lists)] for name, lists in rows.items()])


def _counted(names: Sequence[str]) -> str:
    return ", ".join(name if count == 1 else f"{name} ({count})" for name, count in Counter(names).items()) or "-"
