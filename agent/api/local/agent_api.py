"""/v1/agent: the agent's configuration, members and metrics, and joining and leaving the cluster."""

import os
import platform
import resource
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Annotated, Protocol, TypedDict

import trio

from agent.api.common import response_types
from agent.api.common.endpoints import Endpoints, route
from agent.api.common.warnings import WARNING, warning_headers
from agent.api.local.host_info import HostFacts, host_info
from agent.api.query_descriptions import FLAG
from agent.common.config import AgentConfig
from agent.common.http.messages import FILTERED_HEADER, ApiRequest, ApiResponse, empty_response, json_response
from agent.common.http.permission import AGENT, PUBLIC, by_agent, by_handler
from agent.common.http.request import ResponseSpec
from agent.common.rpc.calls import RemoveNodeCall
from agent.common.telemetry.metrics import MetricsForm
from agent.common.telemetry.openmetrics import CONTENT_TYPE, OPENMETRICS, Example, as_openmetrics
from agent.host.services.local_state import LocalState
from agent.system.compile_advice import compile_advice
from agent.system.runtime import Runtime
from agent.system.version import CONSUL_API_VERSION, ENVOY_VERSION, VERSION
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import Code, InvalidRequest, MeshError, Refused
from mesh.gossip.coordinate import Coordinate
from mesh.gossip.members import STATUS_NUMBERS, Member
from mesh.model.catalog import Node
lazy from agent.api.common.family import filtered_header
lazy from agent.api.common.filtering import filter_rows
lazy from agent.api.common.json_forms import JsonObject, coordinate_json
lazy from agent.api.local.debug_config import debug_config
lazy from agent.common.http.streamed_text import streamed_text

Statistics = Mapping[str, Mapping[str, str]]

REMOVE_NODE_TIMEOUT_S = 3.0  # force-leave must also work without a leader

_GO_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_PROMETHEUS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_BUILD_DATE = "1970-01-01T00:00:01Z"  # Consul's value for a build without a date


class Gossip(Protocol):
    """The interface to a gossip pool: its members, joining and removal. `GossipDriver` implements it."""

    def members(self) -> tuple[Member, ...]: ...

    def local_member(self) -> Member: ...

    async def join(self, addresses: Sequence[str]) -> int: ...

    async def force_leave(self, name: str, *, prune: bool = False) -> bool: ...

    def coordinate(self) -> Coordinate: ...

    def statistics(self) -> dict[str, str]: ...


def prometheus_response(
    request: ApiRequest, text: Iterable[str], examples: Callable[[], Mapping[str, Example]]
) -> ApiResponse:
    """Stream Prometheus text, converted to OpenMetrics with exemplars if the request accepts that."""
    if OPENMETRICS in request.headers.get("accept", ""):
        return streamed_text(request, as_openmetrics(text, examples()), CONTENT_TYPE)
    return streamed_text(request, text, _PROMETHEUS_TYPE)


class MetricsView(Protocol):
    """The interface that returns the agent's metrics as JSON or in Prometheus format. `MergedMetrics` implements it."""

    def json_form(self) -> MetricsForm: ...

    async def exposition(self) -> Iterable[str]: ...


class GossipMember(TypedDict):
    """A member of a gossip pool."""

    Name: str
    Addr: Annotated[str, "The gossip address"]
    Port: Annotated[int, "The gossip port"]
    Tags: Annotated[dict[str, str], "The gossip tags, such as the role and datacenter"]
    Status: Annotated[int, "1 alive, 2 leaving, 3 left, 4 failed"]
    ProtocolMin: Annotated[int, "The lowest supported memberlist protocol version"]
    ProtocolMax: Annotated[int, "The highest supported memberlist protocol version"]
    ProtocolCur: Annotated[int, "The memberlist protocol version in use"]
    DelegateMin: Annotated[int, "The lowest supported Serf protocol version"]
    DelegateMax: Annotated[int, "The highest supported Serf protocol version"]
    DelegateCur: Annotated[int, "The Serf protocol version in use"]


