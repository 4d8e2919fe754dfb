"""/v1/acl/usage: the permissions that callers used in ACL mode `warn`. Consul has no such endpoint."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, TypedDict

from agent.api.common.endpoints import route
from agent.api.common.family import StateFamily
from agent.api.query_descriptions import FLAG
from agent.cluster.acl.traffic import visible_nodes
from agent.cluster.state.backend import Backend
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_servers
from agent.common.rpc.calls import EdgesGathered
from mesh.acl.authorizer import Access
from mesh.acl.usage import UsageRecord
from mesh.authz.coverage import describe_gaps
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.model.query import ListIntentions, ReadOptions
from mesh.model.security.acl import Resource
from mesh.names import fold

SINCE_S = 900.0  # the time window for service-to-service calls


class Use(TypedDict):
    """A permission that a token used, and how often."""

    AccessorID: Annotated[str, "The accessor ID of the token"]
    Resource: Annotated[Resource, "The ACL resource"]
    Access: Annotated[Access, "The access level"]
    Name: Annotated[str, "The name of the object"]
    IsPrefix: Annotated[bool, "True if the access covered every name with the prefix `Name`"]
    Denied: Annotated[bool, "True if ACL mode `deny` would deny the access"]
    Refused: Annotated[bool, "The older name of `Denied`"]
    Count: Annotated[int, "The number of occurrences"]


class ServiceCall(TypedDict):
    """The number of calls from one service to another, for a pair of services that has no matching intention."""

    Source: str
    Destination: str
    Count: Annotated[int, "The number of occurrences"]


class AclUsage(TypedDict):
    """The permissions used by each token, and the service calls that the default policy decides."""

    Uses: Annotated[list[Use], "The permissions that were used"]
    CallsWithoutIntention: Annotated[list[ServiceCall], "The recent service calls that no intention matches"]
    NotSeen: Annotated[list[str], "A message for each reason why service calls may be missing"]


class AclUsageApi(StateFamily):
    """The endpoint that shows which permissions are needed before switching to ACL mode `deny`."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        *,
        notes: Callable[[str], Awaitable[Sequence[UsageRecord]]],
        edges: Callable[[float], Awaitable[EdgesGathered]],
    ) -> None:
        """Create the endpoint.

        `notes(token)` returns the ACL permissions that callers used, collected from all agents. `edges(seconds)`
        returns the service-to-service calls that were observed in that many past seconds.
        """
        super().__init__(backend, datacenter)
        self._notes = notes
        self._edges = edges

    @route(
        "GET /v1/acl/usage",
        "List the permissions that each token used in ACL mode `warn`",
        by_servers("acl", "read"),
        query=("accessor", "refused"),
        parameters={
            "accessor": "Filter by token accessor ID",
            "refused": (FLAG, "List only the uses that ACL mode `deny` would deny"),
        },
        answer=AclUsage,
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        accessor, only_denied = request.params.get("accessor"), request.params.flag("refused")
        notes = await self._notes(request.token)
        rules = (await self._agents_own.read(ListIntentions(), ReadOptions())).value
        gathered = await self._edges(SINCE_S)
        result: AclUsage = {
            "Uses": [
                _use_json(note)
                for note in notes
                if accessor in ("", note.accessor) and (note.refused or not only_denied)
            ],
            "CallsWithoutIntention": _undecided_calls(gathered, rules),
            "NotSeen": list(
                describe_gaps(gathered.listeners, visible_nodes(request.authorizer, gathered.missing), SINCE_S)
            ),
        }
        return json_response(result)


def _use_json(note: UsageRecord) -> Use:
    return {
        "AccessorID": note.accessor,
        "Resource": note.resource,
        "Access": note.access,
        "Name": note.name,
        "IsPrefix": note.is_prefix,
        "Denied": note.refused,
        "Refused": note.refused,
        "Count": note.count,
    }


def _undecided_calls(gathered: EdgesGathered, rules: Sequence[Intention]) -> list[ServiceCall]:
    pairs = {(fold(rule.source), fold(rule.destination)) for rule in rules}
    counts: dict[tuple[str, str], int] = {}
    for listener in gathered.listeners:
        for edge in listener.edges:
            source, destination = fold(edge.source), fold(listener.service)
            if pairs.isdisjoint((one, other) for one in (source, WILDCARD) for other in (destination, WILDCARD)):
                key = edge.source, listener.service
                counts[key] = counts.get(key, 0) + edge.allowed + edge.denied
    return [{"Source": one, "Destination": other, "Count": count} for (one, other), count in sorted(counts.items())]
