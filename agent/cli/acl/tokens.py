"""`mesh acl token`."""

import click

from agent.cli.acl.grants import grant_fields, grant_flags, merge_grants, resolve_id_prefix
from agent.cli.acl.output import Row, print_token, row_of, rows_of, show, show_all
from agent.cli.common import installation
from agent.cli.common.client import Api, connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.common.http.api_basics import segment

ANONYMOUS = "00000000-0000-0000-0000-000000000002"
_MANAGEMENT_POLICY = "00000000-0000-0000-0000-000000000001"
_PATH = "/v1/acl/token"
_MANAGEMENT = ("Initial Management Token", "Bootstrap Token (Global Management)")  # as the leader describes them

_accessor = click.option(
    "-accessor-id", "-id", "accessor", default="", help="The token's accessor ID, or a unique prefix of it."
)
_meta = click.option("-meta", is_flag=True, help="Also show the hash and the Raft indexes.")


@click.group(cls=GoGroup)
def token() -> None:
    """Manage ACL tokens."""


def _full_accessor(api: Api, accessor: str) -> str:
    if not accessor:
        raise click.UsageError("specify the token with -accessor-id")
    return ANONYMOUS if accessor == "anonymous" else resolve_id_prefix(api, "token", accessor, field="AccessorID")


@token.command()
@click.option("-accessor", default="", help="Use this UUID as the accessor ID.")
@click.option("-secret", default="", help="Use this UUID as the secret ID.")
@click.option("-description", default="", help="A description of the token.")
@click.option("-expires-ttl", default="", help="The token's lifetime, such as 24h.")
@click.option("-local", is_flag=True, help="Create a token that is valid only in this datacenter.")
@grant_flags(roles=True)
@_meta
@api_flags
@format_flag
def create(
    *, accessor: str, secret: str, description: str, expires_ttl: str, local: bool, output_format: str, **given: object
) -> None:
    """Create a token with the given policies, roles and identities."""
    api = connect()
    gives = grant_fields(api, given)
    if not any(gives.values()):
        raise click.UsageError("a token needs at least one policy, role or identity; see -policy-name")
    body: Row = {"AccessorID": accessor, "SecretID": secret, "Description": description, "Local": local}
    body |= {"ExpirationTTL": expires_ttl} if expires_ttl else {}
    show(api.put(_PATH, body=body | gives), output_format, print_token)


@token.command("list")
@_meta
@api_flags
@format_flag
def list_(*, output_format: str, **_: object) -> None:
    """List all tokens."""
    show_all(connect().get(f"{_PATH}s"), output_format, print_token)


@token.command()
@_accessor
@click.option("-self", "own", is_flag=True, help="Show the token that this command uses.")
@click.option("-expanded", is_flag=True, help="Include the rules of the token's policies, and print JSON.")
@_meta
@api_flags
@format_flag
def read(*, accessor: str, own: bool, expanded: bool, output_format: str, **_: object) -> None:
    """Show a token."""
    api = connect()
    path = f"{_PATH}/self" if own else f"{_PATH}/{segment(_full_accessor(api, accessor))}"
    params = {"expanded": "true"} if expanded else None
    show(api.get(path, params), "json" if expanded else output_format, print_token)


@token.command()
@_accessor
@click.option("-description", help="A description of the token.")
@grant_flags(roles=True, append=True)
@click.option("-merge-policies", is_flag=True, help="Keep the token's existing policies.")
@click.option("-merge-roles", is_flag=True, help="Keep the token's existing roles.")
@click.option("-merge-service-identities", is_flag=True, help="Keep the token's existing service identities.")
@click.option("-merge-node-identities", is_flag=True, help="Keep the token's existing node identities.")
@_meta
@api_flags
@format_flag
def update(*, accessor: str, description: str | None, output_format: str, **given: object) -> None:
    """Update a token. Policy, role and identity flags replace the current values; -append-* flags add to them."""
    api = connect()
    path = f"{_PATH}/{segment(_full_accessor(api, accessor))}"
    old = row_of(api.get(path))
    replaced, more = grant_fields(api, given), grant_fields(api, given, append=True)
    merged = {
        "Policies": "merge_policies",
        "Roles": "merge_roles",
        "ServiceIdentities": "merge_service_identities",
        "NodeIdentities": "merge_node_identities",
    }
    more |= {field: replaced.pop(field) for field, flag in merged.items() if given[flag] and field in replaced}
    body = old | replaced | merge_grants(old, more)
    body |= {} if description is None else {"Description": description}
    show(api.put(path, body=body), output_format, print_token)


@token.command()
@_accessor
@click.option("-description", default="", help="A description of the new token.")
@_meta
@api_flags
@format_flag
def clone(*, accessor: str, description: str, output_format: str, **_: object) -> None:
    """Create a new token with the same permissions."""
    api = connect()
    found = api.put(f"{_PATH}/{segment(_full_accessor(api, accessor))}/clone", body={"Description": description})
    show(found, output_format, print_token)


@token.command()
@_accessor
@api_flags
def delete(*, accessor: str, **_: object) -> None:
    """Delete a token, which revokes it."""
    api = connect()
    accessor = _full_accessor(api, accessor)
    api.delete(f"{_PATH}/{segment(accessor)}")
    click.echo(f'Token "{accessor}" deleted successfully')


@token.command("reset-management")
@api_flags
@format_flag
def reset_management(*, output_format: str, **_: object) -> None:
    """Replace the management token of `mesh init` or `mesh acl bootstrap`, and print the new one.

    Run it as root on a server of the primary datacenter. The old token stops working.
    """
    api = connect()
    former = [one for one in rows_of(api.get(f"{_PATH}s")) if one["Description"] in _MANAGEMENT]
    is_stored = api.is_here and installation.stored_token() in (one.get("SecretID") for one in former)
    created = row_of(api.put(_PATH, body={"Description": _MANAGEMENT[0], "Policies": [{"ID": _MANAGEMENT_POLICY}]}))
    show(created, output_format, print_token)
    api.use_token(str(created["SecretID"]))
    for one in former:
        api.delete(f"{_PATH}/{one['AccessorID']}")
        click.echo(f"The former management token, {one['AccessorID']}, is deleted.", err=True)
    if is_stored:
        installation.CREDENTIAL.write_text(f"{created['SecretID']}\n")
