"""/v1/agent/workload: the containers and systemd units of this host, for `mesh-workloads.service`. Not in Consul."""

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

import msgspec
import trio

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.struct_bodies import struct_body, struct_schema
from agent.cluster.state.backend import Backend
from agent.common.http.messages import ApiRequest, ApiResponse, empty_response, json_response
from agent.common.http.permission import AGENT, by_agent
from agent.common.http.request import NOT_FOUND
from agent.host.workloads.definition import workload_definition
from agent.host.workloads.prediction import would_enforce_egress
from agent.host.workloads.registry import Workloads
from agent.system.error_isolation import isolate_request
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.ports import TRANSPARENT_PORT
from mesh.errors import MeshError, PermissionDenied
from mesh.model.host_workloads import (
    FailedCalls,
    GuestAccess,
    WorkloadBatch,
    WorkloadBatchResult,
    WorkloadFailure,
    WorkloadKind,
    WorkloadList,
    WorkloadSpec,
    WorkloadStatus,
)
from mesh.model.security.workload_identity import required_names
from mesh.names import fold

_WRITE: Final = by_agent("agent", "write", AGENT)
_HASH_CHARACTERS: Final = 16
_BURST_S: Final = 0.02  # one start changes several registrations and checks
_STATUS_S: Final = 0.001  # between two looks at the list, for each workload, because their cost grows with those
_PAUSE_S_MAX: Final = 0.25


class _ClaimProject(Protocol):
    async def __call__(
        self, request: ApiRequest, name: str, project: str, recorded: str | None, *, dry_run: bool = False
    ) -> None: ...


