"""/v1/acl/policy, /v1/acl/role and /v1/acl/templated-policy: the permissions that can be attached to tokens."""

import hashlib
from typing import Annotated, TypedDict

from msgspec.structs import replace

from agent.api.acl.family import FRESH, AclFamily, body_fields, first_or_error
from agent.api.acl.json_forms import Policy, PolicyEntry, Role, policy_entry, policy_json, role_json
from agent.api.common.endpoints import route
from agent.api.common.family import validating
from agent.common.definitions.acl import POLICY_FIELDS, ROLE_FIELDS, read_policy, read_role, read_template
from agent.common.definitions.acl_token import UUID
from agent.common.http.messages import ApiRequest, ApiResponse, json_response, require_applied
from agent.common.http.permission import by_agent, by_servers
from agent.common.http.request import NOT_FOUND, ResponseSpec
from mesh.acl.builtin import BUILTIN_POLICIES, TEMPLATES, Template
from mesh.acl.names import require_policy_name
from mesh.acl.text import rules_text
from mesh.errors import InvalidRequest, NotFound, Refused
from mesh.model.command import AclSet, Applied
from mesh.model.security.acl import AclPolicy, AclRole
from mesh.parsing.strict_json import Fields

_NAME_SCHEMA = '{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}'


class TemplateEntry(TypedDict):
    """A policy template: its rules, and the JSON schema of its variables."""

    TemplateName: Annotated[str, "The name of the template"]
    Schema: Annotated[str, "The JSON schema of the variables"]
    Template: Annotated[str, "The rules, with placeholders"]
    Description: str


