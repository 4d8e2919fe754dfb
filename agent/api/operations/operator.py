"""/v1/operator: Raft peers, autopilot and usage."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Literal, NotRequired, TypedDict

from agent.api.common import answers
from agent.api.common.endpoints import route
from agent.api.common.family import StateFamily
from agent.api.common.shapes import rfc3339
from agent.http.permission import Precheck, by_agent, by_servers
from agent.http.request import READ, Answer, ApiRequest, ApiResponse, empty_response, json_response, require_applied
from agent.parsing.strict_json import Fields, MalformedJson
from agent.rpc.calls import (
    ListServers,
    OperatorAction,
    RemoveServer,
    ServerReport,
    ServersReport,
    TransferLeadership,
)
from agent.state.backend import Backend
from mesh.errors import InvalidRequest
from mesh.model.autopilot import AutopilotConfig
from mesh.model.command import AutopilotSet
from mesh.model.duration import format_duration
from mesh.model.query import GetAutopilotConfig, ListNodeHealth

_RAFT_PROTOCOL = "3"
_CONNECT_KINDS = (
    "connect-native", "connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway", "api-gateway",
)  # fmt: skip
_CONFIG_FIELDS = (
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "RedundancyZoneTag",
    "DisableUpgradeMigration",
    "UpgradeVersionTag",
    "CreateIndex",  # clients send back what they have read
    "ModifyIndex",
)


class RaftServer(TypedDict):
    """A server in the Raft configuration."""

    ID: str
    Node: str
    Address: str
    Leader: bool
    ProtocolVersion: str
    Voter: bool
    LastIndex: int


class RaftConfiguration(TypedDict):
    """The Raft configuration: the set of peers."""

    Servers: list[RaftServer]
    Index: int


class LeaderTransfer(TypedDict):
    """The result of a leadership transfer."""

    Success: bool


class AutopilotConfiguration(TypedDict):
    """The autopilot settings, by which the leader monitors, promotes and removes servers."""

    CleanupDeadServers: bool
    LastContactThreshold: answers.Duration
    MaxTrailingLogs: int
    MinQuorum: int
    ServerStabilizationTime: answers.Duration
    RedundancyZoneTag: str
    DisableUpgradeMigration: bool
    UpgradeVersionTag: str
    CreateIndex: int
    ModifyIndex: int


class ServerCondition(TypedDict):
    """The replication state and health of a server, as seen by the leader."""

    LastContact: answers.Duration
    LastTerm: int
    LastIndex: int
    Healthy: bool
    StableSince: answers.Time
    ReadReplica: NotRequired[bool]


class ServerHealth(ServerCondition):
    """A server's health."""

    ID: str
    Name: str
    Address: str
    SerfStatus: str
    Version: str
    Leader: bool
    Voter: bool


class AutopilotHealth(TypedDict):
    """The health of the servers, and the cluster's failure tolerance."""

    Healthy: bool
    FailureTolerance: int
    Servers: list[ServerHealth]


class ServerState(ServerCondition):
    """A server's role and health."""

    ID: str
    Name: str
    Address: str
    NodeStatus: str
    Version: str
    Status: Literal["leader", "voter", "non-voter"]
    Meta: dict[str, str]
    NodeType: str


class AutopilotState(TypedDict):
    """The autopilot state of all servers."""

    Healthy: bool
    FailureTolerance: int
    OptimisticFailureTolerance: int
    Servers: dict[str, ServerState]
    Leader: str
    Voters: list[str]
    ReadReplicas: NotRequired[list[str]]


class DatacenterUsage(TypedDict):
    """The number of nodes and services in a datacenter."""

    Nodes: int
    Services: int
    ServiceInstances: int
    ConnectServiceInstances: dict[str, int]
    BillableServiceInstances: int


class Usage(answers.RepeatedMeta):
    """Usage by datacenter."""

    Usage: dict[str, DatacenterUsage]


