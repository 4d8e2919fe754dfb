"""/v1/operator/admissions: the list that decides which hosts may join."""

import ipaddress
from typing import Annotated, NotRequired, TypedDict, cast

from agent.api.common import response_types
from agent.api.common.endpoints import Endpoints, route
from agent.api.common.json_forms import rfc3339
from agent.api.operations.agent_tls import Operate
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import Precheck, by_servers
from agent.common.http.request import ResponseSpec
from agent.common.rpc.calls import AddAdmission, EndAdmission, ListAdmissions
from mesh.errors import InvalidRequest
from mesh.model.security.admissions import MACHINE, PRIVATE, AdmissionEntry, EntryKind
from mesh.model.security.agent_tls import AgentRole
from mesh.parsing.strict_json import Fields

_FIELDS = ("Network", "GossipKey", "Role")


class AdmissionRow(TypedDict):
    """One way to join the cluster."""

    ID: str
    Kind: Annotated[EntryKind, "What the entry admits"]
    Role: Annotated[AgentRole, "The role that a joining agent gets"]
    Node: Annotated[str, "The node name or pattern that may use the entry"]
    Address: Annotated[str, "A host's address, or a network"]
    Admitted: Annotated[list[str], "The nodes that have joined by a shared entry, or `*` for more than 256"]
    ExpirationTime: NotRequired[response_types.Time]


class AdmissionsApi(Endpoints):
    """The endpoints, which forward to the leader."""

    def __init__(self, operate: Operate) -> None:
        self._operate = operate

    @route(
        "GET /v1/operator/admissions",
        "List the entries that admit hosts",
        by_servers("operator", "read"),
        query=("usable-by",),
        parameters={"usable-by": "Only the entries by which this member could join again, under any name"},
        answer=list[AdmissionRow],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        report = await self._operate(request.token, ListAdmissions(usable_by=request.params.get("usable-by") or ""))
        return json_response(list(map(_row, report.admissions)))

    @route(
        "PUT /v1/operator/admissions",
        "Admit a network's clients, or the holders of the gossip key; needs `acl:write` if that key is your own",
        by_servers("operator", "write"),
        precheck=Precheck.unnamed("operator"),
        body=_FIELDS,
        answer=AdmissionRow,
    )
    async def _add(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _FIELDS)
        role, network = cast(AgentRole, fields.choice("Role", ("client", "server")) or "client"), fields.text("Network")
        if bool(network) == fields.boolean("GossipKey") or (network and role == "server"):
            raise InvalidRequest("Set either a network, which admits only clients, or the gossip key")
        if network not in ("", PRIVATE, MACHINE):
            try:
                network = str(ipaddress.ip_network(network))
            except ValueError as error:
                raise InvalidRequest(f"The network must be a CIDR such as 10.0.1.0/24, or `private`: {error}") from None
        await self._operate(request.token, AddAdmission(role=role, network=network))
        return json_response(_row(AdmissionEntry(kind="network" if network else "key", role=role, address=network)))

    @route(
        "DELETE /v1/operator/admissions/:id",
        "End an entry; the hosts that have joined by it stay members",
        by_servers("operator", "write"),
        parameters={"id": "The ID of the entry"},
        answer=bool,
        others=(ResponseSpec(404, when="Entry not found"),),
    )
    async def _end(self, request: ApiRequest) -> ApiResponse:
        await self._operate(request.token, EndAdmission(entry_id=request.capture("id", "Missing entry ID")))
        return json_response(value=True)


def _row(entry: AdmissionEntry) -> AdmissionRow:
    row: AdmissionRow = {
        "ID": entry.entry_id,
        "Kind": entry.kind,
        "Role": entry.role,
        "Node": entry.node,
        "Address": entry.address,
        "Admitted": list(entry.admitted),
    }
    if entry.expires_at_s:
        row["ExpirationTime"] = rfc3339(entry.expires_at_s)
    return row
