"""/v1/agent/token and /v1/internal/acl/authorize: the agent's own ACL tokens, and permission queries."""

from collections.abc import Callable
from typing import Annotated, NotRequired, TypedDict, cast, get_args

from agent.api.common.endpoints import Endpoints, route
from agent.cluster.acl.own_tokens import TOKEN_KINDS, OwnTokens, TokenKind
from agent.common.http.messages import ApiRequest, ApiResponse, empty_response, json_response
from agent.common.http.permission import AGENT, PUBLIC, Permission, by_agent
from agent.common.http.request import NOT_FOUND
from mesh.acl.authorizer import RESOURCES, Access
from mesh.errors import AclDisabled, InvalidRequest, NotFound, Refused
from mesh.model.security.acl import Mode
from mesh.parsing.strict_json import Fields

_OLDER: dict[str, TokenKind] = {
    "acl_token": "default",
    "acl_agent_token": "agent",
    "agent_master": "agent_recovery",
    "acl_agent_master_token": "agent_recovery",
    "acl_replication_token": "replication",
}
QUESTIONS_MAX = 64


class Question(TypedDict):
    """A permission query with its result."""

    Resource: Annotated[str, "The ACL resource"]
    Segment: NotRequired[Annotated[str, "The name of the object"]]
    Access: Annotated[str, "The access level"]
    Allow: Annotated[bool, "True if the caller has the permission"]


class AgentTokensApi(Endpoints):
    """The endpoints that set this agent's tokens and check a caller's permissions."""

    def __init__(self, tokens: OwnTokens, mode: Callable[[], Mode], host_token_file: Callable[[], str] = str) -> None:
        """Create the endpoints. `mode` returns the cluster's ACL mode."""
        self._host_token_file = host_token_file
        self._tokens = tokens
        self._mode = mode

    def _require_acls(self) -> None:
        if self._mode() == "off":
            raise AclDisabled

    @route(
        "PUT /v1/agent/token/:type",
        "Set one of the agent's own ACL tokens",
        by_agent("agent", "write", AGENT),
        parameters={"type": "The token to set, such as `default`, `agent` or `agent_recovery`"},
        body=("Token",),
        others=(NOT_FOUND,),
    )
    async def _set(self, request: ApiRequest) -> ApiResponse:
        self._require_acls()
        given = request.capture("type")
        kind = _OLDER.get(given, cast(TokenKind, given))
        if kind not in TOKEN_KINDS:
            raise NotFound(f'Token "{given}" is unknown; valid types: {", ".join(TOKEN_KINDS)}')
        secret = Fields(request.json(), ("Token",)).text("Token").strip()
        is_rotation = bool(request.token) and request.token == self._tokens.agent_recovery
        if kind == "agent_recovery" and secret and not is_rotation:
            request.authorizer.require("acl", "write")  # this creates a credential that outlives the caller's token
        try:
            self._tokens.set(kind, secret)
        except OSError as error:
            raise Refused(
                f"the token is active, but saving it failed, so a restart loses it: {error.strerror}"
            ) from None
        return empty_response()

    @route("GET /v1/internal/host-token-file", "Read the path of this host's token, if it has one", PUBLIC, answer=str)
    def _token_file(self, _request: ApiRequest) -> ApiResponse:
        return json_response(self._host_token_file())

    @route(
        "POST /v1/internal/acl/authorize",
        "Check whether the caller has each permission listed in the body, or with `Any` for at least one name",
        Permission(where="handler"),  # reports only the caller's permissions
        body=(),
        answer=list[Question],
    )
    def _authorize(self, request: ApiRequest) -> ApiResponse:
        # Not async: the mode must be read together with `request.authorizer`, which allows all while ACLs are off.
        self._require_acls()
        requested = request.json()
        if not isinstance(requested, list) or len(requested) > QUESTIONS_MAX:
            raise InvalidRequest(f"the request body must be a list of at most {QUESTIONS_MAX} permissions to check")
        authorizer = request.authorizer.unrecorded
        found: list[Question] = []
        for item in requested:
            fields = Fields(item, ("Resource", "Segment", "Access", "Any", "Namespace", "Partition"))
            resource, access, name = fields.text("Resource"), fields.text("Access"), fields.text("Segment")
            if resource not in RESOURCES or access not in get_args(Access):
                raise InvalidRequest(f"invalid permission: Resource {resource[:32]!r} with Access {access[:32]!r}")
            if fields.boolean("Any"):
                allow = authorizer.allows_any(resource, cast(Access, access))
            else:
                allow = authorizer.allows(resource, cast(Access, access), name)
            found.append({"Resource": resource, "Segment": name, "Access": access, "Allow": allow})
            if not name:
                del found[-1]["Segment"]
        return json_response(found)
