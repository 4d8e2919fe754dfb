"""The commands that manage agent TLS in a running cluster: `mesh tls status|require|...` and `mesh join-token`."""

import re
import shlex
import time
from collections.abc import Iterable
from datetime import datetime
from fnmatch import fnmatchcase
from typing import cast

import click

from agent.cli.common.client import Api, CallFailed, Json, connect
from agent.cli.common.flags import GoCommand, GoGroup, api_flags, format_flag
from agent.cli.common.live_calls import confirm_cut, print_cut, yes_flag
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.security.admission import Entry, described, ended_by_requirement, read_entries
from agent.cli.security.revocations import warn_of_valid_certificates
from agent.cli.service_mesh.ca_roots import RETIRING, retire_roots, retired_calls
from agent.cli.setup.invitation import create_credential, join_command, shares_credential
from agent.common.http.api_basics import segment
from mesh.model.security.agent_tls import AgentRole, datacenter_pattern
from mesh.names import fold, is_datacenter_name
lazy from mesh.ca.admission import approval_command

TLS, TOKENS = "/v1/operator/tls", "/v1/operator/join-tokens"
ACL_MODE = "/v1/acl/mode"
_CLIENTS_TOKEN: dict[str, Json] = {"Uses": 100_000, "TTL": "8760h"}  # the limits, since it replaces a lasting entry


def rows_of(value: Json) -> list[dict[str, Json]]:
    """Return the objects in a JSON list, or an empty list for any other value."""
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []


def uncertified_agents(found: dict[str, Json]) -> list[str]:
    """Return the names of the alive agents that have no certificate, given the response of /v1/operator/tls."""
    members = rows_of(found["Members"])
    return [str(one["Node"]) for one in members if one["Speaks"] != "certified" and one["Status"] == "alive"]


def acl_summary(mode: dict[str, Json]) -> str:
    """Describe whether ACLs are enforced and, if not, which command enforces them.

    `mode` is the response of /v1/acl/mode.
    """
    if mode["Mode"] == "off":
        return "ACLs are off: whoever reaches an agent's HTTP API may do anything. `mesh secure` turns them on."
    if mode["Mode"] == "warn":
        return "ACLs are in warn mode and NOT enforced yet. Review `mesh acl suggest`, then run `mesh acl mode deny`."
    if mode["DefaultPolicy"] == "allow":
        return "ACLs are on, but the default policy allows every caller. Run `mesh acl mode -default-policy=deny`."
    return "ACLs are enforced. Default policy: deny."


@click.command("status")
@api_flags
@format_flag
def status(*, output_format: str, **_: object) -> None:
    """Show which agents have a certificate, and whether certificates are required."""
    api = connect()
    found = api.get(TLS)
    if output_format == "json":
        print_json(found)
        return
    assert isinstance(found, dict)
    members = rows_of(found["Members"])
    print_table(
        ["Node", "Role", "Status", "TLS", "DC"],
        [[str(one[name]) for name in ("Node", "Role", "Status", "Speaks", "Datacenter")] for one in members],
    )
    waiting = uncertified_agents(found)
    click.echo()
    if found["Required"]:
        click.echo("Certificates are required: agents without one are rejected.")
    elif waiting:
        click.echo(f"{found['Open']}.")
        click.echo(f"Not ready: {len(waiting)} agents have no certificate yet. Run `mesh check` on their hosts.")
    else:
        click.echo(f"{found['Open']}.")
    if isinstance(mode := api.aside(ACL_MODE), dict):
        click.echo(acl_summary(mode))
    if found["Revoked"]:
        click.echo(f"Revoked: {_format_list(found['Revoked'])}")


def _format_list(value: Json) -> str:
    return ", ".join(map(str, value)) if isinstance(value, Iterable) else ""