class OperatorApi(StateFamily):
    """The Raft, autopilot and usage endpoints."""

    def __init__(
        self, backend: Backend, datacenter: str, operate: Callable[[str, OperatorAction], Awaitable[ServersReport]]
    ) -> None:
        """Create the endpoints.

        `operate(token, action)` runs an action on the leader and returns the servers' state.
        """
        super().__init__(backend, datacenter)
        self._operate = operate

    # -- Raft

    @route(
        "GET /v1/operator/raft/configuration",
        "List the Raft peers",
        by_servers("operator", "read"),
        query=("stale",),
        answer=RaftConfiguration,
    )
    async def _raft_configuration(self, request: ApiRequest) -> ApiResponse:
        report = await self._operate(request.token, ListServers(stale=request.params.has("stale")))
        rows: list[RaftServer] = [
            {
                "ID": server.node_id,
                "Node": server.name,
                "Address": server.address,
                "Leader": server.is_leader,
                "ProtocolVersion": _RAFT_PROTOCOL,
                "Voter": server.is_voter,
                "LastIndex": server.last_index,
            }
            for server in report.servers
        ]
        shape: RaftConfiguration = {"Servers": rows, "Index": 0}  # always 0, as in Consul
        return json_response(shape)

    @route(
        "DELETE /v1/operator/raft/peer",
        "Remove a server from the Raft configuration",
        by_servers("operator", "write"),
        query=("id", "address"),
    )
    async def _remove_peer(self, request: ApiRequest) -> ApiResponse:
        node_id, address = request.params.get("id"), request.params.get("address")
        if not node_id and not address:
            text = "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"
            raise InvalidRequest(text)
        if node_id and address:
            raise InvalidRequest("Must specify only one of ?id or ?address")
        await self._operate(request.token, RemoveServer(node_id, address))
        return empty_response()

    @route(
        "POST /v1/operator/raft/transfer-leader",
        "Transfer leadership to the server with `id`, or to any up-to-date server",
        by_servers("operator", "write"),
        query=("id",),
        answer=LeaderTransfer,
    )
    async def _transfer_leader(self, request: ApiRequest) -> ApiResponse:
        await self._operate(request.token, TransferLeadership(request.params.get("id")))
        return json_response({"Success": True})

    # -- autopilot

    @route(
        "GET /v1/operator/autopilot/configuration",
        "Read the autopilot configuration",
        by_servers("operator", "read"),
        query=READ,
        answer=AutopilotConfiguration,
    )
    async def _get_configuration(self, request: ApiRequest) -> ApiResponse:
        config, result = await self._read(request, GetAutopilotConfig())
        return result.response(_config_shape(config))

    @route(
        "PUT /v1/operator/autopilot/configuration",
        "Update the autopilot configuration; returns false if `cas` fails",
        by_servers("operator", "write"),
        precheck=Precheck.unnamed("operator"),
        query=("cas",),
        body=_CONFIG_FIELDS,
        answer=bool,
    )
    async def _put_configuration(self, request: ApiRequest) -> ApiResponse:
        cas_index = request.params.unsigned("cas")
        try:
            command = AutopilotSet(_config(request.json()), cas_index)
        except MalformedJson as error:
            raise InvalidRequest(f"Error parsing autopilot config: {error}", code=error.code) from error
        return json_response(require_applied(await self._backend(request).apply(command)))

    @route(
        "GET /v1/operator/autopilot/health",
        "Read the health of the servers",
        by_servers("operator", "read"),
        answer=AutopilotHealth,
        others=(Answer(429, AutopilotHealth, "A server is unhealthy"),),
    )
    async def _health(self, request: ApiRequest) -> ApiResponse:
        report = await self._operate(request.token, ListServers())
        rows: list[ServerHealth] = [
            {
                "ID": server.node_id,
                "Name": server.name,
                "Address": server.address,
                "SerfStatus": server.gossip_status,
                "Version": server.version,
                "Leader": server.is_leader,
                **_condition(server),
                "Voter": server.is_voter,
            }
            for server in report.servers
        ]
        healthy = _all_healthy(report)
        shape: AutopilotHealth = {"Healthy": healthy, "FailureTolerance": report.failure_tolerance, "Servers": rows}
        return json_response(shape, status=200 if healthy else 429)

    @route(
        "GET /v1/operator/autopilot/state",
        "Read the autopilot state of the servers",
        by_servers("operator", "read"),
        answer=AutopilotState,
    )
    async def _state(self, request: ApiRequest) -> ApiResponse:
        report = await self._operate(request.token, ListServers())
        shape: AutopilotState = {
            "Healthy": _all_healthy(report),
            "FailureTolerance": report.failure_tolerance,
            "OptimisticFailureTolerance": report.failure_tolerance,
            "Servers": {server.node_id: _state_shape(server) for server in report.servers},
            "Leader": next((server.node_id for server in report.servers if server.is_leader), ""),
            "Voters": [server.node_id for server in report.servers if server.is_voter],
        }
        if replicas := [server.node_id for server in report.servers if server.is_replica]:
            shape["ReadReplicas"] = replicas
        return json_response(shape)

    # -- usage

    @route(
        "GET /v1/operator/usage",
        "Count nodes, services and service instances",
        by_agent("operator", "read"),
        query=READ,
        answer=Usage,
    )
    async def _usage(self, request: ApiRequest) -> ApiResponse:
        nodes, result = await self._read(request, ListNodeHealth())
        services = [service for node in nodes for service in node.services]
        kinds = Counter[str](service.kind for service in services if service.kind)
        kinds["connect-native"] = sum(service.connect_native for service in services)
        usage: DatacenterUsage = {
            "Nodes": len(nodes),
            "Services": len({service.service for service in services}),
            "ServiceInstances": len(services),
            "ConnectServiceInstances": {kind: kinds[kind] for kind in _CONNECT_KINDS},
            "BillableServiceInstances": sum(not one.kind and one.service != "consul" for one in services),
        }
        shape: Usage = {"Usage": {self._datacenter: usage}, **result.repeated()}
        return result.response(shape)