class AgentConfiguration(TypedDict):
    """The main settings of an agent."""

    Datacenter: str
    PrimaryDatacenter: Annotated[str, "The datacenter that is authoritative for ACLs"]
    NodeName: str
    NodeID: Annotated[str, "The node's UUID"]
    Revision: Annotated[str, "The Mesh version, as `mesh-VERSION`"]
    Server: Annotated[bool, "True for a server agent"]
    Version: Annotated[str, "The version of the Consul API that the agent implements"]
    BuildDate: str
    BindAddr: Annotated[str, "The bind address for cluster traffic"]


class XdsPortNumbers(TypedDict):
    """The ports of an agent's xDS server."""

    Plaintext: Annotated[int, "The port without TLS, or -1"]
    TLS: Annotated[int, "The port with TLS, or -1"]


class XdsSupport(TypedDict):
    """An agent's xDS server."""

    SupportedProxies: Annotated[
        dict[str, list[str]],
        "The supported versions of each proxy, newest first. Nomad uses the first as its image tag",
    ]
    Port: Annotated[int, "The TLS port if it is open, and otherwise the plaintext port"]
    Ports: Annotated[XdsPortNumbers, "The ports on which the server listens"]


class AgentSelf(TypedDict):
    """An agent's configuration, gossip membership and statistics."""

    Config: Annotated[AgentConfiguration, "The main settings"]
    DebugConfig: Annotated[dict[str, object], "The configuration at startup, with secrets hidden"]
    Coord: response_types.Coordinate
    Member: Annotated[GossipMember, "The agent's entry in the LAN gossip pool"]
    Stats: Annotated[dict[str, dict[str, str]], "Runtime statistics by section"]
    Meta: Annotated[dict[str, str], "The node metadata"]
    xDS: Annotated[XdsSupport, "The agent's xDS server, from which Envoy gets its configuration"]


class AgentVersion(TypedDict):
    """An agent's version."""

    SHA: Annotated[str, "Always empty"]
    BuildDate: str
    HumanVersion: Annotated[str, "The Consul API version, with the Mesh version as build metadata"]
    FIPS: Annotated[str, "Always empty"]


def member_json(member: Member) -> GossipMember:
    """Convert a gossip member to a row of /v1/agent/members."""
    return {
        "Name": member.name,
        "Addr": member.address,
        "Port": member.port,
        "Tags": dict(sorted(member.tags.items())),
        "Status": STATUS_NUMBERS[member.status],
        "ProtocolMin": member.protocol_min,
        "ProtocolMax": member.protocol_max,
        "ProtocolCur": member.protocol_current,
        "DelegateMin": member.delegate_min,
        "DelegateMax": member.delegate_max,
        "DelegateCur": member.delegate_current,
    }


class RequestLeave(Protocol):
    """A function that makes the agent leave. It raises Refused if that would end the quorum, or is incomplete."""

    async def __call__(self, *, force: bool) -> None: ...


