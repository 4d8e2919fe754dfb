"""`mesh acl policy`, `role` and `templated-policy`."""

from collections.abc import Callable

import click

from agent.cli.acl.grants import grant_fields, grant_flags, merge_grants, resolve_id_prefix
from agent.cli.acl.output import Row, print_entry, print_policy, print_role, row_of, show, show_all
from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.output import print_json
from agent.cli.common.value_file import read_text_argument
from agent.common.http.api_basics import segment

_meta = click.option("-meta", is_flag=True, help="Also show the hash and the Raft indexes.")
_id = click.option("-id", "row_id", default="", help="The ID of the policy or role, or a unique prefix of the ID.")
_name = click.option("-name", default="", help="The name of the policy or role.")
_no_merge = click.option(
    "-no-merge", is_flag=True, help="Clear the fields that are not set by a flag, instead of keeping their values."
)
_rules = click.option("-rules", help="The rules: a string, @FILE, or - for standard input.")
_datacenters = click.option(
    "-valid-datacenter", multiple=True, help="Limit the policy to this datacenter. May be repeated."
)


@click.group(cls=GoGroup)
def policy() -> None:
    """Manage ACL policies, which are named sets of rules."""


@click.group(cls=GoGroup)
def role() -> None:
    """Manage ACL roles, which are named sets of policies and identities."""


@click.group("templated-policy", cls=GoGroup)
def templated_policy() -> None:
    """Show the built-in policy templates."""


def _fetch_or_exit(api: Api, kind: str, row_id: str, name: str) -> Row:
    """Fetch a policy or role by ID or name. Exit if it does not exist."""
    if bool(row_id) == bool(name):
        raise click.UsageError(f"specify the {kind} with either -id or -name")
    path = f"name/{segment(name)}" if name else segment(resolve_id_prefix(api, kind, row_id))
    return row_of(api.get(f"/v1/acl/{kind}/{path}"))


def _delete(kind: str, row_id: str, name: str) -> None:
    api = connect()
    found = _fetch_or_exit(api, kind, row_id, name)
    api.delete(f"/v1/acl/{kind}/{found['ID']}")
    click.echo(f'{kind.title()} "{found["ID"]}" deleted successfully')


def _text(api: Api, rules: str) -> Json:
    """Return the text of the policy rules that -rules specifies: a string, `@FILE`, or `-` for standard input.

    Exit with an error if the rules are invalid. Print a note for each rule that is probably a mistake.
    """
    from agent.common.definitions.acl_rules import policy_rules
    from mesh.acl.rules import rule_warnings
    from mesh.errors import Refused

    try:
        text = read_text_argument(api, rules)
        for oddity in rule_warnings(policy_rules(text)):
            click.echo(f"Warning: {oddity}", err=True)
    except (Refused, ValueError) as error:
        api.fail(str(error))
    return text


# -- policies


@policy.command("create")
@click.option("-name", required=True, help="The policy's name.")
@click.option("-description", default="", help="A description of the policy.")
@_rules
@_datacenters
@_meta
@api_flags
@format_flag
def create_policy(
    *,
    name: str,
    description: str,
    rules: str | None,
    valid_datacenter: tuple[str, ...],
    output_format: str,
    **_: object,
) -> None:
    """Create a policy."""
    api = connect()
    body: Row = {"Name": name, "Description": description, "Datacenters": list(valid_datacenter)}
    body |= {} if rules is None else {"Rules": _text(api, rules)}
    show(api.put("/v1/acl/policy", body=body), output_format, print_policy)


@policy.command("list")
@_meta
@api_flags
@format_flag
def list_policies(*, output_format: str, **_: object) -> None:
    """List all policies."""
    show_all(connect().get("/v1/acl/policies"), output_format, print_entry)


@policy.command("read")
@_id
@_name
@_meta
@api_flags
@format_flag
def read_policy(*, row_id: str, name: str, output_format: str, **_: object) -> None:
    """Show a policy."""
    show(_fetch_or_exit(connect(), "policy", row_id, name), output_format, print_policy)


@policy.command("update")
@_id
@click.option("-name", default="", help="The policy's name. With -id, its new name.")
@click.option("-description", help="A description of the policy.")
@_rules
@_datacenters
@_no_merge
@_meta
@api_flags
@format_flag
def update_policy(
    *,
    row_id: str,
    name: str,
    description: str | None,
    rules: str | None,
    valid_datacenter: tuple[str, ...],
    no_merge: bool,
    output_format: str,
    **_: object,
) -> None:
    """Update a policy. Fields without a flag are unchanged."""
    api = connect()
    old = _fetch_or_exit(api, "policy", row_id, "" if row_id else name)
    body: Row = {"Name": old["Name"]} if no_merge else dict(old)
    body |= {"Name": name} if name else {}
    body |= {} if description is None else {"Description": description}
    body |= {} if rules is None else {"Rules": _text(api, rules)}
    body |= {"Datacenters": list(valid_datacenter)} if valid_datacenter else {}
    show(api.put(f"/v1/acl/policy/{old['ID']}", body=body), output_format, print_policy)


