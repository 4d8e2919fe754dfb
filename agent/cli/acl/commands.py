"""`mesh acl`: the ACL mode, bootstrapping, agent tokens and `grant`. Other modules define the subgroups."""

from typing import TYPE_CHECKING, cast, get_args

import click

from agent.cli.acl.enforcement import confirm_enforcement
from agent.cli.acl.grants import resolve_id_prefix
from agent.cli.acl.host_tokens import host_tokens
from agent.cli.acl.methods import auth_method, binding_rule
from agent.cli.acl.output import Row, print_token, row_of, rows_of, show
from agent.cli.acl.policies import policy, role, templated_policy
from agent.cli.acl.suggestions import suggest
from agent.cli.acl.tokens import ANONYMOUS, token
from agent.cli.common.client import Api, connect
from agent.cli.common.flags import FreeCommand, GoGroup, api_flags, format_flag
from agent.cli.common.input_errors import input_errors
from agent.cli.common.live_calls import yes_flag
from agent.cli.common.output import print_json
from agent.cli.security.agent_tls import ACL_MODE, acl_summary
from agent.cli.setup.owners import adopt_running
from agent.common.http.api_basics import segment
from agent.common.parsing.secret_files import read_secret

if TYPE_CHECKING:
    from mesh.model.security.acl import Rule

_TYPES = ("default", "agent", "recovery", "dns", "replication", "config_file_service_registration")


@click.group(cls=GoGroup)
def acl() -> None:
    """Manage ACLs: tokens, policies, roles, auth methods and the enforcement mode."""


for _group in (token, policy, role, auth_method, binding_rule, templated_policy, suggest, host_tokens):
    acl.add_command(_group)


@acl.command()
@click.argument("file", default="")
@api_flags
@format_flag
def bootstrap(*, file: str, output_format: str, **_: object) -> None:
    """Create the initial management token. This works only once.

    To choose the token's secret, pass it in FILE (`-` for standard input).
    """
    api = connect()
    with input_errors():
        secret = read_secret(file) if file else ""
    body: Row = {"BootstrapSecret": secret} if secret else {}
    show(api.put("/v1/acl/bootstrap", body=body), output_format, print_token)


@acl.command("set-agent-token")
@click.argument("kind", metavar="TYPE", type=click.Choice(_TYPES))
@click.argument("secret", metavar="TOKEN")
@api_flags
def set_agent_token(*, kind: str, secret: str, **_: object) -> None:
    """Set one of an agent's own ACL tokens. The `default` token is used for requests without a token."""
    name = "agent_recovery" if kind == "recovery" else kind
    connect().put(f"/v1/agent/token/{name}", body={"Token": secret})
    click.echo(f'ACL token "{kind}" set successfully')


@acl.command(cls=FreeCommand)
@click.argument("mode", default="", type=click.Choice(["", "off", "warn", "deny"]), metavar="[off|warn|deny]")
@click.option(
    "-default-policy",
    type=click.Choice(["allow", "deny"]),
    help="Allow or deny requests that match none of their token's ACL rules.",
)
@yes_flag
@api_flags
@format_flag
def mode(*, mode: str, default_policy: str | None, output_format: str, **_: object) -> None:
    """Show or change the cluster's ACL mode.

    `deny` enforces ACLs. `warn` allows everything except snapshots and ACL management, and records the requests that
    `deny` would reject; see `mesh acl suggest`.

    Before it enforces ACLs, the command lists what that cuts, and asks on a terminal. Each host keeps its services.
    """
    api = connect()
    found = row_of(api.get(ACL_MODE))
    is_enforced = (found["Mode"], found["DefaultPolicy"]) == ("deny", "deny")
    if (mode or default_policy) and (mode or found["Mode"]) == "deny" and default_policy != "allow" and not is_enforced:
        confirm_enforcement(api, found)
        adopt_running(api, err=True)
    if mode or default_policy:
        found = row_of(api.put(ACL_MODE, body={"Mode": mode, "DefaultPolicy": default_policy or ""}))
    if output_format == "json":
        print_json(found)
        return
    click.echo(f"{found['Mode']}, default policy: {found['DefaultPolicy']}")
    click.echo(acl_summary(found), err=True)
    if mode == "deny":
        click.echo("Calls between services are not affected: `default_intention_policy` sets their default.", err=True)


