"""`mesh user add|list|remove`. A user has no record: it is a name in tokens, intentions and binding rules."""

import re
import shlex
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import click

from agent.cli.common.client import Api, CallFailed, Json, connect
from agent.cli.common.flags import Duration, FreeCommand, GoGroup, Pair, api_flags, format_flag
from agent.cli.common.gateway_trust import active_fingerprint
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.live_calls import calls_in_cluster, confirm_cut, yes_flag
from agent.cli.common.output import print_columns, print_json, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.repeats import Setting, reset_flag
from agent.cli.service_mesh.gateway import MESH_PORT
from agent.cli.setup import intentions
from agent.cli.setup.changes import Changes, dry_run_flag, transaction
from agent.cli.users import lifetimes
from agent.cli.users.jobs import GITHUB, GITLAB, METHOD_PREFIX, Job, admit_job
from agent.cli.users.port import GATEWAY_NAME, find_port, grant_port
from agent.common.http.api_basics import segment
from agent.system.net.addresses import join_address, split_address
from mesh.errors import Refused
from mesh.model.catalog import SIDECAR_KIND
from mesh.model.duration import format_duration
from mesh.model.security.users import ADDED_MARK, INVITED, user_name
from mesh.names import is_certified_name
from mesh.proxy_settings import ProxySettings

_CLAIM_VALUE: Final = r"\w[\w./@+#-]*"  # a selector has no escapes
_FREE_PORTS: Final = 10_000  # added to a port that only root may use


@dataclass
class _User:
    """The objects that name one user, as the API lists them. `method` is a job's auth method."""

    logins: list[dict[str, Any]] = field(default_factory=list)
    invitations: list[dict[str, Any]] = field(default_factory=list)
    intentions: list[dict[str, Any]] = field(default_factory=list)  # without denies
    method: str = ""


def _claims(
    _context: click.Context, _option: click.Parameter, given: tuple[tuple[str, str], ...]
) -> dict[str, list[str]]:
    claims: dict[str, list[str]] = {}
    for claim, value in given:
        if not re.fullmatch(f"[a-z][a-z_]*={_CLAIM_VALUE}", f"{claim}={value}"):
            raise click.UsageError(f"-claim {claim}={value} is not a claim with one exact value")
        claims.setdefault(claim, []).append(value)
    return claims


@click.group(cls=GoGroup)
def user() -> None:
    """Let people and CI jobs call services from outside the mesh, without an identity provider."""