@policy.command("delete")
@_id
@_name
@api_flags
def delete_policy(*, row_id: str, name: str, **_: object) -> None:
    """Delete a policy. Tokens and roles lose its permissions."""
    _delete("policy", row_id, name)


# -- roles


@role.command("create")
@click.option("-name", required=True, help="The role's name.")
@click.option("-description", default="", help="A description of the role.")
@grant_flags(roles=False)
@_meta
@api_flags
@format_flag
def create_role(*, name: str, description: str, output_format: str, **given: object) -> None:
    """Create a role."""
    api = connect()
    body: Row = {"Name": name, "Description": description}
    show(api.put("/v1/acl/role", body=body | grant_fields(api, given)), output_format, print_role)


@role.command("list")
@_meta
@api_flags
@format_flag
def list_roles(*, output_format: str, **_: object) -> None:
    """List all roles."""
    show_all(connect().get("/v1/acl/roles"), output_format, print_entry)


@role.command("read")
@_id
@_name
@_meta
@api_flags
@format_flag
def read_role(*, row_id: str, name: str, output_format: str, **_: object) -> None:
    """Show a role."""
    show(_fetch_or_exit(connect(), "role", row_id, name), output_format, print_role)


@role.command("update")
@_id
@click.option("-name", default="", help="The role's name. With -id, its new name.")
@click.option("-description", help="A description of the role.")
@grant_flags(roles=False)
@_no_merge
@_meta
@api_flags
@format_flag
def update_role(
    *, row_id: str, name: str, description: str | None, no_merge: bool, output_format: str, **given: object
) -> None:
    """Update a role. Policies and identities are added to the existing ones, unless -no-merge is set."""
    api = connect()
    old = _fetch_or_exit(api, "role", row_id, "" if row_id else name)
    gives = grant_fields(api, given)
    body = {"Name": old["Name"]} | gives if no_merge else old | merge_grants(old, gives)
    body |= {"Name": name} if name else {}
    body |= {} if description is None else {"Description": description}
    show(api.put(f"/v1/acl/role/{old['ID']}", body=body), output_format, print_role)


@role.command("delete")
@_id
@_name
@api_flags
def delete_role(*, row_id: str, name: str, **_: object) -> None:
    """Delete a role. Tokens lose its permissions."""
    _delete("role", row_id, name)


# -- templated policies


@templated_policy.command("list")
@api_flags
@format_flag
def list_templates(*, output_format: str, **_: object) -> None:
    """List the names of the policy templates."""
    found = connect().get("/v1/acl/templated-policies")
    if output_format == "json":
        print_json(found)
        return
    for name in row_of(found):
        click.echo(name)


@templated_policy.command("read")
@click.option("-name", required=True, help="The template's name, such as builtin/service.")
@api_flags
@format_flag
def read_template(*, name: str, output_format: str, **_: object) -> None:
    """Show a policy template and its variables."""
    show(connect().get(f"/v1/acl/templated-policy/name/{name}"), output_format, _print_template)


def _print_template(template: Row) -> None:
    click.echo(f"Name:            {template['TemplateName']}\nDescription:     {template['Description']}")
    if template["Schema"]:
        usage = f"mesh acl token create -templated-policy {template['TemplateName']} -var name:NAME"
        click.echo(f"Input variables: name\nExample usage:   {usage}")
    click.echo(f"\n{template['Template']}", nl=False)


@templated_policy.command("preview")
@click.option("-name", default="", help="The template's name, such as builtin/service.")
@click.option("-var", "variables", multiple=True, help="A template variable, as name:VALUE.")
@click.option("-file", "templated_policy_file", default="", help="A file with the templated policies to preview.")
@api_flags
@format_flag
def preview_template(*, name: str, output_format: str, **given: object) -> None:
    """Show the policy that a template produces for the given variables."""
    api = connect()
    if bool(name) == bool(given["templated_policy_file"]):
        raise click.UsageError("specify the template with either -name or -file")
    meant = grant_fields(api, {"templated_policy": (name,) if name else (), **given})["TemplatedPolicies"]
    for item in meant if isinstance(meant, list) else []:
        template = row_of(item)
        variables = template.get("TemplateVariables") or {}
        found = api.call("POST", f"/v1/acl/templated-policy/preview/{template['TemplateName']}", body=variables)
        printer: Callable[[Row], None] = print_policy
        show(found.json(), output_format, printer)
