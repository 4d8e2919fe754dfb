"""/v1/agent/service and /v1/agent/check: the services and checks registered with this agent, not the catalog."""

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol, cast, get_args

import msgspec
import trio
from msgspec.structs import replace

from agent.api.common import response_types
from agent.api.common.endpoints import Endpoints, route
from agent.api.common.response_types import omit_empty
from agent.api.common.struct_bodies import struct_body, struct_schema
from agent.api.common.warnings import WARNING, warning_headers
from agent.api.query_descriptions import FLAG
from agent.cluster.acl.own_tokens import RECOVERY_ACCESSOR
from agent.common.definitions import CHECK_FIELDS, SERVICE_FIELDS, check_definition, service_definition
from agent.common.http.messages import (
    FILTERED_HEADER,
    ApiRequest,
    ApiResponse,
    empty_response,
    json_response,
    text_response,
)
from agent.common.http.permission import AGENT, Precheck, by_agent, by_handler
from agent.common.http.request import NOT_FOUND, ResponseSpec
from agent.host.checks.runner import CheckRunner
from agent.host.gateways.tokens import GatewayTokens
from agent.host.services.auto_sidecars import AutoSidecars
from agent.host.services.local_state import LocalState, unknown_check, unknown_service
from agent.host.workloads.registry import Workloads
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import with_jitter
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.host_tokens import is_host
from mesh.errors import InvalidRequest, NotFound
from mesh.health.checks import AggregatedStatus, aggregate
from mesh.model.catalog import SIDECAR_KIND, Service
from mesh.model.check import Check, CheckStatus
from mesh.model.host_workloads import is_unlisted
from mesh.model.kubernetes_services import Readiness, is_from_kubernetes, readiness_check_id
from mesh.model.owners import socket_namespace
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.parsing.notices import collect_warnings
from mesh.parsing.strict_json import Fields
lazy from agent.api.common.family import filtered_header
lazy from agent.api.common.filtering import filtered_map
lazy from agent.api.common.json_forms import (
    check_json,
    connect_json,
    locality_json,
    ports_json,
    proxy_json,
    tagged_addresses_json,
    weights_json,
)

_HEALTH_CODES: dict[AggregatedStatus, int] = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}
_WORSE: dict[AggregatedStatus, int] = {"passing": 0, "warning": 1, "critical": 2, "maintenance": 3}
_HASH_CHARACTERS = 16
_UPDATE = ("Status", "Output")
_REPLACE_CHECKS = "replace-existing-checks"


def agent_service_json(service: Service, datacenter: str) -> response_types.AgentService:
    """Convert a local service to JSON, without `ContentHash`."""
    json_form: response_types.AgentService = {
        "Kind": service.kind,
        "ID": service.service_id,
        "Service": service.service,
        "Tags": list(service.tags),
        "Meta": dict(sorted(service.meta.items())),
        "Port": service.port,
        "Ports": ports_json(service),
        "Address": service.address,
        "SocketPath": service.socket_path,
        "TaggedAddresses": tagged_addresses_json(service.tagged_addresses),
        "Weights": weights_json(service),
        "EnableTagOverride": service.enable_tag_override,
        "Locality": locality_json(service.locality),
        "Connect": connect_json(service),
        "Datacenter": datacenter,
    }
    if service.proxy is not None:
        json_form["Proxy"] = proxy_json(service.proxy)
    return omit_empty(json_form, response_types.AgentService)


def content_hash(shape: response_types.AgentService) -> str:
    """Return a hash of a service's JSON, for hash-based blocking queries."""
    data = msgspec.json.encode(shape, order="deterministic")
    return hashlib.sha256(data).hexdigest()[:_HASH_CHARACTERS]


