"""On-disk storage of this agent's service and check registrations, and of the results of TTL checks.

Each service, separately registered check and TTL result has its own file (mode 0600), which is replaced atomically. A
registration is fsynced before the API caller gets a response, except for a workload's, which root's process would send
again.
"""

import contextlib
import hashlib
import logging
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec
import trio

from agent.system.files import replace_file, sync_folder
from agent.system.logs.repeats import RepeatedLog
from mesh.errors import StorageFailed
from mesh.model.catalog import Service
from mesh.model.check import CheckCause, CheckDefinition, CheckStatus
from mesh.model.security.authors import Author, Grant

FILE_BYTES_MAX = 16 * 1024 * 1024
RETRY_S = 10.0  # for deferred writes

_LOG = logging.getLogger("mesh.local_state")


class StoredService(msgspec.Struct, frozen=True):
    """The content of a file in `services/`: a service and the checks registered with it."""

    service: Service
    checks: tuple[CheckDefinition, ...] = ()
    sidecar_of: str = ""  # for a sidecar, the ID of its parent service
    token: str = ""  # secret of the registering token
    grant: Grant | None = None  # that token's permissions, if they are known
    runs_mesh_gateways: bool = True  # `agent.migrations.data_dir` leaves a gateway unmanaged if its file lacks this
    registrant: str = ""  # if `token` is a gateway's own: the hex digest of the registering token's secret
    label_author: Author | None = None  # see `ServiceDefinition`
    registered_at_s: float = 0.0  # the Unix time, by which a unit finds its latest registration
    inherits_weights: bool | None = None  # None in older files, whose sidecars do so if they have the default weights

    def __repr__(self) -> str:
        return f"StoredService({self.service!r})"


class StoredCheck(msgspec.Struct, frozen=True):
    """The content of a file in `checks/`: a check that was registered on its own, not as part of a service."""

    definition: CheckDefinition
    grant: Grant | None = None  # the permissions of the registering token, if they are known


class StoredResult(msgspec.Struct, frozen=True):
    """The content of a file in `checks/state/`: a TTL check's last result, valid until `expires_at_s` (Unix time)."""

    check_id: str
    status: CheckStatus
    output: str
    expires_at_s: float
    cause: CheckCause = ""
    is_repeatable: bool = False


class StoredPorts(msgspec.Struct, frozen=True):
    """The content of the file in `sidecar-ports/`: the ports of the sidecars in configuration files, by their key."""

    ports: dict[str, int]


class RedirectedSidecar(msgspec.Struct, frozen=True, kw_only=True):
    """A sidecar to whose `port` the rules of `mesh redirect-traffic` lead the callers of `service_ports`."""

    rules_key: str  # the case-folded proxy ID in the rules
    service: str
    port: int
    service_ports: tuple[int, ...]