class PoliciesApi(AclFamily):
    """The endpoints for policies, roles and templated policies."""

    # -- policies

    @route("GET /v1/acl/policies", "List policies", by_servers("acl", "read"), query=FRESH, answer=list[PolicyEntry])
    async def _list(self, request: ApiRequest) -> ApiResponse:
        rows, result = await self._read_visible(request, AclPolicy)
        return result.response([policy_entry(row) for row in rows])

    @route(
        "GET /v1/acl/policy/:id",
        "Read a policy by ID",
        by_servers("acl", "read"),
        query=FRESH,
        answer=Policy,
        others=(NOT_FOUND,),
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        policy_id = request.capture("id", "Bad request: Missing policy ID")
        if UUID.fullmatch(policy_id) is None:
            raise Refused(f"{policy_id[:64]!r} is not a policy ID (a UUID); for a name, use /v1/acl/policy/name/")
        return await self._show(request, policy_id)

    @route(
        "GET /v1/acl/policy/name/:name",
        "Read a policy by name",
        by_servers("acl", "read"),
        query=FRESH,
        parameters={"name": "The policy name"},
        answer=Policy,
        others=(NOT_FOUND,),
    )
    async def _get_by_name(self, request: ApiRequest) -> ApiResponse:
        return await self._show(request, request.capture("name", "Bad request: Missing policy Name"))

    async def _show(self, request: ApiRequest, key: str) -> ApiResponse:
        rows, result = await self._read_visible(request, AclPolicy, key)
        return result.response(policy_json(first_or_error(rows, "policy")))

    @route("PUT /v1/acl/policy", "Create a policy", by_agent("acl", "write"), body=POLICY_FIELDS, answer=Policy)
    async def _create(self, request: ApiRequest) -> ApiResponse:
        fields = body_fields(request, POLICY_FIELDS, "Policy")
        if fields.text("ID"):
            raise InvalidRequest("Bad request: Cannot specify the ID when creating a new policy")
        with validating():
            policy = read_policy(fields, self._runtime.new_uuid())
        return json_response(policy_json(await self._write(request, policy)))

    @route(
        "PUT /v1/acl/policy/:id",
        "Update a policy",
        by_agent("acl", "write"),
        query=("cas",),
        body=POLICY_FIELDS,
        answer=Policy,
        others=(ResponseSpec(shape=bool, when="With `cas`: false if the policy has changed"),),
    )
    async def _update(self, request: ApiRequest) -> ApiResponse:
        policy_id = request.capture("id", "Bad request: Missing policy ID")
        cas_index = request.params.unsigned("cas")
        fields = body_fields(request, POLICY_FIELDS, "Policy")
        _require_same_id(fields, policy_id, "Policy")
        old = next(iter(await self._rows(AclPolicy, policy_id)), None)
        if old is None or old.policy_id != policy_id:
            raise Refused(f"cannot find policy {policy_id}")
        builtin = BUILTIN_POLICIES.get(policy_id)
        with validating():
            policy = read_policy(fields, policy_id) if builtin is None else _rename_builtin(fields, old, builtin)
        if cas_index not in (None, old.modify_index):
            return json_response(value=False)
        result = await self._backend(request).apply(AclSet(policy, cas_index=cas_index))
        if not require_applied(result):
            return json_response(value=False)
        assert isinstance(result, Applied)
        return json_response(policy_json(replace(policy, create_index=old.create_index, modify_index=result.index)))

    @route("DELETE /v1/acl/policy/:id", "Delete a policy", by_agent("acl", "write"), answer=bool, others=(NOT_FOUND,))
    async def _remove(self, request: ApiRequest) -> ApiResponse:
        policy_id = request.capture("id", "Bad request: Missing policy ID")
        if policy_id in BUILTIN_POLICIES:
            name = BUILTIN_POLICIES[policy_id].name
            raise Refused(f"Delete operation not permitted on the builtin {name} policy")
        return await self._delete(request, AclPolicy, policy_id, "policy")

    # -- roles

    @route("GET /v1/acl/roles", "List roles", by_servers("acl", "read"), query=(*FRESH, "policy"), answer=list[Role])
    async def _list_roles(self, request: ApiRequest) -> ApiResponse:
        wanted, names = request.params.get("policy"), await self._names(AclPolicy)
        rows, result = await self._read_visible(request, AclRole)
        return result.response([role_json(row, names) for row in rows if not wanted or wanted in row.grants.policies])

    @route(
        "GET /v1/acl/role/:id",
        "Read a role by ID",
        by_servers("acl", "read"),
        query=FRESH,
        answer=Role,
        others=(NOT_FOUND,),
    )
    async def _get_role(self, request: ApiRequest) -> ApiResponse:
        return await self._show_role(request, request.capture("id", "Bad request: Missing role ID"))

    @route(
        "GET /v1/acl/role/name/:name",
        "Read a role by name",
        by_servers("acl", "read"),
        query=FRESH,
        parameters={"name": "The role name"},
        answer=Role,
        others=(NOT_FOUND,),
    )
    async def _get_role_by_name(self, request: ApiRequest) -> ApiResponse:
        return await self._show_role(request, request.capture("name", "Bad request: Missing role Name"))

    async def _show_role(self, request: ApiRequest, key: str) -> ApiResponse:
        rows, result = await self._read_visible(request, AclRole, key)
        return result.response(role_json(first_or_error(rows, "role"), await self._names(AclPolicy)))

    @route("PUT /v1/acl/role", "Create a role", by_agent("acl", "write"), body=ROLE_FIELDS, answer=Role)
    async def _create_role(self, request: ApiRequest) -> ApiResponse:
        fields = body_fields(request, ROLE_FIELDS, "Role")
        if fields.text("ID"):
            raise InvalidRequest("Bad request: Cannot specify the ID when creating a new role")
        with validating():
            role = read_role(fields, self._runtime.new_uuid(), await self._rows(AclPolicy))
        return json_response(role_json(await self._write(request, role), await self._names(AclPolicy)))

    @route("PUT /v1/acl/role/:id", "Update a role", by_agent("acl", "write"), body=ROLE_FIELDS, answer=Role)
    async def _update_role(self, request: ApiRequest) -> ApiResponse:
        role_id = request.capture("id", "Bad request: Missing role ID")
        fields = body_fields(request, ROLE_FIELDS, "Role")
        _require_same_id(fields, role_id, "Role")
        old = next(iter(await self._rows(AclRole, role_id)), None)
        if old is None or old.role_id != role_id:
            raise Refused(f"cannot find role {role_id}")
        with validating():
            role = read_role(fields, role_id, await self._rows(AclPolicy))
        return json_response(role_json(await self._write(request, role, old), await self._names(AclPolicy)))

    @route("DELETE /v1/acl/role/:id", "Delete a role", by_agent("acl", "write"), answer=bool, others=(NOT_FOUND,))
    async def _remove_role(self, request: ApiRequest) -> ApiResponse:
        role_id = request.capture("id", "Bad request: Missing role ID")
        return await self._delete(request, AclRole, role_id, "role")

    # -- templated policies

    @route(
        "GET /v1/acl/templated-policies",
        "List the built-in templated policies",
        by_agent("acl", "read"),
        answer=dict[str, TemplateEntry],
    )
    async def _templates(self, request: ApiRequest) -> ApiResponse:
        return json_response({name: _template_json(template) for name, template in TEMPLATES.items()})

    @route(
        "GET /v1/acl/templated-policy/name/:template",
        "Read a templated policy",
        by_agent("acl", "read"),
        answer=TemplateEntry,
        others=(NOT_FOUND,),
    )
    async def _template(self, request: ApiRequest) -> ApiResponse:
        return json_response(_template_json(_template(request)))

    @route(
        "POST /v1/acl/templated-policy/preview/:template",
        "Preview the policy that a template generates for a name",
        by_agent("acl", "read"),
        body=("Name",),
        answer=Policy,
        others=(NOT_FOUND,),
    )
    async def _preview(self, request: ApiRequest) -> ApiResponse:
        template = _template(request)
        fields = body_fields(request, ("Name",), "Templated policy") if request.body else Fields(None, ("Name",))
        filled = read_template(template.name, fields.text("Name"))
        rules = template.rules(filled.name)
        name = f"synthetic-policy-{hashlib.blake2b(filled.name.encode(), digest_size=16).hexdigest()}"  # Consul's form
        policy = AclPolicy(template.template_id, name, template.description, rules_text(rules), rules)
        return json_response(policy_json(policy))


def _rename_builtin(fields: Fields, old: AclPolicy, builtin: AclPolicy) -> AclPolicy:
    """Return the built-in policy `builtin` with the name and description from the request body `fields`.

    `old` is the stored version of the policy. Raise Refused if the request changes the rules or sets datacenters.
    """
    name = fields.text("Name") or old.name
    if name not in (old.name, builtin.name):
        require_policy_name(name)
    if fields.text("Rules").strip() not in ("", old.text.strip()) or fields.texts("Datacenters"):
        raise Refused(f"Changing the Rules for the builtin {builtin.name} policy is not permitted")
    return replace(builtin, name=name, description=fields.text("Description"))


def _require_same_id(fields: Fields, wanted: str, what: str) -> None:
    if fields.text("ID") not in ("", wanted):
        raise InvalidRequest(f"Bad request: {what} ID in URL and payload do not match")


def _template(request: ApiRequest) -> Template:
    name = request.capture("template", "Bad request: Missing templated policy Name")
    if name not in TEMPLATES:
        raise NotFound(f"Requested templated policy does not exist; valid names: {', '.join(TEMPLATES)}")
    return TEMPLATES[name]


def _template_json(template: Template) -> TemplateEntry:
    return {
        "TemplateName": template.name,
        "Schema": _NAME_SCHEMA if template.takes_name else "",
        "Template": template.text,
        "Description": template.description,
    }