class ProxyDefaults(Protocol):
    """The defaults that config entries add to proxy registrations (see `agent.host.sidecars.SidecarManager`)."""

    def with_defaults(self, service: Service) -> Service:
        """Return the service with the defaults from config entries applied."""
        ...

    def subscribe_defaults(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever the defaults change. Return a function that unsubscribes."""
        ...


def _health_responses(json_form: object) -> tuple[ResponseSpec, ...]:
    """Return the OpenAPI descriptions of the responses of the agent's service health endpoints.

    Each status code (200, 404, 429 and 503) is listed twice: with a JSON body of the type `json_form`, and with plain
    text.
    """
    when = {200: "Passing", 404: "Service not found", 429: "Warning", 503: "Critical, or in maintenance"}
    return tuple(ResponseSpec(status, one, text) for status, text in when.items() for one in (json_form, None))


class AgentServicesApi(Endpoints):
    """The endpoints that read and write the agent's local services and checks.

    A write responds only after the change is on disk and, if a server is reachable, in the catalog. Clients rely on
    this: they query the catalog right after registering, and close their port right after deregistering.
    """

    def __init__(
        self,
        state: LocalState,
        defaults: ProxyDefaults,
        checks: CheckRunner,
        runtime: Runtime,
        datacenter: str,
        *,
        on_register: Callable[[str, list[Service]], None],
        on_deregister: Callable[[Service], None],
        written: Callable[[], Awaitable[None]],
        gateway_tokens: GatewayTokens,
        workloads: Workloads | None = None,
        auto_sidecars: AutoSidecars | None = None,
    ) -> None:
        """Create the endpoints.

        `written` is a function that waits until this agent's services and checks have been synced to the catalog. It
        also returns if a sync is not possible at the moment. `on_register` receives the ACL token that has registered
        services, and `on_deregister` a sidecar.
        """
        self._on_register, self._on_deregister = on_register, on_deregister
        self._written = written
        self._gateway_tokens = gateway_tokens
        self._workloads = workloads
        self._auto_sidecars = auto_sidecars
        self._state = state
        self._defaults = defaults
        self._checks = checks
        self._datacenter = datacenter
        self._runtime, self._rng = runtime, runtime.random_source("agent-api")

    # -- reads

    def _listed(self) -> list[Service]:
        return [service for service in self._state.services() if not is_unlisted(service)]

    def _service_json(self, service: Service) -> response_types.AgentService:
        return agent_service_json(self._defaults.with_defaults(service), self._datacenter)

    @route(
        "GET /v1/agent/services",
        "List this agent's services, keyed by ID",
        by_handler("service", "read", "less"),
        query=("filter",),
        headers=(FILTERED_HEADER,),
        answer=dict[str, response_types.AgentService],
    )
    async def _list_services(self, request: ApiRequest) -> ApiResponse:
        authorizer = request.authorizer
        services = {
            one.service_id: self._service_json(one)
            for one in self._listed()
            if authorizer.allows("service", "read", one.service)
        }
        # Filter expressions need every field, while the response omits empty ones.
        complete = {key: {"Proxy": {}, "Connect": {}} | json_form for key, json_form in services.items()}
        wanted = filtered_map(request, complete, "node-service")
        headers = filtered_header(request, is_filtered=len(services) < len(self._listed()))
        return json_response({key: json_form for key, json_form in services.items() if key in wanted}, headers=headers)

    @route(
        "GET /v1/agent/checks",
        "List this agent's checks, keyed by ID",
        by_handler("service", "read", "less"),
        query=("filter",),
        headers=(FILTERED_HEADER,),
        answer=dict[str, response_types.HealthCheck],
    )
    async def _list_checks(self, request: ApiRequest) -> ApiResponse:
        checks = {
            check.check_id: check_json(replace(check, exposed_port=self._checks.exposed_port(check.check_id)))
            for check in self._state.checks()
            if _may_read_check(request.authorizer, check)
        }
        for check in self._state.checks():
            if check.gateway is not None and check.check_id in checks:
                checks[check.check_id]["Gateway"] = msgspec.to_builtins(check.gateway)
        headers = filtered_header(request, is_filtered=len(checks) < len(self._state.checks()))
        return json_response(filtered_map(request, checks, "check"), headers=headers)

    @route(
        "GET /v1/agent/service/:id",
        "Read a local service",
        by_handler("service", "read"),
        query=("hash", "wait", "as-registered"),
        parameters={
            "hash": "Blocking query: wait until the content hash differs from this value",
            "as-registered": (FLAG, "Leave out the defaults that config entries add to a proxy"),
        },
        answer=response_types.AgentService,
        others=(NOT_FOUND,),
    )
    async def _service(self, request: ApiRequest) -> ApiResponse:
        """Return a local service. With `hash`, block until its content hash differs."""
        service_id = request.captures["id"]
        known = request.params.get("hash")
        wait_s = request.read_options().wait_s
        until = trio.current_time() + with_jitter(wait_s, self._rng)
        changed = trio.Event()

        def wake() -> None:
            changed.set()

        unsubscribes = self._state.subscribe(wake), self._defaults.subscribe_defaults(wake)
        try:
            while True:
                changed = trio.Event()
                service = self._state.service(service_id)
                if service is None:
                    raise NotFound(f"unknown service ID: {service_id}")
                request.authorizer.require("service", "read", service.service)
                is_plain = request.params.flag("as-registered")
                json_form = agent_service_json(service, self._datacenter) if is_plain else self._service_json(service)
                content = content_hash(json_form)
                if not known or known != content or trio.current_time() >= until:
                    break
                with trio.move_on_at(until):
                    await changed.wait()
        finally:
            for unsubscribe in unsubscribes:
                unsubscribe()
        json_form["ContentHash"] = content
        return json_response(json_form, headers=(("X-Consul-ContentHash", content),))

    # -- writes

    @route(
        "PUT /v1/agent/service/register",
        "Register a service, with its checks and its sidecar",
        by_handler("service", "write"),
        precheck=Precheck.named("service", "Name"),
        query=(_REPLACE_CHECKS,),
        parameters={"replace-existing-checks": (FLAG, "Remove the service's existing checks that are not in the body")},
        body=SERVICE_FIELDS,
        headers=(WARNING,),
    )
    async def _register_service(self, request: ApiRequest) -> ApiResponse:
        with collect_warnings(lenient=False) as notices:
            definition, params = service_definition(request.json()), request.params
        replace_checks = params.has(_REPLACE_CHECKS) and params.get(_REPLACE_CHECKS) in ("", "true")
        units = self._workloads if self._workloads and self._workloads.units_for(definition.service) else None
        if self._auto_sidecars and not units:
            definition = self._auto_sidecars.completed(definition)
        for part in (definition, definition.sidecar):
            if part is not None:  # before any other error; the local state checks again once it has its lock
                self._state.tenants.require_names(part.service, request.authorizer)
        token, now_s = request.token, self._runtime.unix_time_s()
        # A token in the definition is the service's own already.
        parent = "" if definition.token else token
        async with self._gateway_tokens.issued(definition.service, parent) as own:
            add = partial(self._state.add_service, definition, replace_checks=replace_checks, arrived_at_s=now_s)
            store = partial(add, token=token, authorizer=request.authorizer, gateway_token=own)
            await (units.register_application(definition.service, store) if units else store())
        await self._written()
        if (
            request.authorizer is not ALLOW_ALL and not request.authorizer.actual.host
        ):  # see `HostToken` for a host's own
            self._on_register(token, [part.service for part in (definition, definition.sidecar) if part])
        return ApiResponse(headers=warning_headers(f"service {definition.service.service_id}", notices))

    @route(
        "POST /v1/agent/service-comparison",
        "Check whether a service is registered exactly as in this definition, apart from its token",
        by_handler("service", "write"),  # checks can contain secrets, which a reader must not be able to guess
        precheck=Precheck.named("service", "Name"),
        body=SERVICE_FIELDS,
        answer=bool,
    )
    async def _compare_service(self, request: ApiRequest) -> ApiResponse:
        with collect_warnings(lenient=False):
            definition = service_definition(request.json())
        for part in filter(None, (definition, definition.sidecar)):
            self._state.tenants.require_names(part.service, request.authorizer)
        return json_response(self._state.is_registered_as(definition))

    def _require_check(self, authorizer: AclAuthorizer, check_id: str) -> None:
        """Raise an error if the health check does not exist, or if the caller lacks the permission to change it.

        The error for an unknown check is raised immediately, because another caller may be in the middle of registering
        a check with that ID.
        """
        check = self._state.check(check_id)
        if check is None:
            raise unknown_check(check_id)
        self._state.tenants.require_service(check.service_id, authorizer)

    @route(
        "PUT /v1/agent/service/deregister/:id",
        "Deregister a service and its checks",
        by_handler("service", "write"),
        others=(NOT_FOUND,),
    )
    async def _deregister_service(self, request: ApiRequest) -> ApiResponse:
        service = self._state.service(request.captures["id"])
        if service is None:  # fail immediately: another caller may be registering it
            raise unknown_service(request.captures["id"])
        node = self._state.node_name
        # The service's own token may have been deleted.
        if request.authorizer.accessor != RECOVERY_ACCESSOR and not is_host(request.authorizer, node):
            request.authorizer.require("service", "write", service.service)
        if is_unlisted(service) and not request.authorizer.unrecorded.allows("agent", "write", node):
            raise unknown_service(service.service_id)  # an application may deregister its ID before it registers
        own = self._state.tokens.gateway_token_of(service.service_id)
        sidecar = self._state.service(service.service_id + SIDECAR_SUFFIX) or service
        if sidecar.kind == SIDECAR_KIND and not (socket_namespace(sidecar) or sidecar.proxy_settings.host_workload):
            self._on_deregister(sidecar)
        await self._state.remove_service(request.captures["id"])
        await self._written()
        await self._gateway_tokens.delete(own)
        return empty_response()

    @route(
        "PUT /v1/agent/check/register",
        "Register a node check or a service check",
        by_handler("service", "write"),
        precheck=Precheck.any_of("service", "node"),
        body=CHECK_FIELDS,
        others=(NOT_FOUND,),
    )
    async def _register_check(self, request: ApiRequest) -> ApiResponse:
        definition = check_definition(request.json())
        self._state.tenants.require_service(definition.service_id, request.authorizer)
        await self._state.add_check(definition, authorizer=request.authorizer)
        await self._written()
        return empty_response()

    @route(
        "PUT /v1/agent/check/deregister/:id", "Deregister a check", by_handler("service", "write"), others=(NOT_FOUND,)
    )
    async def _deregister_check(self, request: ApiRequest) -> ApiResponse:
        self._require_check(request.authorizer, request.captures["id"])
        await self._state.remove_check(request.captures["id"])
        await self._written()
        return empty_response()

    @route(
        "PUT /v1/agent/check/pass/:id",
        "Mark a TTL check as passing",
        by_handler("service", "write"),
        query=("note",),
        others=(NOT_FOUND,),
    )
    async def _pass(self, request: ApiRequest) -> ApiResponse:
        return await self._heartbeat(request, "passing")

    @route(
        "PUT /v1/agent/check/warn/:id",
        "Mark a TTL check as warning",
        by_handler("service", "write"),
        query=("note",),
        others=(NOT_FOUND,),
    )
    async def _warn(self, request: ApiRequest) -> ApiResponse:
        return await self._heartbeat(request, "warning")

    @route(
        "PUT /v1/agent/check/fail/:id",
        "Mark a TTL check as critical",
        by_handler("service", "write"),
        query=("note",),
        others=(NOT_FOUND,),
    )
    async def _fail(self, request: ApiRequest) -> ApiResponse:
        return await self._heartbeat(request, "critical")

    async def _heartbeat(self, request: ApiRequest, status: CheckStatus) -> ApiResponse:
        return await self._update_ttl_check(request, status, request.params.get("note"))

    async def _update_ttl_check(self, request: ApiRequest, status: CheckStatus, output: str) -> ApiResponse:
        self._require_check(request.authorizer, request.captures["id"])
        await self._checks.heartbeat(request.captures["id"], status=status, output=output)
        await self._written()
        return empty_response()

    @route(
        "PUT /v1/agent/check/update/:id",
        "Set the status and output of a TTL check",
        by_handler("service", "write"),
        precheck=Precheck.any_of("service", "node"),
        body=_UPDATE,
        others=(NOT_FOUND,),
    )
    async def _update(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _UPDATE, snake=False)
        status = fields.text("Status")
        if status not in get_args(CheckStatus):
            raise InvalidRequest(f"Invalid check status: '{status}'")
        return await self._update_ttl_check(request, cast(CheckStatus, status), fields.text("Output"))

    @route(
        "PUT /v1/internal/pod-readiness/:id",
        "Set the readiness of a pod's instance. Only for the program that runs the agent of pods",
        by_agent("agent", "write", AGENT),
        body=(),
        body_schema=partial(struct_schema, Readiness),
        others=(NOT_FOUND,),
    )
    async def _pod_readiness(self, request: ApiRequest) -> ApiResponse:
        readiness, service = struct_body(request, Readiness), self._state.service(request.captures["id"])
        if service is None or not is_from_kubernetes(service):
            raise unknown_service(request.captures["id"])
        check_id = readiness_check_id(service.service_id)
        status: CheckStatus = "passing" if readiness.is_ready else "critical"
        await self._checks.heartbeat(check_id, status=status, output=readiness.output, cause=readiness.cause)
        await self._written()
        return empty_response()

    # -- health as a status code, for load balancers

    @route(
        "GET /v1/agent/health/service/id/:id",
        "Get a local service instance's health as an HTTP status, for load balancers",
        by_handler("service", "read"),
        query=("format",),
        parameters={"id": "The ID of the service instance"},
        answer=response_types.AgentServiceHealth,
        others=_health_responses(response_types.AgentServiceHealth),
        headers=("X-Consul-Reason",),
    )
    async def _health_by_id(self, request: ApiRequest) -> ApiResponse:
        service_id = request.capture("id", "Missing serviceID")
        service = self._state.service(service_id)
        if service is None:
            nothing: response_types.AgentServiceHealth = {
                "AggregatedStatus": "critical",
                "Service": None,
                "Checks": None,
            }
            return _health_response(request, 404, f"ServiceId {service_id} not found", nothing)
        request.authorizer.require("service", "read", service.service)
        status, json_form = self._health(service, request.authorizer)
        return _health_response(request, _HEALTH_CODES[status], status, json_form)

    @route(
        "GET /v1/agent/health/service/name/:name",
        "Get the worst health of a service's local instances as an HTTP status",
        by_agent("service", "read", ":name"),
        query=("format",),
        parameters={"name": "The service name"},
        answer=list[response_types.AgentServiceHealth],
        others=_health_responses(list[response_types.AgentServiceHealth]),
        headers=("X-Consul-Reason",),
    )
    async def _health_by_name(self, request: ApiRequest) -> ApiResponse:
        name = request.capture("name", "Missing service Name")
        found = [self._health(service, request.authorizer) for service in self._listed() if service.service == name]
        if not found:
            return _health_response(request, 404, f"ServiceName {name} Not Found", [])
        worst = max((status for status, _ in found), key=lambda status: _WORSE[status])
        return _health_response(request, _HEALTH_CODES[worst], worst, [json_form for _, json_form in found])

    def _health(
        self, service: Service, authorizer: AclAuthorizer
    ) -> tuple[AggregatedStatus, response_types.AgentServiceHealth]:
        """Return the combined status of a service's checks and its node's checks, and the JSON body that reports it.

        The status covers all of these checks, but the body lists only those that the caller may read.
        """
        checks = [*self._state.checks_of(service.service_id), *self._state.checks_of("")]
        status = aggregate(checks)
        json_form: response_types.AgentServiceHealth = {
            "AggregatedStatus": status,
            "Service": self._service_json(service),
            "Checks": [check_json(check) for check in checks if _may_read_check(authorizer, check)],
        }
        return status, json_form


def _may_read_check(authorizer: AclAuthorizer, check: Check) -> bool:
    """Return whether the caller may read a check: `service:read` for a service check, otherwise `node:read`."""
    if check.service_id:
        return authorizer.allows("service", "read", check.service_name)
    return authorizer.allows("node", "read", check.node)


def _health_response(request: ApiRequest, status: int, reason: str, value: object) -> ApiResponse:
    """Build the response of a service health endpoint, with the HTTP status code `status`.

    The body is `value` as JSON, or the string `reason` if the client asks for plain text. `reason` is also sent in the
    X-Consul-Reason header.
    """
    headers = (("X-Consul-Reason", reason),)
    if request.headers.get("accept", "").startswith("text/plain") or request.params.get("format") == "text":
        return text_response(reason, status=status, headers=headers)
    return json_response(value, status=status, headers=headers)