@user.command(cls=FreeCommand)
@click.argument("name")
@click.option("-calls", multiple=True, metavar="SERVICE", help="A service that the user may call. May be repeated.")
@click.option("-via", default="", metavar="NODE", help="Let this host run the users' gateway, if none runs yet.")
@click.option("-gateway", default="", metavar="HOST[:PORT]", help="The port's public address. [default: as registered]")
@click.option(
    "-ttl",
    "ttl_s",
    cls=Setting,
    show=format_duration,
    type=Duration(),
    help="How long a login lasts. [default: 2160h; for a job: 1h]",
)
@click.option(
    "-invitation-ttl",
    "valid_s",
    cls=Setting,
    show=format_duration,
    type=Duration(),
    help="How long the invitation is valid. [default: 1h]",
)
@click.option("-github", type=click.IntRange(1), metavar="ID", help="A repository's ID: gh api repos/OWNER/NAME -q .id")
@click.option("-gitlab", type=click.IntRange(1), metavar="ID", help="A GitLab project's ID.")
@click.option(
    "-branch", cls=Setting, multiple=True, help="A branch whose jobs may log in. May be repeated. [default: main]"
)
@click.option(
    "-tag", cls=Setting, multiple=True, help="Tags whose jobs and releases may log in, such as 'v*'. May be repeated."
)
@click.option(
    "-claim",
    cls=Setting,
    separator="=",
    show=",".join,
    type=Pair(),
    multiple=True,
    callback=_claims,
    help="Set a claim's accepted values, as in environment=prod or event_name=push. May be repeated.",
)
@click.option("-issuer", default="", metavar="URL", help="The issuer of a self-hosted GitHub or GitLab.")
@reset_flag
@dry_run_flag
@api_flags
@waits_for_proxies
def add(*, name: str, calls: tuple[str, ...], via: str, gateway: str, dry_run: bool, **flags: Any) -> None:
    """Allow a person or a repository's jobs to call services, and print the commands for them.

    A person gets an invitation that works once. Repeat the command for another computer, or when the login expires.
    Omitted flags then stay as they are, and a job always keeps its issuer.
    """
    job = _job(name, flags)
    if not re.fullmatch(r"[a-z0-9][a-z0-9_-]{0,63}" if job else r"[a-z0-9][a-z0-9_.@+-]{0,127}", name):
        raise click.UsageError("NAME takes lowercase letters, digits, - and _. A person's may be an email address")
    if wrong := [one for one in calls if not is_certified_name(one)]:
        raise click.UsageError(f"-calls {wrong[0]!r} is not the name of a service of this datacenter, such as db")
    public = split_address(gateway, default_port=MESH_PORT) if gateway else None
    if gateway and public is None:
        raise click.UsageError(f"-gateway {gateway!r} is not in the form HOST[:PORT]")
    if 0 in (flags["ttl_s"], flags["valid_s"]):
        raise click.UsageError("logins and invitations always expire; specify a duration above 0")
    api, full_name = connect(), job.user if job else user_name("user", INVITED, name)
    with transaction(dry_run=dry_run) as changes:
        stored = _stored_user(api, name, full_name)
        former = [rule["DestinationName"] for rule in stored.intentions]
        if not (calls or former):
            raise Refused(f"specify the services that {name} may call, such as -calls db")
        address = "" if via or public else find_port(api)
        fingerprint = active_fingerprint(api)
        forwarded = _local_ports(api, [one for one in calls or former if one != "*"])
        if job:
            credential, mark = admit_job(changes, api, job), ADDED_MARK
        else:
            chosen_s = lifetimes.chosen(stored.intentions, stored.logins)
            credential = _invite(changes, api, name, lifetimes.DEFAULTS_S | chosen_s)
            mark = lifetimes.store(changes, api, chosen_s, stored.intentions)
        for service in calls:
            if intentions.is_missing(api, full_name, service):
                intentions.allow(changes, api, full_name, service, mark=mark)
        address = grant_port(changes, api, via) if via else address
    warn_unknown(api, calls)
    if dry_run:
        return
    if via:
        wan = f" -wan-address {shlex.quote(join_address(public))}" if public else ""
        click.echo(f"On {via}, open port {MESH_PORT} and run:\n  mesh gateway -users{wan} {GATEWAY_NAME}")
    address = shlex.quote(printable(join_address(public) if public else address))
    _print_commands(name, job, f"mesh login -gateway {address} -ca-fingerprint {fingerprint}", credential, forwarded)


def _stored_user(api: Api, name: str, full_name: str) -> _User:
    """Return the objects that already name a user. Raise Refused if another user has the short name."""
    users = _read_users(api)
    if others := [one for one in _named(users, name) if one != full_name]:
        raise Refused(f"{name} is {others[0]}. Repeat the flags with which it was added, or choose another name")
    if (found := users.get(full_name)) is None:
        return _User()
    click.echo(f"Note: {full_name} keeps its intentions, logins and invitations until `mesh user remove`", err=True)
    return found


def _named(users: dict[str, _User], name: str) -> list[str]:
    """Return the full names that a name can stand for."""
    spellings = name, user_name("user", INVITED, name)
    return [key for key, one in users.items() if key in spellings or one.method == METHOD_PREFIX + name]


def _warn_unreachable(api: Api, service: str) -> None:
    rows = api.attempt("GET", f"/v1/catalog/connect/{segment(service)}").json()
    configs = (one["ServiceProxy"].get("Config") for one in rows if one["ServiceKind"] == SIDECAR_KIND)
    if all(ProxySettings(one).owner == "external" for one in configs):
        click.echo(f"Warning: users cannot reach {service} until it has a built-in sidecar", err=True)


