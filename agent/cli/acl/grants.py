"""The flags that attach policies, roles and identities to tokens and roles, and their JSON form."""

from collections.abc import Callable, Iterable, Sequence

import click

from agent.cli.acl.output import Row, row_of, rows_of
from agent.cli.acl.ready_roles import READY_ROLES, create_missing_roles
from agent.cli.common.client import Api, CallFailed, Json
from agent.cli.common.value_file import read_value

_LINKS = {"policy": "Policies", "role": "Roles"}
_FLAGS = {
    "policy-id": "ID of a policy, or a unique prefix of it.",
    "policy-name": "Name of a policy.",
    "role-id": "ID of a role, or a unique prefix of it.",
    "role-name": f"Name of a role, such as the ready-made {', '.join(READY_ROLES)}.",
    "service-identity": "Service identity, as SERVICE or SERVICE:DC1,DC2. Grants what the service needs.",
    "node-identity": "Node identity, as NODE:DC. Grants the permissions that the node's agent needs.",
    "templated-policy": "Name of a templated policy, such as builtin/dns. Set its variables with -var.",
}


def grant_flags[F: Callable[..., object]](*, roles: bool, append: bool = False) -> Callable[[F], F]:
    """Return a decorator that adds the flags for attaching policies and identities to a token or role.

    If `roles` is true, the flags for attaching roles are included. If `append` is true, each flag also gets an
    -append-* variant, which keeps what is already attached.
    """

    def add(function: F) -> F:
        function = click.option(
            "-templated-policy-file", default="", help="Attach the templated policies in this file."
        )(function)
        function = click.option(
            "-var", "variables", multiple=True, help="A variable for -templated-policy, as name:VALUE."
        )(function)
        for name, text in reversed(_FLAGS.items()):
            if name.startswith("role") and not roles:
                continue
            if append:
                more = f"Like -{name}, but keeps the existing ones."
                function = click.option(f"-append-{name}", multiple=True, help=more)(function)
            function = click.option(f"-{name}", multiple=True, help=f"{text} May be repeated.")(function)
        return function

    return add


def grant_fields(api: Api, flags: dict[str, object], *, append: bool = False) -> Row:
    """Convert the policy, role and identity flags to JSON fields for creating or updating a token or role.

    If `append` is true, read the -append-* flags instead. The result has no field for a flag that was not given.
    """
    prefix = "append_" if append else ""

    def given(name: str) -> Sequence[str]:
        values = flags.get(prefix + name)
        return values if isinstance(values, tuple) else ()

    try:
        create_missing_roles(api, given("role_name"))
    except CallFailed as error:
        api.fail(str(error))
    fields: Row = {}
    for kind, field in _LINKS.items():
        links: list[Json] = [{"ID": resolve_id_prefix(api, kind, one)} for one in given(f"{kind}_id") if one]
        links += [{"Name": one} for one in given(f"{kind}_name") if one]
        if given(f"{kind}_id") or given(f"{kind}_name"):
            fields[field] = links
    if given("service_identity"):
        fields["ServiceIdentities"] = [_service(one) for one in given("service_identity") if one]
    if given("node_identity"):
        fields["NodeIdentities"] = [_node(one) for one in given("node_identity") if one]
    templated: list[Json] = [_templated_policy(one, flags["variables"]) for one in given("templated_policy") if one]
    if flags["templated_policy_file"] and not append:
        templated += _templated_in(read_value(api, str(flags["templated_policy_file"])))
    if given("templated_policy") or templated:
        fields["TemplatedPolicies"] = templated
    return fields


def merge_grants(old: Row, new: Row) -> Row:
    """Return each list of policies, roles or identities in `new`, appended to the list of the same name in `old`.

    `old` is the stored token or role, and `new` holds the fields from the flags. Items already in `old` are skipped.
    """
    found: Row = {}
    for field, items in new.items():
        before = [_link_by_id(field, one) for one in rows_of(old.get(field) or [])]
        assert isinstance(items, list)
        found[field] = [*before, *(one for one in items if one not in before)]
    return found


def _link_by_id(field: str, row: Row) -> Json:
    """Reduce a stored link to a policy or role to its ID, so that it compares equal to a link built from a flag.

    `row` is an item of the token's or role's list named `field`. Items of other lists are returned unchanged.
    """
    return {"ID": row["ID"]} if field in _LINKS.values() else row


def resolve_id_prefix(api: Api, kind: str, beginning: str, *, field: str = "ID") -> str:
    """Return the full ID of the ACL object of type `kind` (such as "policy") whose ID starts with `beginning`.

    `field` is the JSON field that holds the ID. Exit with an error unless exactly one object matches. An ID of full
    length is returned without a lookup.
    """
    if len(beginning) == len("00000000-0000-0000-0000-000000000000"):
        return beginning
    rows = rows_of(api.get(f"/v1/acl/{_PLURALS[kind]}"))
    found = [str(row[field]) for row in rows if str(row[field]).startswith(beginning)]
    if len(found) != 1:
        number = "no" if not found else "more than one"
        api.fail(f"{number} {kind} has an ID that begins with {beginning!r}; `mesh acl {kind} list` shows all")
    return found[0]


_PLURALS = {"policy": "policies", "role": "roles", "token": "tokens", "binding-rule": "binding-rules"}


def _service(text: str) -> Row:
    name, _, datacenters = text.partition(":")
    identity: Row = {"ServiceName": name}
    return identity | ({"Datacenters": list(datacenters.split(","))} if datacenters else {})


def _node(text: str) -> Row:
    name, colon, datacenter = text.partition(":")
    if not colon:
        raise click.BadParameter(f"{text!r} has no datacenter; use the form {text}:dc1", param_hint="-node-identity")
    return {"NodeName": name, "Datacenter": datacenter}


def _templated_policy(name: str, variables: object) -> Row:
    assert isinstance(variables, Iterable)
    given = dict(str(one).partition(":")[::2] for one in variables)
    policy: Row = {"TemplateName": name}
    return policy | ({"TemplateVariables": {"Name": given["name"]}} if "name" in given else {})


def _templated_in(value: Json) -> list[Json]:
    """Convert a parsed -templated-policy-file to the API's list of templated policies.

    The file looks like `TemplatedPolicies "builtin/service" { Name = "web" }`. The outer key is optional.
    """
    tree = value if isinstance(value, dict) else {}
    inner = next((one for key, one in tree.items() if key.lower().startswith("templatedpolic")), tree)
    found: list[Json] = []
    for name, items in ((key, one) for part in _as_list(inner) for key, one in row_of(part).items()):
        for item in _as_list(items):
            text = next((one for key, one in row_of(item or {}).items() if key.lower() == "name"), None)
            found.append({"TemplateName": name} | ({"TemplateVariables": {"Name": text}} if text else {}))
    return found


def _as_list(value: Json) -> list[Json]:
    return value if isinstance(value, list) else [value]
