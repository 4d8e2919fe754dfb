"""`mesh acl auth-method` and `mesh acl binding-rule`."""

from typing import cast

import click

from agent.cli.acl.grants import resolve_id_prefix
from agent.cli.acl.output import Row, print_entry, print_method, print_rule, row_of, show, show_all
from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.input_errors import input_errors
from agent.cli.common.value_file import read_value
from agent.common.http.api_basics import segment
from agent.common.parsing.pem_files import read_certificates
from agent.common.parsing.secret_files import read_secret

_METHOD, _RULE = "/v1/acl/auth-method", "/v1/acl/binding-rule"
_meta = click.option("-meta", is_flag=True, help="Also show the Raft indexes.")
_id = click.option("-id", "rule_id", required=True, help="The rule's ID, or a unique prefix of it.")


@click.group("auth-method", cls=GoGroup)
def auth_method() -> None:
    """Manage auth methods."""


@click.group("binding-rule", cls=GoGroup)
def binding_rule() -> None:
    """Manage binding rules."""


def _method_flags(function: click.decorators.FC) -> click.decorators.FC:
    for option in (
        click.option(
            "-kubernetes-service-account-jwt", help="For type kubernetes: the service account JWT that agents use."
        ),
        click.option("-kubernetes-ca-cert", help="For type kubernetes: the API server's CA, as PEM or @FILE."),
        click.option("-kubernetes-host", help="For type kubernetes: the API server's URL."),
        click.option(
            "-config", help="The method's configuration in JSON or HCL: a string, @FILE, or - for standard input."
        ),
        click.option(
            "-token-locality",
            type=click.Choice(["local", "global"]),
            help="Create tokens that are valid in this datacenter only (local) or in all datacenters (global).",
        ),
        click.option("-max-token-ttl", help="Lifetime of the tokens that the auth method creates, such as 24h."),
        click.option("-display-name", help="A human-readable name."),
        click.option("-description", help="A description of the auth method."),
        click.option("-name", required=True, help="The method's name."),
    ):
        function = option(function)
    return function


def _body(api: Api, given: dict[str, object], old: Row) -> Row:
    names = {
        "description": "Description",
        "display_name": "DisplayName",
        "max_token_ttl": "MaxTokenTTL",
        "token_locality": "TokenLocality",
    }
    body = old | {field: str(given[name]) for name, field in names.items() if given[name] is not None}
    config = row_of(old.get("Config") or {})
    if given["config"] is not None:
        text = str(given["config"])
        is_file = text == "-" or text.startswith("@")
        config = row_of(read_value(api, text.removeprefix("@"))) if is_file else _inline(api, text)
    for name, field, read in (
        ("kubernetes_host", "Host", read_secret),
        ("kubernetes_ca_cert", "CACert", read_certificates),
        ("kubernetes_service_account_jwt", "ServiceAccountJWT", read_secret),
    ):
        if given[name] is not None:
            text = str(given[name])
            with input_errors():
                value = read(text.removeprefix("@")) if text == "-" or text.startswith("@") else text
            config = config | {field: value.strip()}
    return body | {"Config": config}


def _inline(api: Api, text: str) -> Row:
    from agent.common.config.documents import read_value as parse
    from mesh.errors import ConfigError

    try:
        return row_of(cast(Json, parse(text.encode(), "-config", "hcl")))
    except ConfigError as error:
        api.fail(str(error))


@auth_method.command("create")
@click.option("-type", "kind", required=True, help="The auth method's type: `jwt`, `kubernetes` or `oidc`.")
@_method_flags
@_meta
@api_flags
@format_flag
def create_method(*, kind: str, name: str, output_format: str, **given: object) -> None:
    """Create an auth method."""
    api = connect()
    show(api.put(_METHOD, body=_body(api, given, {"Name": name, "Type": kind})), output_format, print_method)


@auth_method.command("list")
@_meta
@api_flags
@format_flag
def list_methods(*, output_format: str, **_: object) -> None:
    """List all auth methods."""
    show_all(connect().get(f"{_METHOD}s"), output_format, print_entry)