@click.command("require", cls=GoCommand)
@click.option("-force", is_flag=True, help="Proceed even if some agents have no certificate. They are disconnected.")
@click.option(
    "-clients-by-token",
    is_flag=True,
    default=None,
    help="Admit new clients only with a join token. With =false, the gossip key is enough. [default: unchanged]",
)
@yes_flag
@api_flags
def require(*, force: bool, clients_by_token: bool | None = None, **_: object) -> None:
    """Require a certificate from every agent, and reject those without one. `mesh tls prefer` reverts this."""
    clients: dict[str, Json] = {} if clients_by_token is None else {"ClientsByToken": clients_by_token}
    api = connect()
    confirm_cut(
        "Requiring certificates", ended_by_requirement(api, ends_client_key=bool(clients_by_token)), "Continue?"
    )
    api.put(TLS, body={"Required": True, "Force": force, **clients})
    click.echo("Agents without a certificate are now rejected. Add new hosts with `mesh join-token create`.")
    for entry in read_entries(api):
        if entry["Kind"] == "key":
            click.echo(
                f"The gossip key still admits {entry['Role']}s, until you run `mesh admission end {entry['ID']}`."
            )


@click.command("prefer")
@api_flags
def prefer(**_: object) -> None:
    """Accept agents without a certificate again, and admit every host. Needs acl:write as well as operator:write."""
    connect().put(TLS, body={"Required": False})
    click.echo("Agents without a certificate are accepted again.")


@click.command("rotate")
@click.option(
    "-forget", is_flag=True, help="Stop trusting the old CA once running agents have renewed. For a leaked key."
)
@yes_flag
@api_flags
def rotate(*, forget: bool, **_: object) -> None:
    """Rotate the CA for agent certificates. All agents renew their certificates immediately."""
    api = connect()
    tokens = [entry for entry in read_entries(api) if forget and entry["Kind"] == "token"]  # each names the old CA
    confirm_cut("Forgetting the old CA", [f"joining by {one['ID']}: {described(one)}" for one in tokens], "Continue?")
    api.put(f"{TLS}/rotate", {"forget": ""} if forget else None)
    result = "The old one is no longer trusted." if forget else "Agents are renewing their certificates."
    click.echo(f"The agent CA was rotated. {result}")


@click.command("revoke")
@click.argument("node")
@click.option(
    "-compromised",
    is_flag=True,
    help="Also end every admission entry that it could use again, rotate the service CA, and retire the old roots.",
)
@click.option("-keep-join-token", is_flag=True, hidden=True)  # the default
@yes_flag
@api_flags
def revoke(*, node: str, compromised: bool = False, keep_join_token: bool = False, **_: object) -> None:
    """Revoke a node's certificates, ACL tokens and admission, and remove it and its services from the catalog.

    To remove a host that you still trust, prefer `mesh leave` there, or `mesh force-leave` if it is gone.
    """
    api = connect()
    shared = [entry for entry in read_entries(api, node) if fold(entry["Node"]) != fold(node)]
    for entry in shared:
        entry["Admitted"] = [name for name in entry["Admitted"] if name != fold(node)]
    lines = [f"{entry['ID']} ({entry['Role']}): {described(entry)}" for entry in shared]
    tokens = rows_of(api.aside(TOKENS))
    if compromised and not keep_join_token:
        confirm_cut(f"Revoking {node}", [f"joining by {line}" for line in lines], "Revoke it?")
    params = ({"compromised": ""} if compromised else {}) | ({"keep-join-token": "true"} if keep_join_token else {})
    found = api.put(f"{TLS}/revoke/{segment(node)}", params)
    assert isinstance(found, dict)
    click.echo(f"The certificates of {node} are revoked. It needs a join token to rejoin.")
    if compromised:
        _replace_entries(api, shared, tokens)
    elif lines:
        click.echo(f"{node} could still join under another name, by these entries. `mesh admission end ID` ends one.")
        click.echo("".join(f"  {printable(line)}\n" for line in lines), nl=False)
    _print_possible_tokens([token for token in tokens if token.get("Admitted") != ["*"]], node)
    if not found["Required"]:
        click.echo("Certificates are not required, so the node can still join without one. Run `mesh tls require`.")
    elif found["GossipEncrypted"]:
        click.echo("The node also has the gossip key. Disconnect it, then replace the key: `mesh tls renew-secrets`.")
    members = api.aside("/v1/agent/members")
    if members and fold(node) not in {fold(str(one["Name"])) for one in rows_of(members)}:
        click.echo(f"Note: no current member is named {node}; check the name with `mesh members`", err=True)
    if not compromised:
        click.echo("Its services get no more calls. If it is not trusted, add -compromised to stop all their calls.")
        warn_of_valid_certificates(api)
        return
    try:
        api.attempt("PUT", f"{TLS}/rotate", {"services": ""})
    except CallFailed as error:
        api.fail(f"{error}\nThe node's services can still call others. Afterwards, run `mesh connect ca retire`.")
    click.echo("The service CA has a new root. All other services are renewing their certificates.")
    print_cut(RETIRING, retired_calls(api))  # a question would leave the node trusted
    retire_roots(api)
    click.echo(f"Also delete any ACL token that you have put on {node}.")