def _all_healthy(report: ServersReport) -> bool:
    return all(server.is_healthy for server in report.servers)


def _condition(server: ServerReport) -> ServerCondition:
    condition: ServerCondition = {
        "LastContact": format_duration(round(server.last_contact_s, 6)),
        "LastTerm": server.last_term,
        "LastIndex": server.last_index,
        "Healthy": server.is_healthy,
        "StableSince": rfc3339(server.stable_since_s),
    }
    if server.is_replica:
        condition["ReadReplica"] = True
    return condition


def _state_shape(server: ServerReport) -> ServerState:
    return {
        "ID": server.node_id,
        "Name": server.name,
        "Address": server.address,
        "NodeStatus": server.gossip_status,
        "Version": server.version,
        **_condition(server),
        "Status": "leader" if server.is_leader else "voter" if server.is_voter else "non-voter",
        "Meta": {},
        "NodeType": "read-replica" if server.is_replica else "voter",
    }


def _config_shape(config: AutopilotConfig) -> AutopilotConfiguration:
    return {
        "CleanupDeadServers": config.cleanup_dead_servers,
        "LastContactThreshold": format_duration(config.last_contact_threshold_s),
        "MaxTrailingLogs": config.max_trailing_logs,
        "MinQuorum": config.min_quorum,
        "ServerStabilizationTime": format_duration(config.server_stabilization_time_s),
        "RedundancyZoneTag": config.redundancy_zone_tag,
        "DisableUpgradeMigration": config.disable_upgrade_migration,
        "UpgradeVersionTag": config.upgrade_version_tag,
        "CreateIndex": config.create_index,
        "ModifyIndex": config.modify_index,
    }


def _config(value: object) -> AutopilotConfig:
    """Parse an autopilot configuration as Consul does: omitted booleans are false, and other fields get defaults.

    Raises MalformedJson, InvalidRequest.
    """
    fields, default = Fields(value, _CONFIG_FIELDS), AutopilotConfig()
    threshold_s, stable_s = default.last_contact_threshold_s, default.server_stabilization_time_s
    config = AutopilotConfig(
        cleanup_dead_servers=fields.boolean("CleanupDeadServers"),
        last_contact_threshold_s=fields.duration_s("LastContactThreshold")
        if "LastContactThreshold" in fields
        else threshold_s,
        max_trailing_logs=fields.integer("MaxTrailingLogs", default.max_trailing_logs, low=0),
        min_quorum=fields.integer("MinQuorum", low=0, high=31),
        server_stabilization_time_s=fields.duration_s("ServerStabilizationTime")
        if "ServerStabilizationTime" in fields
        else stable_s,
        redundancy_zone_tag=fields.text("RedundancyZoneTag"),
        disable_upgrade_migration=fields.boolean("DisableUpgradeMigration"),
        upgrade_version_tag=fields.text("UpgradeVersionTag"),
    )
    if config.last_contact_threshold_s <= 0 or config.server_stabilization_time_s < 0:
        raise InvalidRequest("LastContactThreshold must be positive, and ServerStabilizationTime must not be negative")
    return config