@auth_method.command("read")
@click.option("-name", required=True, help="The method's name.")
@_meta
@api_flags
@format_flag
def read_method(*, name: str, output_format: str, **_: object) -> None:
    """Show an auth method."""
    show(connect().get(f"{_METHOD}/{segment(name)}"), output_format, print_method)


@auth_method.command("update")
@_method_flags
@_meta
@api_flags
@format_flag
def update_method(*, name: str, output_format: str, **given: object) -> None:
    """Update an auth method. Fields without a flag are unchanged."""
    api = connect()
    path = f"{_METHOD}/{segment(name)}"
    show(api.put(path, body=_body(api, given, row_of(api.get(path)))), output_format, print_method)


@auth_method.command("delete")
@click.option("-name", required=True, help="The method's name.")
@api_flags
def delete_method(*, name: str, **_: object) -> None:
    """Delete an auth method, its binding rules and its tokens."""
    connect().delete(f"{_METHOD}/{segment(name)}")
    click.echo(f'Auth-method "{name}" deleted successfully')


def _rule_flags(function: click.decorators.FC) -> click.decorators.FC:
    for option in (
        click.option(
            "-bind-vars", multiple=True, help="A variable of the templated policy, as name=VALUE. May be repeated."
        ),
        click.option("-bind-name", help="The name to bind to. May contain login attributes such as ${value.x}."),
        click.option(
            "-bind-type",
            help="The kind of binding: `service`, `node`, `role`, `policy`, `templated-policy`, `user` or `group`.",
        ),
        click.option(
            "-selector",
            help="A filter expression that selects the logins to which the rule applies. If empty, it applies to all.",
        ),
        click.option("-description", help="A description of the binding rule."),
    ):
        function = option(function)
    return function


def _rule_body(given: dict[str, object], old: Row) -> Row:
    names = {"description": "Description", "selector": "Selector", "bind_type": "BindType", "bind_name": "BindName"}
    body = old | {field: str(given[name]) for name, field in names.items() if given[name] is not None}
    variables = given["bind_vars"]
    assert isinstance(variables, tuple)
    return body | ({"BindVars": dict(str(one).partition("=")[::2] for one in variables)} if variables else {})


@binding_rule.command("create")
@click.option("-method", required=True, help="The auth method's name.")
@_rule_flags
@_meta
@api_flags
@format_flag
def create_rule(*, method: str, output_format: str, **given: object) -> None:
    """Create a binding rule."""
    show(connect().put(_RULE, body=_rule_body(given, {"AuthMethod": method})), output_format, print_rule)


@binding_rule.command("list")
@click.option("-method", default="", help="List only the rules of this auth method.")
@_meta
@api_flags
@format_flag
def list_rules(*, method: str, output_format: str, **_: object) -> None:
    """List binding rules."""
    show_all(connect().get(f"{_RULE}s", {"authmethod": method} if method else None), output_format, print_rule)


@binding_rule.command("read")
@_id
@_meta
@api_flags
@format_flag
def read_rule(*, rule_id: str, output_format: str, **_: object) -> None:
    """Show a binding rule."""
    api = connect()
    show(api.get(f"{_RULE}/{resolve_id_prefix(api, 'binding-rule', rule_id)}"), output_format, print_rule)


@binding_rule.command("update")
@_id
@_rule_flags
@_meta
@api_flags
@format_flag
def update_rule(*, rule_id: str, output_format: str, **given: object) -> None:
    """Update a binding rule. Fields without a flag are unchanged."""
    api = connect()
    path = f"{_RULE}/{resolve_id_prefix(api, 'binding-rule', rule_id)}"
    show(api.put(path, body=_rule_body(given, row_of(api.get(path)))), output_format, print_rule)


@binding_rule.command("delete")
@_id
@api_flags
def delete_rule(*, rule_id: str, **_: object) -> None:
    """Delete a binding rule."""
    api = connect()
    rule_id = resolve_id_prefix(api, "binding-rule", rule_id)
    api.delete(f"{_RULE}/{rule_id}")
    click.echo(f'Binding rule "{rule_id}" deleted successfully')