def _print_possible_tokens(tokens: list[dict[str, Json]], node: str) -> None:
    """Name the tokens that may have admitted a node, unless one has recorded it. An old token lacks that record."""
    if not any(isinstance(names := token.get("Admitted"), list) and fold(node) in names for token in tokens):
        for token in (token for token in tokens if fnmatchcase(fold(node), fold(str(token["Node"])))):
            advice = f"If {node} joined with it or has seen it, run `mesh join-token revoke {token['ID']}`"
            click.echo(f"Join token {token['ID']} still admits hosts. {advice}.")


def _replace_entries(api: Api, ended: list[Entry], tokens: list[dict[str, Json]]) -> None:
    """Create and print a join token in place of each shared entry on which other hosts depend."""
    wanted: dict[str, dict[str, Json]] = {}
    for token in (token for token in tokens if any(entry["ID"] == token["ID"] for entry in ended)):
        left_s = datetime.fromisoformat(str(token["ExpirationTime"])).timestamp() - time.time()
        limits = {name: token[name] for name in ("Role", "Node", "Replace", "Services")}
        wanted[str(token["ID"])] = limits | {"Uses": token["UsesLeft"], "TTL": f"{max(60, int(left_s))}s"}
    if used := [one["ID"] for one in ended if one["Kind"] != "token" and one["Role"] == "client" and one["Admitted"]]:
        wanted[" and ".join(used)] = _CLIENTS_TOKEN
    for replaced, body in wanted.items():
        try:
            made = api.attempt("PUT", TOKENS, body=body).json()
        except CallFailed as error:
            click.echo(f"Replace {replaced} with `mesh join-token create`. That failed here: {error}", err=True)
        else:
            click.echo(f"In place of {replaced}, give new hosts this join token until {made['ExpirationTime']}:")
            click.echo(f"  {made['Token']}")
    if ended:
        click.echo("`mesh admission list` shows the remaining ways to join.")


@click.group("join-token", cls=GoGroup)
def join_token() -> None:
    """Manage join tokens, which admit new hosts to the cluster: `mesh join TOKEN`."""


@join_token.command("create")
@click.option(
    "-role",
    type=click.Choice(["client", "server"]),
    default="client",
    show_default=True,
    help="The role of the new agent.",
)
@click.option("-ttl", default="", help="The token's lifetime, such as 2h. [default: 24h; for a server 1h]")
@click.option(
    "-uses",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="The number of hosts that can join with the token.",
)
@click.option("-node", default="", help="Admit only nodes with this name. * is a wildcard, as in web-*.")
@click.option("-replace", is_flag=True, help="With -node: allow the host to take over a node name that is in use.")
@click.option("-secondary", default="", metavar="DC", help="Admit this datacenter, by `mesh init -primary TOKEN`.")
@click.option("-kubernetes", default="", metavar="NAME", help="Print the `helm install` command for this cluster name.")
@click.option(
    "-services", multiple=True, metavar="NAMES", help="Grant each host these names, as in web,'shop*'. Needs acl:write."
)
@click.option(
    "-command",
    is_flag=True,
    help="Print the whole `mesh join` command, for root. `mesh agent -join-token` takes the token alone.",
)
@api_flags
@format_flag
def create(
    *,
    role: str,
    ttl: str,
    uses: int,
    node: str,
    output_format: str,
    replace: bool = False,
    services: tuple[str, ...] = (),
    command: bool = False,
    secondary: str = "",
    kubernetes: str = "",
    **_: object,
) -> None:
    """Create a join token and print it. It is shown only once."""
    if kubernetes:
        if role != "client" or ttl or uses > 1 or node or replace or services or secondary:
            raise click.UsageError("-kubernetes takes no -role, -ttl, -uses, -node, -replace, -services or -secondary")
        _print_install_command(kubernetes, output_format)
        return
    if secondary := secondary.lower():
        if not is_datacenter_name(secondary) or node or replace or uses > 1:
            raise click.UsageError("-secondary needs a datacenter's name, and takes no -node, -replace or -uses")
        role, node = "server", datacenter_pattern(secondary)
    wanted: dict[str, Json] = {"Role": role, "Uses": uses, "Node": node, **({"TTL": ttl} if ttl else {})}
    if services:
        wanted["Services"] = [name for names in services for name in names.split(",")]
    api = connect()
    try:
        credential = create_credential(api) if command and not secondary and shares_credential(api) else ""
    except CallFailed as error:
        api.fail(str(error))
    made = api.put(TOKENS, body=wanted | ({"Replace": True} if replace else {}))
    assert isinstance(made, dict)
    if command:
        made["Command"] = join_command(str(made["Token"]), credential)
    if command and secondary:
        made["Command"] = f"mesh init -datacenter {secondary} -primary {shlex.quote(str(made['Token']))}"
    if output_format == "json":
        print_json(made)
    else:
        click.echo(made["Command" if command else "Token"])