def _job(name: str, flags: dict[str, Any]) -> Job | None:
    github, gitlab, branches, tags = flags["github"], flags["gitlab"], flags["branch"], flags["tag"]
    if not (github or gitlab):
        if branches or tags or flags["issuer"] or flags["claim"]:
            raise click.UsageError("-branch, -tag, -claim and -issuer need -github or -gitlab")
        return None
    if (github and gitlab) or flags["valid_s"] is not None:
        raise click.UsageError("specify only one of -github, -gitlab and -invitation-ttl")
    if wrong := [one for one in branches if not re.fullmatch(f"(?!refs/){_CLAIM_VALUE}", one)]:
        raise click.UsageError(f"-branch {wrong[0]!r} is not the name of one branch, such as main")
    if wrong := [tag for tag in tags if not re.fullmatch(f"(?!refs/){_CLAIM_VALUE}", tag.replace("*", "x"))]:
        raise click.UsageError(f"-tag {wrong[0]!r} is not the name of a tag, or a pattern such as 'v*'")
    platform = GITHUB if github else GITLAB
    for claim in flags["claim"]:
        if claim == platform.id_claim or (claim == "ref" and (branches or tags)):
            raise click.UsageError(f"another flag already sets the claim {claim}")
    return Job(
        overrides=flags["claim"],
        method=METHOD_PREFIX + name,
        platform=platform,
        repository=github or gitlab,
        branches=branches,
        tags=tags,
        issuer=flags["issuer"].rstrip("/"),
    )


def _invite(changes: Changes, api: Api, name: str, lifetimes_s: dict[str, float]) -> str:
    """Create an invitation, and return its code."""
    valid_s, ttl_s = lifetimes_s[lifetimes.INVITATION], lifetimes_s[lifetimes.LOGIN]
    body: Json = {"Name": name, "Description": name, "TTL": f"{valid_s:f}s", "ExpirationTTL": f"{ttl_s:f}s"}
    text = f"Invite {name} to log in within {format_duration(valid_s)}; the login lasts {format_duration(ttl_s)}"
    created = changes.make(text, lambda: api.attempt("PUT", "/v1/acl/invitation", body=body).json())
    if created is None:
        return ""
    changes.on_failure(partial(_delete_token, api, created))
    return str(created["Code"])


def _local_ports(api: Api, services: list[str]) -> list[str]:
    """Return `SERVICE:PORT` for each service, if possible with the application's port, which its clients expect."""
    ports: dict[str, int] = {}
    for service in dict.fromkeys(services):
        instances = api.attempt("GET", f"/v1/catalog/service/{segment(service)}").json()
        if instances:
            _warn_unreachable(api, service)
        port = instances[0]["ServicePort"] if instances else 0
        port += _FREE_PORTS if port < 1024 else 0
        while port in ports.values():
            port += 1
        ports[service] = port
    return [f"{service}:{port}" for service, port in ports.items()]


def _print_commands(name: str, job: Job | None, login: str, credential: str, forwarded: list[str]) -> None:
    if job:
        click.echo("Note: anyone who can push an accepted branch or tag has this access; protect it", err=True)
        click.echo(f"Give the job this setting:\n  {job.platform.setup.format(audience=credential)}\nIt then runs:")
        click.echo("  " + job.platform.login.format(login=f"{login} -method {job.method}", audience=credential))
    else:
        click.echo(
            f"Send these commands to {name} privately. The first works once:\n  {login} -invitation {credential}"
        )
    click.echo(f"  mesh run {' '.join(f'-calls {one}' for one in forwarded or ['SERVICE:PORT'])} -- COMMAND")


