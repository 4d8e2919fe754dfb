"""Snapshot archives that a server has created and that clients download in parts."""

from collections.abc import Callable, Iterable
from typing import IO

import msgspec
import trio

from agent.common.rpc.calls import ArchiveCall, ArchivePart
from agent.server.backups.snapshot_archive import ArchiveMeta, write_archive
from agent.server.raft.driver import RaftDriver
from agent.system.runtime import Runtime
from mesh.errors import LimitExceeded, NotFound, Refused

PART_BYTES = 1 << 20
OPEN_MAX = 4  # each is a file as large as the state
IDLE_S = 60.0  # an archive that is not read for this long is abandoned

Captured = tuple[ArchiveMeta, Callable[[], Iterable[bytes]]]
"""The metadata of a snapshot, and a function that serializes its state in a worker thread."""


class _Archive(msgspec.Struct):
    file: IO[bytes]
    size: int
    index: int
    until_s: float


class Archives:
    """The snapshot archives that are being downloaded from this server, by ID."""

    def __init__(
        self,
        raft: RaftDriver,
        capture: Callable[[], Callable[[], Iterable[bytes]]],
        runtime: Runtime,
        *,
        datacenter: str,
        folder: str | None,
        hold_s: float,
        recovery_key: Callable[[], str],
    ) -> None:
        """Start with no open archives.

        `capture` is the state machine's snapshot function (`Fsm.snapshot`). Archives are stored as unnamed temporary
        files in `folder`. `hold_s` is how many seconds the server waits for a quorum to confirm that it is the leader
        before it takes a snapshot. `recovery_key` returns the key that encrypts an archive on request, or "".
        """
        self._raft = raft
        self._capture = capture
        self._runtime = runtime
        self._datacenter = datacenter
        self._folder = folder
        self._hold_s = hold_s
        self._recovery_key = recovery_key
        self._open: dict[str, _Archive] = {}
        self._being_made = 0

    def __contains__(self, archive_id: str) -> bool:
        return archive_id in self._open

    async def answer(self, call: ArchiveCall) -> ArchivePart:
        """Serve a snapshot download: return the next part of an open archive, or the first part of a new snapshot.

        Before taking a new snapshot, the server confirms that it is the leader, unless `call.stale` is set.
        """
        if call.archive_id:
            return await self.part(call.archive_id, call.offset)
        if not call.stale:
            await self._raft.read_index(self._hold_s)
        elif not self._raft.is_caught_up:
            raise Refused(
                "this server has not applied its Raft log since it started, so a stale snapshot would lack data; "
                "wait for a leader, use another server, or stop this one and copy its data directory"
            )
        return await self.take(self._recovery_key() if call.encrypts else "")

    async def take(self, key: str) -> ArchivePart:
        """Store this server's state as an archive, encrypted if there is a `key`, and return the archive's first part.

        Raises LimitExceeded if four archives are already being created or downloaded.
        """
        self._drop_idle()
        if len(self._open) + self._being_made >= OPEN_MAX:
            raise LimitExceeded(f"{OPEN_MAX} snapshots are already in progress on this server; try again later")
        meta, capture = self._capture_now()
        self._being_made += 1
        try:
            file = await trio.to_thread.run_sync(lambda: write_archive(meta, capture(), self._folder, key))
        finally:
            self._being_made -= 1
        archive_id = f"{meta.id}-{self._runtime.new_uuid()}"
        self._open[archive_id] = _Archive(file, file.tell(), meta.index, trio.current_time() + IDLE_S)
        return await self.part(archive_id, 0)

    async def capture_as_leader(self) -> Captured:
        """Confirm with a quorum that this server is the leader, then take a snapshot. Raises NotLeader or NoLeader."""
        await self._raft.read_index(self._hold_s)
        return self._capture_now()

    def _capture_now(self) -> Captured:
        status = self._raft.status
        archive_id = f"{status.term}-{status.applied_index}-{int(self._runtime.unix_time_s() * 1000)}"
        meta = ArchiveMeta(id=archive_id, index=status.applied_index, term=status.term, datacenter=self._datacenter)
        return meta, self._capture()

    async def part(self, archive_id: str, offset: int) -> ArchivePart:
        """Return up to 1 MiB of the archive, starting at byte `offset`. Delete the archive after its last part.

        Raises NotFound if this server has no open archive with that ID.
        """
        archive = self._open.get(archive_id)
        if archive is None:
            raise NotFound(
                "the snapshot is gone because the download timed out or the leader changed; take a new snapshot"
            )
        archive.until_s = trio.current_time() + IDLE_S
        archive.file.seek(offset)
        data = archive.file.read(PART_BYTES)  # blocks only briefly: the file is still in the page cache
        if offset + len(data) >= archive.size:
            self._open.pop(archive_id).file.close()
        return ArchivePart(archive_id, archive.index, archive.size, data)

    def _drop_idle(self) -> None:
        now = trio.current_time()
        for archive_id in [one for one, archive in self._open.items() if now >= archive.until_s]:
            self._open.pop(archive_id).file.close()