@acl.command(cls=FreeCommand)
@click.argument("accessor")
@click.argument("permission", metavar="RESOURCE:LEVEL")
@click.argument("name", default="")
@click.option("-prefix", is_flag=True, help="Match every name that starts with NAME, or all names if NAME is omitted.")
@api_flags
def grant(*, accessor: str, permission: str, name: str, prefix: bool, **_: object) -> None:
    """Give the token with the ID ACCESSOR (or `anonymous`) one more permission, such as `service:write web`.

    The rule goes into the token's own policy, granted-ACCESSOR, and replaces that policy's rule for the same name.
    It combines with other policies' rules for the same name: deny beats write, write beats list, list beats read.

    To let a host run a service, prefer `mesh service grant`. To let a person call one, use `mesh user add`.
    """
    from agent.common.definitions.acl_rules import policy_rules
    from mesh.acl.authorizer import RESOURCES, WITHOUT_NAMES
    from mesh.acl.text import rules_text
    from mesh.errors import Refused
    from mesh.model.security.acl import Level, Rule

    resource, level = f"{permission}:".split(":")[:2]
    if resource not in RESOURCES or level not in get_args(Level):
        raise click.BadParameter(
            f"{permission!r} is not a permission such as service:write", param_hint="RESOURCE:LEVEL"
        )
    if not name and not prefix and resource not in WITHOUT_NAMES:
        raise click.UsageError(f"specify the NAME of the {resource}, or use -prefix to match all names")
    api = connect()
    accessor = ANONYMOUS if accessor == "anonymous" else resolve_id_prefix(api, "token", accessor, field="AccessorID")
    holder = row_of(api.get(f"/v1/acl/token/{segment(accessor)}"))
    policy_name = f"granted-{accessor}"
    old = api.get_or_none(f"/v1/acl/policy/name/{policy_name}")
    rule = Rule(resource, name, prefix, cast(Level, level))
    try:
        before = policy_rules(str(row_of(old)["Rules"])) if old else ()
        text = rules_text([one for one in before if one[:3] != rule[:3]] + [rule])
        policy_rules(text)
    except Refused as error:
        api.fail(str(error))
    _put_policy(api, old, policy_name, text)
    links = rows_of(holder.get("Policies") or [])
    if policy_name not in (link["Name"] for link in links):
        api.put(f"/v1/acl/token/{segment(accessor)}", body=holder | {"Policies": [*links, {"Name": policy_name}]})
    if level != "deny":
        _fail_if_denied(api, accessor, rule)
    click.echo(f"{accessor} has {permission}{f' on {name!r}' if name else ''} through its policy {policy_name}.")


def _fail_if_denied(api: Api, accessor: str, rule: Rule) -> None:
    """Exit with an error if the newly granted `rule` has no effect, because another policy of the token denies it."""
    from agent.common.definitions.acl_rules import policy_rules

    expanded = row_of(api.get(f"/v1/acl/token/{segment(accessor)}", {"expanded": "true"}))
    for row in rows_of(expanded.get("ExpandedPolicies") or []):
        if not row.get("Datacenters") and rule._replace(level="deny") in policy_rules(str(row["Rules"])):
            api.fail(
                f"the rule was added but has no effect: policy {row['Name']} of token {accessor} denies the same "
                "name, and deny takes precedence. Change that policy, or remove it from the token"
            )


def _put_policy(api: Api, old: object, name: str, text: str) -> None:
    body: Row = {"Name": name, "Description": "Rules added by `mesh acl grant`", "Rules": text}
    path = f"/v1/acl/policy/{row_of(old)['ID']}" if isinstance(old, dict) else "/v1/acl/policy"
    api.put(path, body=body)