def _print_install_command(cluster_name: str, output_format: str) -> None:
    from agent.cli.setup.chart import install_command

    if not re.fullmatch("[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?", cluster_name):
        raise click.UsageError("-kubernetes needs a name for the cluster: up to 32 lowercase letters, digits and '-'")
    api = connect()
    try:
        made = install_command(api, cluster_name)
    except CallFailed as error:
        api.fail(str(error))
    if output_format == "json":
        print_json(made)
    else:
        click.echo(made["Command"])


@join_token.command("approve")
@click.option("-node", required=True, help="The name of the host that waits.")
@click.option("-key", required=True, help="The fingerprint of its key, from its own log or `mesh check`.")
@click.option(
    "-role",
    type=click.Choice(["client", "server"]),
    default="client",
    show_default=True,
    help="The role of the new agent. A server receives every secret.",
)
@api_flags
def approve(*, node: str, key: str, role: str, **_: object) -> None:
    """Admit a host that has asked to join by a seed address. It then joins by itself.

    The host's log and `mesh check` show this command. The approval is valid for a day.
    """
    api = connect()
    waiting = _tls_rows(api, "Waiting")  # first, because the approval ends the wait
    api.put(f"{TLS}/approve", body={"Node": node, "Role": role, "Key": key})
    if any((host["Node"], host["Role"], host["Key"]) == (node, role, key) for host in waiting):
        click.echo(f"{node} is approved as a {role}, and joins within seconds.")
        return
    click.echo(f"{node} is approved as a {role} for a day, but no host with this name, key and role is waiting.")
    for host in waiting:
        if host["Key"] == key or fold(str(host["Node"])) == fold(node):
            command = approval_command(str(host["Node"]), cast(AgentRole, host["Role"]), str(host["Key"]))
            click.echo(
                f"{host['Node']} at {host['Address']} is waiting. If its own log has this command, run: {command}"
            )


def _tls_rows(api: Api, field: str) -> list[dict[str, Json]]:
    found = api.aside(TLS)
    return rows_of(found.get(field)) if isinstance(found, dict) else []


@join_token.command("list")
@api_flags
@format_flag
def list_tokens(*, output_format: str, **_: object) -> None:
    """List the valid join tokens, without their secrets. A second table has the approvals that are not used yet."""
    api = connect()
    found = api.get(TOKENS)
    if output_format == "json":
        print_json(found)
        return
    names = ("ID", "Role", "Node", "UsesLeft", "ExpirationTime")
    rows = [[*(str(one[name]) for name in names), "yes" if one.get("Replace") else "no"] for one in rows_of(found)]
    print_table(["ID", "Role", "Node", "Uses Left", "Expires", "Replace"], rows)
    if approvals := _tls_rows(api, "Approvals"):
        click.echo()
        rows = [[str(one[name]) for name in ("Node", "Role", "Key", "ExpirationTime")] for one in approvals]
        print_table(["Approved Node", "Role", "Key", "Expires"], rows)


@join_token.command("revoke")
@click.argument("token_id", metavar="ID")
@api_flags
def revoke_token(*, token_id: str, **_: object) -> None:
    """Revoke a join token. Hosts that already joined with it stay in the cluster."""
    connect().delete(f"{TOKENS}/{segment(token_id)}")
    click.echo(f"Join token {token_id} is revoked.")