class AgentApi(Endpoints):
    """The endpoints about the agent itself. They are local, so they work without servers or a leader."""

    def __init__(
        self,
        config: AgentConfig,
        runtime: Runtime,
        *,
        node: Callable[[], Node],
        state: LocalState,
        gossip: Gossip,
        wan: Gossip | None = None,
        metrics: MetricsView,
        examples: Callable[[], Mapping[str, Example]] = dict,
        server_statistics: Callable[[], Statistics],
        request_leave: RequestLeave,
        reload: Callable[[], Awaitable[str]],
        xds_ports: Callable[[], tuple[int, int]] = lambda: (-1, -1),
        remove_datacenter: Callable[[str, str], Awaitable[bool]] | None = None,
        remove_node: Callable[[str, RemoveNodeCall], Awaitable[bool]] | None = None,
        all_members: Callable[[str], Awaitable[tuple[Member, ...]]] | None = None,
        join_lan: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        """Create the endpoints.

        `server_statistics` is a function that returns the `consul` and (on servers) `raft` sections of /v1/agent/self.
        `request_leave` is a function that makes the agent leave the cluster. It returns once the other members know,
        and the agent stops after the response is sent. `wan` is a server's WAN gossip pool. `examples` is a function
        that returns traced requests, which become the exemplars of the latency metrics. `xds_ports` returns the
        plaintext and TLS ports on which the xDS server listens. `remove_datacenter` takes an ACL token and a name,
        and `remove_node` an ACL token and a call to the leader. `all_members` also returns those that do not gossip.
        `join_lan` joins through an address, and can also move the agent to another cluster.
        """
        self._config = config
        self._runtime = runtime
        self._examples = examples
        self._xds_ports = xds_ports
        self._node = node
        self._state = state
        self._gossip = gossip
        self._wan = wan
        self._remove_datacenter = remove_datacenter
        self._remove_node = remove_node
        self._all_members = all_members
        self._join_lan = join_lan
        self._metrics = metrics
        self._server_statistics = server_statistics
        self._request_leave = request_leave
        self._reload_configuration = reload

    # -- agent information

    @route(
        "GET /v1/agent/self",
        "Read the agent's configuration, gossip membership and statistics",
        by_agent("agent", "read", AGENT),
        answer=AgentSelf,
    )
    async def _self(self, request: ApiRequest) -> ApiResponse:
        config = self._config
        json_form: AgentSelf = {
            "Config": {
                "Datacenter": config.datacenter,
                "PrimaryDatacenter": config.token_datacenter,
                "NodeName": config.node_name,
                "NodeID": self._node().node_id,
                "Revision": f"mesh-{VERSION}",
                "Server": config.server,
                "Version": CONSUL_API_VERSION,
                "BuildDate": _BUILD_DATE,
                "BindAddr": config.bind_address,
            },
            "DebugConfig": self._debug_config(),
            "Coord": coordinate_json(self._gossip.coordinate()),
            "Member": member_json(self._gossip.local_member()),
            "Stats": self._statistics(),
            "Meta": dict(sorted(self._node().meta.items())),
            "xDS": self._xds(),
        }
        return json_response(json_form)

    def _xds(self) -> XdsSupport:
        plaintext, tls = self._xds_ports()
        return {
            "SupportedProxies": {"envoy": [ENVOY_VERSION]},
            "Port": tls if tls > 0 else plaintext,
            "Ports": {"Plaintext": plaintext, "TLS": tls},
        }

    def _debug_config(self) -> JsonObject:
        node, statistics = self._node(), self._server_statistics()
        acl, policies = statistics["consul"].get("acl"), statistics.get("default_policy", {})
        shown = debug_config(self._config, node.node_id, node.tagged_addresses, default_policies=policies)
        plaintext, tls = self._xds_ports()
        shown |= {"GRPCPort": plaintext} | ({"GRPCTLSPort": tls} if tls > 0 else {})  # Nomad connects Envoy to these
        return {"ACLsEnabled": acl == "enabled", **shown}  # the cluster's ACL mode overrides the config file

    def _statistics(self) -> dict[str, dict[str, str]]:
        services, checks = self._state.services(), self._state.checks()
        own: dict[str, dict[str, str]] = {
            "agent": {
                "check_monitors": "0",
                "check_ttls": str(sum(1 for check in checks if check.type == "ttl")),
                "checks": str(len(checks)),
                "services": str(len(services)),
            },
            "build": {
                "compile_advice": compile_advice(),
                "prerelease": "",
                "revision": f"mesh-{VERSION}",
                "version": CONSUL_API_VERSION,
                "version_metadata": "",
            },
            "runtime": {
                "arch": _GO_ARCHITECTURES.get(platform.machine(), platform.machine()),
                "cpu_count": str(os.cpu_count() or 0),
                "files_max": str(resource.getrlimit(resource.RLIMIT_NOFILE)[0]),
                "os": platform.system().lower(),
                "version": f"python{platform.python_version()}",
            },
            "serf_lan": self._gossip.statistics(),
        }
        if self._wan is not None:
            own["serf_wan"] = self._wan.statistics()
        for section, values in self._server_statistics().items():
            own[section] = own.get(section, {}) | dict(values)
        return {section: dict(sorted(own[section].items())) for section in sorted(own)}

    @route("GET /v1/agent/version", "Read the agent's version", PUBLIC, answer=AgentVersion)
    async def _version(self, request: ApiRequest) -> ApiResponse:
        human = f"{CONSUL_API_VERSION}+mesh.{VERSION.replace('+', '.')}"  # clients parse it as a semantic version
        json_form: AgentVersion = {"SHA": "", "BuildDate": _BUILD_DATE, "HumanVersion": human, "FIPS": ""}
        return json_response(json_form)

    @route(
        "GET /v1/agent/host",
        "Read the host's memory, CPU and disk information",
        by_agent("operator", "read"),
        answer=HostFacts,
    )
    async def _host(self, request: ApiRequest) -> ApiResponse:
        return json_response(await host_info(self._config.data_dir or "/", now_s=self._runtime.unix_time_s()))

    @route(
        "GET /v1/agent/metrics",
        "Read the metrics of the last complete 10 s interval",
        by_agent("agent", "read", AGENT),
        query=("format",),
        answer=MetricsForm,
        headers=("X-Consul-Reason",),
        others=(
            ResponseSpec(content_type=_PROMETHEUS_TYPE, when="With `format=prometheus`; empty if Prometheus is off"),
            ResponseSpec(content_type=CONTENT_TYPE, when="OpenMetrics, if the Accept header asks for it"),
        ),
    )
    async def _show_metrics(self, request: ApiRequest) -> ApiResponse:
        if request.params.get("format") != "prometheus":
            return json_response(self._metrics.json_form())
        if self._config.telemetry.prometheus_retention_time_s <= 0:
            reason = "Prometheus is not enabled since its retention time is not positive"
            return ApiResponse(200, b"", _PROMETHEUS_TYPE, (("X-Consul-Reason", reason),))
        return prometheus_response(request, await self._metrics.exposition(), self._examples)

    # -- members

    @route(
        "GET /v1/agent/members",
        "List the members of the gossip pool",
        by_handler("node", "read", "less"),
        query=("wan", "segment", "filter"),
        headers=(FILTERED_HEADER, WARNING),
        answer=list[GossipMember],
    )
    async def _members(self, request: ApiRequest) -> ApiResponse:
        if request.params.get("segment") not in ("", "_all"):
            if request.params.get("wan"):
                raise InvalidRequest("Cannot provide a segment with wan=true")
            raise Refused("Network segments are not supported in this version of Consul")
        gossip = self._pool(request)
        # Client agents are not in the WAN pool. As in Consul, they return an empty list.
        members, problems = ((), []) if gossip is None else await self._members_of(gossip)
        rows = [member_json(member) for member in members if _is_visible(request.authorizer, member)]
        headers = filtered_header(request, is_filtered=len(rows) < len(members))
        warnings = warning_headers("members", problems)
        return json_response(filter_rows(request, rows, "member"), headers=(*headers, *warnings))

    async def _members_of(self, gossip: Gossip, name: str = "") -> tuple[tuple[Member, ...], list[str]]:
        """Return the pool's members, or at least the one with `name`, and a warning if some may be missing."""
        if gossip is self._wan or self._all_members is None:
            return gossip.members(), []
        try:
            return await self._all_members(name), []
        except MeshError as error:
            return gossip.members(), [f"the list lacks the agents that only the servers know: {error}"]

    @route(
        "PUT /v1/agent/join/:address",
        "Join a cluster through the agent at an address",
        by_agent("agent", "write", AGENT),
        query=("wan",),
        parameters={"address": "The gossip address of an agent to join, as `host` or `host:port`"},
    )
    async def _join(self, request: ApiRequest) -> ApiResponse:
        gossip = self._pool(request)
        if gossip is None:
            raise Refused("Must be a server to join WAN cluster")
        address = request.capture("address", "Missing address to join")
        if gossip is self._wan or self._join_lan is None:
            await gossip.join([address])
        else:
            await self._join_lan(address)
        return empty_response()

    @route(
        "PUT /v1/agent/leave",
        "Leave the cluster gracefully and stop the agent",
        by_agent("agent", "write", AGENT),
        query=("force",),
        parameters={"force": (FLAG, "Stop a server even if that ends the quorum")},
    )
    async def _leave(self, request: ApiRequest) -> ApiResponse:
        await self._request_leave(force=request.params.flag("force"))
        return empty_response()

    @route(
        "PUT /v1/agent/reload",
        "Reload the agent's configuration",
        by_agent("agent", "write", AGENT),
        headers=(WARNING,),
    )
    async def _reload(self, request: ApiRequest) -> ApiResponse:
        del request
        notice = await self._reload_configuration()
        return ApiResponse(headers=warning_headers("reload", [notice] if notice else ()))

    @route(
        "PUT /v1/agent/force-leave/:node",
        "Force a failed member into the `left` state",
        by_agent("operator", "write"),
        query=("wan", "prune"),
        parameters={"prune": (FLAG, "Also remove the node from the member list")},
        headers=(WARNING,),
    )
    async def _force_leave(self, request: ApiRequest) -> ApiResponse:
        gossip = self._pool(request)
        if gossip is None:
            raise Refused("Must be a server to force-leave a node from the WAN cluster")
        name = request.capture("node", "Missing node name")
        call = RemoveNodeCall(node=name, prune=request.params.flag("prune"))
        statuses = [one.status for one in (await self._members_of(gossip, name))[0] if one.name == name]
        is_alive = "alive" in statuses
        is_known, problem = await gossip.force_leave(name, prune=call.prune) or bool(statuses), ""
        if gossip is self._wan:
            is_known = is_known or await self._remove_forgotten(request.token, name, gossip)
        elif self._remove_node is not None and not is_alive:  # restarted agents do not know members that had failed
            try:
                with trio.fail_after(REMOVE_NODE_TIMEOUT_S):
                    is_known |= await self._remove_node(request.token, call)
            except (MeshError, trio.TooSlowError) as error:
                problem = f"it may still be in the catalog: {str(error) or 'no leader responded'}"
        if not is_known:
            text = f"agent: No node found with name '{name}'"
            raise Refused(f"{text}; {problem}" if problem else text, code=Code.NODE_NOT_FOUND)
        return ApiResponse(headers=warning_headers(f"force-leave {name}", [problem])) if problem else empty_response()

    async def _remove_forgotten(self, token: str, server: str, wan: Gossip) -> bool:
        """Remove the datacenter of `NODE.DATACENTER` if gossip knows none of its servers, as after a restart."""
        node, _, datacenter = server.rpartition(".")
        if (
            not node
            or self._remove_datacenter is None
            or any(one.tags.get("dc") == datacenter for one in wan.members())
        ):
            return False
        return await self._remove_datacenter(token, datacenter)

    def _pool(self, request: ApiRequest) -> Gossip | None:
        """Return the WAN gossip pool if the request has `?wan`, otherwise the LAN gossip pool.

        On a client agent, which has no WAN pool, return None for `?wan`.
        """
        return self._wan if request.params.flag("wan") else self._gossip


def _is_visible(authorizer: AclAuthorizer, member: Member) -> bool:
    """Return whether the caller has `node:read` on the node of a gossip member.

    In the WAN pool, a member's name ends with `.<datacenter>`. That suffix is removed to get the node name.
    """
    return authorizer.allows("node", "read", member.name.removesuffix(f".{member.tags.get('dc')}"))
