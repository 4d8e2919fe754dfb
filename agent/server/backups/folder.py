"""The directory of scheduled backups: file names, atomic writes and retention.

All methods block, so call them in a worker thread. They raise OSError.
"""

import errno
import os
import re
import shutil
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from agent.server.backups.snapshot_archive import ArchiveMeta, write_archive_into
from agent.system.files import sync_folder

RESERVE_BYTES = 256 << 20  # left free on the disk of the Raft log, because a failed write there stops the server
SPACE_SHARE = 0.1  # of the space that the backups take or that is free
EARLY = "-early"  # ends the name of a backup that a change has caused
# The early backups that stay, so that a mistake and the changes after it do not replace the last good one.
EARLY_NEWEST, EARLY_PERIODS, EARLY_PERIOD_S = 3, 6, 600
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"


class BackupFile(NamedTuple):
    """A complete backup. `taken_at_s` is the Unix time in its name."""

    taken_at_s: float
    path: Path


class BackupFolder:
    """A directory of backups, which other servers, clusters and programs may share.

    A backup is named `SERIES-TIME.snap` or `SERIES-TIME-early.snap`. Other files are never changed or deleted.
    """

    def __init__(self, path: Path, *, writer: str, data_dir: str = "") -> None:
        """Create the accessor. `writer` is this server's node ID, which names its incomplete file.

        If `data_dir` is on the same file system as `path`, a backup leaves RESERVE_BYTES of that file system free,
        or half of a small one.
        """
        self.path = path
        self._partial = path / f".{writer}.partial"
        self._data_dir = data_dir

    def prepare(self) -> None:
        """Create the directory if it is missing, check that it is writable, and delete an interrupted backup."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.close(self._create_partial())
        self._partial.unlink()

    def backups(self, series: str, suffix: str = "") -> list[BackupFile]:
        """Return the regular backups of a series, or those with a `suffix`, oldest first."""
        pattern = re.compile(rf"{re.escape(series)}-(\d{{8}}T\d{{6}}Z){suffix}\.snap")
        found = []
        for path in self.path.iterdir():
            if match := pattern.fullmatch(path.name):
                try:
                    taken_at = datetime.strptime(match[1], _TIME_FORMAT).replace(tzinfo=UTC)
                except ValueError:
                    continue  # not a date, so not a backup
                found.append(BackupFile(taken_at.timestamp(), path))
        return sorted(found)

    def write(
        self,
        series: str,
        unix_time_s: float,
        meta: ArchiveMeta,
        chunks: Iterable[bytes],
        key: str = "",
        suffix: str = "",
    ) -> BackupFile:
        """Write a backup with mode 0600, encrypted if there is a `key`. It gets its name once it is synced to disk."""
        path = self.path / f"{series}-{datetime.fromtimestamp(unix_time_s, UTC).strftime(_TIME_FORMAT)}{suffix}.snap"
        # A network mount must never receive the plaintext of an encrypted backup.
        staging = Path(self._data_dir) if key and self._data_dir else self.path
        try:
            with open(self._create_partial(), "wb") as file:
                write_archive_into(file, meta, self._while_space_remains(chunks, staging), str(staging), key)
                file.flush()
                os.fsync(file.fileno())
            self._partial.replace(path)
        finally:
            self._partial.unlink(missing_ok=True)
        sync_folder(self.path)
        return BackupFile(unix_time_s, path)

    def prune(self, series: str, retain: int, *, latest: BackupFile) -> None:
        """Delete the oldest regular backups until `retain` are left (0 keeps all), and thin out the early ones.

        `latest` is always kept, even if a clock that was wrong gave other backups later times.
        """
        regular, early = (
            sorted(self.backups(series, suffix), key=lambda one: one.path == latest.path) for suffix in ("", EARLY)
        )
        kept = regular[-retain:]
        recent = [one for one in early if not kept or one > min(kept)]
        last_of_period = {one.taken_at_s // EARLY_PERIOD_S: one for one in recent}
        kept += recent[-EARLY_NEWEST:] + list(last_of_period.values())[-EARLY_PERIODS:]
        for path in {one.path for one in (*regular, *early)} - {one.path for one in (*kept, latest)}:
            path.unlink(missing_ok=True)

    def fit_free_space(self, series: str, *, latest: BackupFile) -> int:
        """Delete the oldest backups until they fit in their share of the disk, and return the number deleted.

        `latest` stays, and so does the newest regular backup, from which the schedule follows.
        """
        regular = self.backups(series)
        sizes = {one.path: one.path.stat().st_size for one in sorted(regular + self.backups(series, EARLY))}
        used_bytes, deleted = sum(sizes.values()), 0
        limit_bytes = SPACE_SHARE * (used_bytes + shutil.disk_usage(self.path).free)
        needed = {one.path for one in (latest, *regular[-1:])}
        for path, size in sizes.items():
            if used_bytes > limit_bytes and path not in needed:
                path.unlink(missing_ok=True)
                used_bytes, deleted = used_bytes - size, deleted + 1
        return deleted

    def _create_partial(self) -> int:
        self._partial.unlink(missing_ok=True)
        # O_EXCL guarantees that the mode applies from the start and that a planted symlink is not followed.
        return os.open(self._partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def _while_space_remains(self, chunks: Iterable[bytes], staging: Path) -> Iterator[bytes]:
        """Yield the chunks, but fail before the backup can take the space that the Raft log needs."""
        is_shared = bool(self._data_dir) and Path(self._data_dir).stat().st_dev == staging.stat().st_dev
        size, reserve_bytes = 0, min(RESERVE_BYTES, shutil.disk_usage(staging).total // 2)
        for chunk in chunks:
            size += len(chunk)  # the compressed copy is written afterwards, and may be as large
            if is_shared and shutil.disk_usage(staging).free < reserve_bytes + size + len(chunk):
                text = f"the backup would leave less than {reserve_bytes >> 20} MiB on the disk of data_dir"
                raise OSError(errno.ENOSPC, text)
            yield chunk