class StoredRedirections(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file in `redirected-ports/`."""

    sidecars: tuple[RedirectedSidecar, ...]


class FileChange(msgspec.Struct, frozen=True):
    """A pending write of a file, or its removal if `data` is None."""

    path: Path
    data: bytes | None


class LocalFiles:
    """The files in the data directory that store this agent's services, checks and TTL check results.

    If the agent has no data directory, nothing is stored.
    """

    def __init__(self, data_dir: Path | None) -> None:
        self._data_dir = data_dir
        self._deferred: dict[Path, FileChange] = {}
        self._has_deferred = trio.Event()
        self._repeats = RepeatedLog(_LOG)
        self._writing = trio.Lock()  # keeps a deferred write from overtaking a later change of its file

    def service(self, key: str, stored: StoredService | None) -> FileChange:
        """Return a pending write of a service's file, or a pending deletion if `stored` is None.

        `key` is the case-folded service ID. Pass the result to `apply`.
        """
        return self._change("services", key, stored)

    def check(self, key: str, stored: StoredCheck | None) -> FileChange:
        """Return a pending write of a check's own file, or a pending deletion if `stored` is None."""
        return self._change("checks", key, stored)

    def result(self, key: str, stored: StoredResult | None) -> FileChange:
        """Return a pending write of the file with a TTL check's result, or a pending deletion if `stored` is None."""
        return self._change("checks/state", key, stored)

    def sidecar_ports(self, ports: dict[str, int]) -> FileChange:
        """Return a pending write of the ports of the sidecars in configuration files, or a deletion without any."""
        return self._change("sidecar-ports", "", StoredPorts(ports) if ports else None)

    async def read_sidecar_ports(self) -> dict[str, int]:
        """Return the ports that `sidecar_ports` has stored. Raises StorageFailed."""
        if self._data_dir is None:
            return {}
        folder, decoder = self._data_dir / "sidecar-ports", msgspec.json.Decoder(StoredPorts)
        found = await trio.to_thread.run_sync(_read_folder, folder, decoder)
        return found[0].ports if found else {}

    def redirected_sidecars(self, sidecars: tuple[RedirectedSidecar, ...]) -> FileChange:
        """Return a pending write of the redirected sidecars."""
        return self._change("redirected-ports", "", StoredRedirections(sidecars=sidecars))

    async def read_redirected_sidecars(self) -> tuple[RedirectedSidecar, ...]:
        """Return what `redirected_sidecars` has stored. Raises StorageFailed."""
        if self._data_dir is None:
            return ()
        folder, decoder = self._data_dir / "redirected-ports", msgspec.json.Decoder(StoredRedirections)
        found = await trio.to_thread.run_sync(_read_folder, folder, decoder)
        return found[0].sidecars if found else ()

    def _change(self, folder: str, key: str, stored: msgspec.Struct | None) -> FileChange:
        # IDs may contain any character, including slashes, so the file name is a hash.
        path = (self._data_dir or Path()) / folder / f"{hashlib.sha256(key.encode()).hexdigest()}.json"
        return FileChange(path, None if stored is None else msgspec.json.encode(stored))

    async def apply(self, changes: Sequence[FileChange], *, durable: bool = True) -> None:
        """Write or delete the files in `changes`, with fsync if `durable` is true. Raises StorageFailed on failure."""
        if self._data_dir is not None and changes:
            # Cancellation does not abandon the thread, so disk and memory stay consistent.
            async with self._writing if self._deferred else contextlib.nullcontext():
                await trio.to_thread.run_sync(partial(_write_all, changes, durable=durable))
                for change in changes:
                    self._deferred.pop(change.path, None)

    async def apply_or_defer(self, changes: Sequence[FileChange]) -> None:
        """Apply the changes of an action that must work on a full disk too. `run` retries them if necessary."""
        try:
            await self.apply(changes)
        except StorageFailed as error:
            _LOG.error("%s; the change is in effect, but is lost if the agent restarts before it can be stored", error)
            self.defer(changes)

    def defer(self, changes: Sequence[FileChange]) -> None:
        """Leave the changes to `run`."""
        if self._data_dir is not None:
            self._deferred |= {change.path: change for change in changes}
            self._has_deferred.set()

    async def run(self) -> None:
        """Write the deferred changes, and retry them, until cancelled."""
        while True:
            with trio.move_on_after(RETRY_S if self._deferred else math.inf):
                await self._has_deferred.wait()
            self._has_deferred = trio.Event()
            await self.write_deferred()

    async def write_deferred(self) -> None:
        """Try each deferred change once."""
        async with self._writing:
            for change in list(self._deferred.values()):
                try:
                    await trio.to_thread.run_sync(partial(_write_all, [change], durable=True))
                except StorageFailed as error:
                    self._repeats.warning("deferred", "%s; the change is in effect, and will be stored later", error)
                    continue
                if self._deferred.get(change.path) is change:
                    del self._deferred[change.path]

    async def read(self) -> tuple[list[StoredService], list[StoredCheck], list[StoredResult]]:
        """Return all stored services, checks and results, skipping invalid files. Raises StorageFailed."""
        return ([], [], []) if self._data_dir is None else await trio.to_thread.run_sync(_read_all, self._data_dir)


def _write_all(changes: Sequence[FileChange], *, durable: bool) -> None:
    """Write or delete each file in `changes`. Each write is atomic. Raises StorageFailed on I/O errors."""
    folders: set[Path] = set()
    for change in changes:
        try:
            if change.data is None:
                if not change.path.exists():
                    continue
                change.path.unlink()
            else:
                change.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                replace_file(change.path, change.data, durable=durable)
        except OSError as error:
            raise StorageFailed(f"{change.path}: cannot store the registration: {error.strerror}") from error
        folders.add(change.path.parent)
    for folder in sorted(folders) if durable else ():
        try:
            sync_folder(folder)
        except OSError as error:
            raise StorageFailed(f"{folder}: cannot store the registration: {error.strerror}") from error


def _read_all(
    data_dir: Path,
) -> tuple[list[StoredService], list[StoredCheck], list[StoredResult]]:
    return (
        _read_folder(data_dir / "services", msgspec.json.Decoder(StoredService)),
        _read_folder(data_dir / "checks", msgspec.json.Decoder(StoredCheck)),
        _read_folder(data_dir / "checks" / "state", msgspec.json.Decoder(StoredResult)),
    )


def _read_folder[StoredT](folder: Path, decoder: msgspec.json.Decoder[StoredT]) -> list[StoredT]:
    """Decode a directory's files in name order, logging and skipping invalid ones. Raises StorageFailed."""
    values: list[StoredT] = []
    try:
        paths = sorted(folder.glob("*.json")) if folder.exists() else []
        for path in paths:
            with path.open("rb") as file:
                data = file.read(FILE_BYTES_MAX)
            try:
                values.append(decoder.decode(data))
            except (msgspec.DecodeError, ValueError, RecursionError) as error:  # ValueError: not UTF-8
                _LOG.error(
                    "the file %s is invalid, so the service or check data in it was not restored: %s", path, error
                )
    except OSError as error:
        raise StorageFailed(f"{folder}: cannot read the stored registrations: {error.strerror}") from error
    return values
