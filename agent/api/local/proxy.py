"""/v1/agent/proxy: the configuration and live requests of this agent's proxy workers. Not in Consul."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Annotated, Literal, Never, Protocol, TypedDict

from agent.api.common.endpoints import Endpoints, route
from agent.api.local import endpoint_json
from agent.api.local.workers import ProxyWorker
from agent.api.observability.tap import (
    NDJSON_TYPE,
    PARAMETERS,
    QUERY,
    PollResult,
    stream_requests,
    tap_filter,
)
from agent.common.http.messages import ApiRequest, ApiResponse, json_response, text_response
from agent.common.http.permission import AGENT, by_agent
from agent.common.http.request import NOT_FOUND, ResponseSpec
from agent.host.sidecars.external_proxies import ExternalProxies, ExternalStatus
from agent.system.runtime import Runtime
from mesh.diagnosis.causes import as_caused
from mesh.errors import Unreachable
from mesh.proxy.telemetry.tap import TapFilter, TapRecord
from mesh.proxy.workers.description import Description


class Problem(Protocol):
    """The interface of a problem report: the ID of a sidecar, its service, and why some configuration is not served."""

    @property
    def proxy_id(self) -> str: ...
    @property
    def service(self) -> str: ...
    @property
    def reason(self) -> str: ...


class ProblemShape(TypedDict):
    """A part of a sidecar's configuration that is not being served, with the reason."""

    ProxyId: str
    Service: str
    Reason: Annotated[str, "The reason why the configuration is not served"]
    Cause: Annotated[str, "The cause as a name that does not change, such as `port_in_use`, or `other`"]
    Subject: Annotated[str, "The upstream for the cause `remote_upstream`, and the key source for `jwks_fetch`"]


XdsState = Literal["not connected", "pending", "rejected", "synced"]


class EnvoyShape(TypedDict):
    """An external proxy, and the state of its xDS streams."""

    ProxyId: Annotated[str, "The service ID of the sidecar or gateway"]
    Service: Annotated[str, "The name of its service"]
    EnvoyVersions: Annotated[tuple[str, ...], "The version of each connected Envoy"]
    XdsState: Annotated[
        XdsState,
        "`synced` if Envoy has accepted every update, `pending` until it responds, `rejected` or `not connected`",
    ]
    Approximations: Annotated[
        tuple[str, ...], "The configured features that Envoy lacks, each with its behavior instead"
    ]


class HeldConfiguration(TypedDict):
    """The configuration loaded in each proxy worker, and the state of each external proxy."""

    Service: str
    Workers: Annotated[tuple[endpoint_json.Description, ...], "The configuration of each worker"]
    Envoys: Annotated[list[EnvoyShape], "The external proxies"]
    Problems: Annotated[list[ProblemShape], "The current configuration problems"]
    SandboxGaps: Annotated[list[str], "What the kernel cannot deny the workers, and why"]
    ReplacedWorkers: Annotated[list[ProxyWorker], "The workers that accept no connections, but still have some"]


class Views(Protocol):
    """The interface for reading the configuration of the proxy worker processes and tapping their requests."""

    async def describe(self, service: str) -> tuple[Description, ...]: ...

    async def serves(self, service: str) -> bool: ...

    async def tap(self, key: str, wanted: TapFilter) -> tuple[tuple[TapRecord, ...], int]: ...

    async def end_tap(self, key: str) -> None: ...


class AgentProxyApi(Endpoints):
    """The proxy inspection endpoints. They are local, so they work without servers or a leader."""

    def __init__(
        self,
        views: Views,
        problems: Callable[[], Sequence[Problem]],
        runtime: Runtime,
        datacenter: str,
        external: ExternalProxies | None = None,
        sandbox_gaps: Callable[[], list[str]] = list,
        replaced_workers: Callable[[], list[ProxyWorker]] = list,
    ) -> None:
        """Create the endpoints.

        `problems` is a function that returns the parts of the sidecars' configuration that could not be put into
        effect, each with the reason.
        """
        self._views = views
        self._sandbox_gaps = sandbox_gaps
        self._replaced_workers = replaced_workers
        self._problems = problems
        self._external = external
        self._runtime = runtime
        self._datacenter = datacenter

    @route(
        "GET /v1/agent/proxy/config",
        "Read the proxy workers' configuration, optionally for one service or sidecar",
        by_agent("agent", "read", AGENT),
        query=("service",),
        answer=HeldConfiguration,
        others=(NOT_FOUND,),
    )
    async def _config(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        service = request.params.get("service")
        problems = [_problem_json(one) for one in self._problems() if service in ("", one.proxy_id, one.service)]
        envoys = [one for one in self._envoys() if service in ("", one["ProxyId"], one["Service"])]
        try:
            workers = await self._views.describe(service)
        except Unreachable:
            if not problems and not envoys:
                raise
            workers = ()  # the problems may explain why no worker is running
        if (
            service
            and not (problems or envoys)
            and not any(worker.listeners or worker.certificates for worker in workers)
        ):
            return _not_served(service)
        described = tuple(map(endpoint_json.description_json, workers))
        json_form: HeldConfiguration = {
            "Service": service,
            "Workers": described,
            "Envoys": envoys,
            "Problems": problems,
            "SandboxGaps": self._sandbox_gaps(),
            "ReplacedWorkers": self._replaced_workers(),
        }
        return json_response(json_form)

    def _envoys(self) -> Iterator[EnvoyShape]:
        if self._external is None:
            return
        for proxy_id in sorted(self._external.ids):
            proxy, status = self._external.get(proxy_id), self._external.status(proxy_id)
            assert proxy is not None
            yield {
                "ProxyId": proxy_id,
                "Service": proxy.sidecar.service,
                "EnvoyVersions": status.envoy_versions,
                "XdsState": _xds_state(status),
                "Approximations": status.approximations,
            }

    @route(
        "GET /v1/agent/proxy/tap",
        "Stream the requests of this agent's sidecars as they complete",
        by_agent("agent", "write", AGENT),  # exposes other callers' requests
        query=QUERY,
        parameters=PARAMETERS,
        answer=Never,
        others=(
            NOT_FOUND,
            ResponseSpec(200, TapRecord, "One JSON line per request", NDJSON_TYPE),
        ),
    )
    async def _tap(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        wanted = tap_filter(request)
        count_max = request.params.unsigned("max") or 0
        key = self._runtime.new_uuid()
        if wanted.service and not await self._views.serves(wanted.service):
            # Otherwise a misspelled name would wait forever.
            return _not_served(wanted.service, ". To tap the sidecars of all agents, use `mesh tap -everywhere`")
        await self._views.tap(key, wanted)  # start now, so that errors come before the response headers

        async def take() -> PollResult:
            return PollResult(*await self._views.tap(key, wanted))

        return ApiResponse(
            content_type=NDJSON_TYPE,
            stream=partial(stream_requests, take, partial(self._views.end_tap, key), count_max),
        )


def _xds_state(status: ExternalStatus) -> XdsState:
    if not status.streams:
        return "not connected"
    if status.has_rejected:
        return "rejected"
    return "synced" if status.is_synced else "pending"


def _problem_json(problem: Problem) -> ProblemShape:
    reason = as_caused(problem.reason)
    return {
        "ProxyId": problem.proxy_id,
        "Service": problem.service,
        "Reason": str(reason),
        "Cause": reason.cause,
        "Subject": reason.subject,
    }


def _not_served(service: str, advice: str = "") -> ApiResponse:
    return text_response(f"This agent serves no sidecar for the service {service!r}{advice}", status=404)