class AgentWorkloadsApi(Endpoints):
    """The endpoints that enroll, drain and remove workloads."""

    def __init__(
        self,
        backend: Backend,
        workloads: Workloads,
        claim: Callable[[ApiRequest, tuple[str, ...], WorkloadKind], Awaitable[AclAuthorizer]],
        claim_project: _ClaimProject,
    ) -> None:
        """Create the endpoints. `claim` is `NameOwnersApi.ensure_owned`, and `claim_project` its `ensure_project`."""
        self._workloads = workloads
        self._claim = claim
        self._claim_project = claim_project
        self._state = backend

    @route(
        "GET /v1/agent/workloads",
        "List this host's containers and units",
        by_agent("agent", "read", AGENT),
        query=("hash", "wait"),
        parameters={"hash": "Blocking query: wait until `Hash` differs from this value"},
        answer=WorkloadList,
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        found = self._current()
        with trio.move_on_after(request.read_options().wait_s):
            while found.hash == request.params.get("hash"):
                if await self._workloads.wait_for_change():
                    await trio.sleep(max(_BURST_S, min(_PAUSE_S_MAX, _STATUS_S * len(found.workloads))))
                found = self._current()
        return json_response(found, headers=(("X-Consul-ContentHash", found.hash),))

    def _current(self) -> WorkloadList:
        statuses, addresses = self._workloads.statuses(), self._workloads.addresses()
        digest = hashlib.sha256(msgspec.json.encode((statuses, addresses))).hexdigest()
        return WorkloadList(hash=digest[:_HASH_CHARACTERS], workloads=statuses, addresses=addresses)

    @route(
        "PUT /v1/agent/workload/:id",
        "Enroll a workload, and wait for its sidecar; also needs `service:write`, or a host's token that may claim it",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, WorkloadSpec),
        answer=WorkloadStatus,
    )
    async def _enroll(self, request: ApiRequest) -> ApiResponse:
        return json_response(await self._update(request, request.captures["id"], struct_body(request, WorkloadSpec)))

    @route(
        "PUT /v1/agent/workloads/batch",
        "Update several workloads and report pending successors, with the permissions of their single requests",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, WorkloadBatch),
        answer=WorkloadBatchResult,
    )
    async def _batch(self, request: ApiRequest) -> ApiResponse:
        batch = struct_body(request, WorkloadBatch)
        statuses: dict[str, WorkloadStatus] = {}
        errors: dict[str, str] = {}

        async def update(workload_id: str, spec: WorkloadSpec) -> None:
            try:
                with isolate_request(f"workload {workload_id}", "enrolling it"):
                    statuses[workload_id] = await self._update(request, workload_id, spec)
            except MeshError as error:
                errors[workload_id] = str(error)

        awaited = tuple(filter(self._workloads.expect_successor, batch.successors))
        async with trio.open_nursery() as nursery:
            for workload_id, spec in batch.workloads.items():
                nursery.start_soon(update, workload_id, spec)
        return json_response(WorkloadBatchResult(workloads=statuses, errors=errors, awaited=awaited))

    async def _update(self, request: ApiRequest, workload_id: str, spec: WorkloadSpec) -> WorkloadStatus:
        workload_definition(workload_id, spec, TRANSPARENT_PORT)  # a claim is permanent, so validate first
        with self._workloads.arriving(workload_id) as sequence:  # a later request may overtake it during a claim
            await self._workloads.require_record_or_server(workload_id, spec.service)
            if spec.project and not self._workloads.is_enrolled(workload_id, spec):
                recorded = self._workloads.recorded_project(workload_id, spec.service)
                await self._claim_project(request, spec.service, spec.project, recorded)
            authorizer = await self._claim(request, required_names(spec.service, spec.meta), spec.kind)
            with isolate_request(f"workload {workload_id}", "enrolling it"):
                return await self._workloads.enroll(workload_id, spec, request.token, authorizer, sequence)

    @route(
        "PUT /v1/agent/workloads/egress",
        "Return whether a workload would be limited to listed external hosts, without enrolling it",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, WorkloadSpec),
        answer=bool,
    )
    async def _predict_egress(self, request: ApiRequest) -> ApiResponse:
        spec = struct_body(request, WorkloadSpec)
        config = await self._workloads.known_config(spec.service)
        return json_response(await would_enforce_egress(self._state, spec, config))

    @route(
        "PUT /v1/agent/workloads/guest",
        "Return which of this host's containers would admit a container that has no sidecar",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, WorkloadSpec),
        answer=GuestAccess,
    )
    async def _authorize_guest(self, request: ApiRequest) -> ApiResponse:
        spec, name_problem = struct_body(request, WorkloadSpec), ""
        recorded = self._workloads.recorded_project("", spec.service)
        try:
            await self._claim_project(request, spec.service, spec.project, recorded, dry_run=True)
        except PermissionDenied as error:
            name_problem = str(error)
        return json_response(await self._workloads.guest_access(self._state, spec, name_problem))

    @route(
        "PUT /v1/agent/workload/:id/drain",
        "Move a workload's calls to other instances within 8 s, or else hold them for its successor",
        _WRITE,
        others=(NOT_FOUND,),
    )
    async def _drain(self, request: ApiRequest) -> ApiResponse:
        await self._workloads.drain(request.captures["id"])
        return empty_response()

    @route(
        "PUT /v1/agent/workload/:id/successor",
        "Report that a stopped workload's successor is pending, and return whether calls wait for it",
        _WRITE,
        answer=bool,
    )
    def _expect_successor(self, request: ApiRequest) -> ApiResponse:
        return json_response(self._workloads.expect_successor(request.captures["id"]))

    @route(
        "PUT /v1/agent/workload/:id/failure",
        "Remove a workload, and report its crash or why it could not be enrolled",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, WorkloadFailure),
    )
    async def _failure(self, request: ApiRequest) -> ApiResponse:
        await self._workloads.report_failure(request.captures["id"], struct_body(request, WorkloadFailure))
        return empty_response()

    @route(
        "PUT /v1/agent/workloads/failed-calls",
        "Count and log a workload's calls that failed before they reached its sidecar",
        _WRITE,
        body=(),
        body_schema=partial(struct_schema, FailedCalls),
    )
    def _failed_calls(self, request: ApiRequest) -> ApiResponse:
        self._workloads.failed_calls.record(struct_body(request, FailedCalls))
        return empty_response()

    @route("DELETE /v1/agent/workload/:id", "Remove a workload, if it exists", _WRITE)
    async def _remove(self, request: ApiRequest) -> ApiResponse:
        await self._workloads.remove(request.captures["id"])
        return empty_response()

    @route(
        "DELETE /v1/agent/service-record/:name",
        "Delete the rules and ports that this host stores for a service, once its last workload has ended",
        _WRITE,
    )
    def _remove_record(self, request: ApiRequest) -> ApiResponse:
        self._workloads.records.remove(fold(request.captures["name"]))
        return empty_response()