@user.command("list")
@api_flags
@format_flag
def list_(*, output_format: str, **_: object) -> None:
    """List the users, with the services that their own intentions allow, and their logins and unused invitations."""
    api = connect()
    try:
        users = _read_users(api)
    except CallFailed as error:
        api.fail(str(error))
    rows: list[dict[str, Any]] = [
        {
            "User": name,
            "Calls": sorted(rule["DestinationName"] for rule in one.intentions),
            "Logins": len(one.logins),
            "Invitations": len(one.invitations),
            "Expires": max((token.get("ExpirationTime", "") for token in one.logins or one.invitations), default=""),
        }
        for name, one in sorted(users.items())
    ]
    if output_format == "json":
        print_json([*rows])
    elif rows:
        shown = (
            row | {"Calls": ",".join(row["Calls"]), "Expires": re.sub(r"\.\d+", "", row["Expires"])} for row in rows
        )
        print_columns(
            [[*map(str.upper, rows[0])], *([printable(str(one)) or "-" for one in row.values()] for row in shown)]
        )
    else:
        click.echo("No users yet. Add one with: mesh user add NAME -calls SERVICE")


@user.command(cls=FreeCommand)
@click.argument("name")
@yes_flag
@dry_run_flag
@api_flags
@waits_for_proxies
def remove(*, name: str, dry_run: bool, **_: object) -> None:
    """Delete a user's invitations, logins and intentions, which cuts its connections. Denies stay.

    NAME is the one from `mesh user add`, or a full name from `mesh user list`.
    """
    api, invited = connect(), user_name("user", INVITED, "")
    with transaction(dry_run=dry_run) as changes:
        users = _read_users(api)
        names = _named(users, name)
        if len(names) != 1:
            raise Refused(
                f"specify {' or '.join(names)}" if names else f"no user is named {name}; see `mesh user list`"
            )
        full_name, found = names[0], users[names[0]]
        is_ours = bool(found.method) or full_name.startswith(invited)
        calls = calls_in_cluster(api, lambda source, _: source == full_name) if found.logins else []
        confirm_cut(f"Removing {full_name}", calls, "Remove the user?")
        changes.keep(f"To finish, correct that and run: mesh user remove {full_name}")
        if found.method:
            delete = partial(api.attempt, "DELETE", f"/v1/acl/auth-method/{found.method}")
            changes.make(f"Delete the auth method {found.method}, with its logins", delete)
        for token in found.invitations:
            changes.make(f"Delete the invitation {token['AccessorID']}", partial(_delete_token, api, token))
        for token in _read_users(api).get(full_name, _User()).logins:  # an invitation may have been used meanwhile
            changes.make(f"End the login {token['AccessorID']}", partial(_delete_token, api, token))
        for rule in found.intentions:
            if is_ours or rule.get("Action") == "allow":  # HTTP permissions may deny what a group allows
                delete_rule = partial(intentions.delete, api, full_name, rule["DestinationName"], removes_user=True)
                changes.make(f"Delete the intention {full_name} => {rule['DestinationName']}", delete_rule)
    if not is_ours:
        click.echo(
            "Note: this user can log in again, with its groups; also remove it at the identity provider", err=True
        )


def _delete_token(api: Api, token: dict[str, Any]) -> None:
    api.attempt("DELETE", f"/v1/acl/token/{token['AccessorID']}", accept=(404,))


def _read_users(api: Api) -> dict[str, _User]:
    users: defaultdict[str, _User] = defaultdict(_User)
    for token in api.attempt("GET", "/v1/acl/tokens").json():
        users[token.get("User", "")].logins.append(token)
        users[token.get("Invites", "")].invitations.append(token)
    for rule in api.attempt("GET", "/v1/acl/binding-rules").json():
        if rule.get("Description") == ADDED_MARK:
            users[user_name("user", rule["AuthMethod"], rule["BindName"])].method = rule["AuthMethod"]
    for rule in api.attempt("GET", "/v1/connect/intentions").json():
        if rule.get("Action") != "deny":
            users[rule["SourceName"]].intentions.append(rule)
    return {name: one for name, one in users.items() if name.startswith("user:")}
