"""/v1/snapshot: backup and restore of the cluster's state."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from tempfile import TemporaryFile
from typing import IO, Annotated, Never, TypedDict

import trio
from msgspec.structs import replace

from agent.api.common.endpoints import route
from agent.api.common.family import StateFamily
from agent.api.query_descriptions import FLAG
from agent.cluster.state.backend import Backend
from agent.common.http.messages import (
    ApiRequest,
    ApiResponse,
    Send,
    empty_response,
    json_response,
    query_headers,
    require_applied,
)
from agent.common.http.permission import by_agent, by_servers
from agent.common.http.request import READ_HEADERS, ResponseSpec, Route
from agent.common.parsing.user_files import ARCHIVE_BYTES_MAX
from agent.common.rpc.calls import ArchiveCall, ArchivePart
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.system.runtime import Runtime
from mesh.errors import InvalidRequest, ProtocolError
from mesh.model.command import Applied, RestoreChunk, RestoreEnd, RestoreReport
from mesh.model.query import GetCaRoots, ReadMeta, ReadOptions
lazy from agent.diagnosis.writes.restore_preview import preview_restore
lazy from agent.server.backups.snapshot_archive import ArchiveMeta, blocks, pieces, read_archive

_LOG = logging.getLogger("mesh.http")
_GZIP_TYPE, _ENCRYPTED_TYPE = "application/x-gzip", "application/octet-stream"
_GZIP_START = b"\x1f\x8b"
_REVERT_ACCESS = {"revert-access": (FLAG, "Also rewind credentials: deleted ones return, and later tokens end")}


class RestoredAccess(TypedDict):
    """The effect of a restore on access."""

    Returned: Annotated[list[str], "The objects that may allow more than before the restore"]
    Withheld: Annotated[list[str], "The snapshot's deleted credentials and stopped learning, which are not restored"]
    Kept: Annotated[list[str], "The later tokens, their policies and roles, and the renewed peerings, which stay"]


class RestorePreview(RestoredAccess):
    """The effect that a restore would have on access."""

    Ended: Annotated[list[str], "The intentions that may deny more, and the ACL objects and peerings that are removed"]
    Warnings: Annotated[list[str], "The recent calls that would be denied or allowed"]


def _access_json(report: RestoreReport) -> RestoredAccess:
    return RestoredAccess(Returned=[*report.returned], Withheld=[*report.withheld], Kept=[*report.kept])


class SnapshotApi(StateFamily):
    """The snapshot endpoints. A snapshot is secret, because it contains the CA's private key."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        runtime: Runtime,
        *,
        part: Callable[[str, ArchiveCall], Awaitable[ArchivePart]],
        folder: str | None,
        cut_calls: CutCalls,
    ) -> None:
        """Create the endpoints.

        `part` is a function that fetches a snapshot from the servers, one chunk per call. `folder` is the directory in
        which uploaded snapshots are unpacked.
        """
        super().__init__(backend, datacenter)
        self._runtime = runtime
        self._part = part
        self._folder = folder
        self._cut_calls = cut_calls

    def _make_file(self) -> IO[bytes]:
        return TemporaryFile(dir=self._folder)

    def routes(self) -> tuple[Route, ...]:
        """Return the routes. The archive of a restore is received into a file."""
        return tuple(
            replace(one, make_body_file=self._make_file) if one.method != "GET" else one for one in super().routes()
        )

    @route(
        "GET /v1/snapshot",
        "Save a snapshot of the cluster's state; it contains the CA's private keys",
        by_servers("acl", "write"),
        query=("stale", "encrypt"),
        parameters={"encrypt": (FLAG, "Encrypt it with the recovery key, if any; only the CLI restores such a file")},
        answer=Never,
        others=(ResponseSpec(content_type=_GZIP_TYPE), ResponseSpec(content_type=_ENCRYPTED_TYPE, when="If encrypted")),
        headers=READ_HEADERS,
    )
    async def _save(self, request: ApiRequest) -> ApiResponse:
        call = ArchiveCall(stale=request.params.has("stale"), encrypts=request.params.flag("encrypt"))
        first = await self._part(request.token, call)
        content_type = _GZIP_TYPE if first.data.startswith(_GZIP_START) else _ENCRYPTED_TYPE
        options = ReadOptions(consistency="stale" if request.params.has("stale") else "default")
        headers = query_headers(ReadMeta(first.index), options)
        return ApiResponse(
            200, content_type=content_type, headers=headers, stream=partial(self._send, request.token, first)
        )

    async def _send(self, token: str, part: ArchivePart, send: Send) -> None:
        offset = 0
        while True:
            await send(part.data)
            offset += len(part.data)
            if offset >= part.size:
                return
            part = await self._part(token, ArchiveCall(part.archive_id, offset))

    async def _received(self, request: ApiRequest) -> tuple[ArchiveMeta, IO[bytes]]:
        """Verify the archive in a request's body, and return its metadata and its state."""
        assert request.body_file is not None
        with request.body_file as archive:
            if request.params.datacenter():  # reject an unknown one before the archive is processed
                await self._backend(request).read(GetCaRoots(), ReadOptions(consistency="stale"))
            archive.seek(0)
            try:
                return await trio.to_thread.run_sync(read_archive, archive, self._folder)
            except ProtocolError as error:
                raise InvalidRequest(f"failed to restore snapshot: {error}; nothing was changed") from error

    async def _current_state(self, token: str) -> IO[bytes]:
        with self._make_file() as archive:

            async def write(data: bytes) -> None:
                await trio.to_thread.run_sync(archive.write, data)

            await self._send(token, await self._part(token, ArchiveCall()), write)
            archive.seek(0)
            return (await trio.to_thread.run_sync(read_archive, archive, self._folder))[1]

    @route(
        "POST /v1/snapshot/dry-run",
        "Show the access and the recent calls that restoring a snapshot would allow or deny; writes nothing",
        by_agent("acl", "write"),
        body_bytes_max=ARCHIVE_BYTES_MAX,
        body=(),
        query=("revert-access",),
        parameters=_REVERT_ACCESS,
        answer=RestorePreview,
    )
    async def _preview(self, request: ApiRequest) -> ApiResponse:
        reverts_access = request.params.flag("revert-access")
        command = RestoreEnd("", 0, reverts_access=reverts_access, operator=request.authorizer.accessor)
        with (await self._received(request))[1] as saved, await self._current_state(request.token) as current:
            report, ended, proposal = await trio.to_thread.run_sync(
                preview_restore, blocks(saved), blocks(current), command
            )
        warnings = await self._cut_calls.warnings(request, proposal)
        return json_response(RestorePreview(**_access_json(report), Ended=[*ended], Warnings=warnings))

    @route(
        "PUT /v1/snapshot",
        "Restore a snapshot, replacing the cluster's state",
        by_agent("acl", "write"),  # checked before the archive is read
        body_bytes_max=ARCHIVE_BYTES_MAX,
        body=(),
        query=("report", "revert-access"),
        parameters={
            "report": (FLAG, "List the access that returns; without it, the response is empty"),
            **_REVERT_ACCESS,
        },
        others=(ResponseSpec(shape=RestoredAccess, when="With `report`"),),
    )
    async def _restore(self, request: ApiRequest) -> ApiResponse:
        meta, state = await self._received(request)
        restore_id, size = self._runtime.new_uuid(), 0
        with state:
            remaining = pieces(state)
            while (piece := await trio.to_thread.run_sync(next, remaining, b"")) != b"":
                require_applied(
                    await self._backend(request).apply(RestoreChunk(restore_id, size, piece, is_exact=True))
                )
                size += len(piece)
        end = RestoreEnd(restore_id, size, with_report=True, reverts_access=request.params.flag("revert-access"))
        result = await self._backend(request).apply(end)
        require_applied(result)
        _LOG.warning(
            "the cluster's state was replaced by restoring snapshot %s from datacenter %s", meta.id, meta.datacenter
        )
        if isinstance(result, Applied) and isinstance(report := result.restore, RestoreReport):
            for line in report.returned:
                _LOG.warning("the restore may have brought back access: %r", line)
            if request.params.flag("report"):
                return json_response(_access_json(report))
        return empty_response()
