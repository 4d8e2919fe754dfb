"""/v1/operator/replication: the replication of config entries, intentions and resources from the primary datacenter."""

from collections.abc import Awaitable, Callable
from typing import Literal, TypedDict

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.shapes import rfc3339
from agent.http.permission import ALL, Need, Permission, Precheck, by_servers
from agent.http.request import ApiRequest, ApiResponse, json_response
from agent.parsing.strict_json import Fields
from agent.rpc.replication_calls import ReplicationAction, ReplicationCall, ReplicationReport
from mesh.errors import InvalidRequest


class LocalOverride(TypedDict):
    """A local entry or intention that is in effect in place of the primary's."""

    Kind: str
    Name: str
    Source: str
    Identical: bool


class RestrictionNotInEffect(TypedDict):
    """A deny or a security policy of the primary that local entries weaken or replace."""

    Kind: str
    Name: str
    Text: str


class ReplicationChange(TypedDict):
    """A change that turning on or resuming replication would make."""

    Change: Literal["create", "update", "delete"]
    Kind: str
    Name: str
    Source: str
    Action: str


class EntryReplication(TypedDict):
    """The status of the replication of config entries. The time 0001-01-01 means never."""

    Datacenter: str
    PrimaryDatacenter: str
    Enabled: bool
    Disabled: bool
    ReplicatedIndex: int
    LagSeconds: float
    LastSuccess: str
    LastErrorMessage: str
    Entries: int
    DefaultIntentionPolicy: str
    PrimaryDefaultIntentionPolicy: str
    Overrides: list[LocalOverride]
    HiddenRestrictions: list[RestrictionNotInEffect]
    Changes: list[ReplicationChange]
    Paused: str


class EntryReplicationApi(Endpoints):
    """The endpoints that show and control replication. All forward to the leader."""

    def __init__(self, ask: Callable[[str, ReplicationCall], Awaitable[ReplicationReport]]) -> None:
        """Create the endpoints. `ask` sends a call to the leader with the given ACL token."""
        self._ask = ask

    @route(
        "GET /v1/operator/replication",
        "Read the status of the replication of config entries, with the local overrides",
        by_servers("operator", "read"),
        query=("brief",),
        answer=EntryReplication,
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        return await self._perform(request, "brief" if request.params.flag("brief") else "status")

    @route(
        "PUT /v1/operator/replication",
        "Start or stop replicating config entries from the primary datacenter",
        Permission((Need("operator", "write"), Need("mesh", "write"), Need("intention", "write", ALL))),
        precheck=Precheck.unnamed("operator"),
        query=("dry-run",),
        body=("Enabled", "DropIdentical"),
        answer=EntryReplication,
    )
    async def _put(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), ("Enabled", "DropIdentical"))
        if "Enabled" not in fields:
            raise InvalidRequest("The field Enabled is missing; set it to true or false")
        is_dry_run = request.params.flag("dry-run")
        if fields.boolean("Enabled"):
            call = ReplicationCall("preview" if is_dry_run else "enable", fields.boolean("DropIdentical"))
            return json_response(_shape(await self._ask(request.token, call)))
        return await self._perform(request, "status" if is_dry_run else "disable")  # stopping changes no entry

    @route(
        "PUT /v1/operator/replication/resume",
        "Follow a primary that was replaced or restored, with its ACLs and config entries",
        Permission(
            (Need("operator", "write"), Need("mesh", "write"), Need("intention", "write", ALL), Need("acl", "write"))
        ),
        query=("dry-run",),
        answer=EntryReplication,
    )
    async def _resume(self, request: ApiRequest) -> ApiResponse:
        return await self._perform(request, "preview-resume" if request.params.flag("dry-run") else "resume")

    async def _perform(self, request: ApiRequest, action: ReplicationAction) -> ApiResponse:
        return json_response(_shape(await self._ask(request.token, ReplicationCall(action))))


def _shape(report: ReplicationReport) -> EntryReplication:
    return {
        "Datacenter": report.datacenter,
        "PrimaryDatacenter": report.primary,
        "Enabled": report.mode in ("initial", "on"),
        "Disabled": report.mode == "off",
        "ReplicatedIndex": report.index,
        "LagSeconds": round(report.lag_s, 3),
        "LastSuccess": rfc3339(report.succeeded_at_s),
        "LastErrorMessage": report.problem,
        "Entries": report.entries,
        "DefaultIntentionPolicy": report.intention_default or "",
        "PrimaryDefaultIntentionPolicy": report.primary_intention_default or "",
        "Overrides": [
            {"Kind": one.kind, "Name": one.name, "Source": one.source, "Identical": one.is_identical}
            for one in report.overrides
        ],
        "HiddenRestrictions": [{"Kind": one.kind, "Name": one.name, "Text": one.text} for one in report.hidden],
        "Changes": [
            {"Change": one.change, "Kind": one.kind, "Name": one.name, "Source": one.source, "Action": one.action}
            for one in (*report.acl_changes, *report.changes)
        ],
        "Paused": report.pause,
    }
