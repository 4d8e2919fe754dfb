"""Scheduled backups, which the leader saves to a directory.

Regular backups are one interval apart. Their schedule is derived from the files in the directory, so restarts and
elections do not shift it. A change of hosts, owners, rules or secrets causes an early backup in between. Those have
a small retention of their own.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio
from msgspec.structs import replace

from agent.common.config.values import BackupSchedule
from agent.common.rpc.calls import BackupStatus
from agent.common.telemetry import Metrics
from agent.server.backups.archives import Captured
from agent.server.backups.folder import EARLY, BackupFile, BackupFolder
from agent.server.raft.leadership import Leadership
from mesh.errors import NoLeader, NotLeader

_LOG = logging.getLogger("mesh.backup")

RETRY_S = 60.0  # after a failure; also the longest sleep, so that a step of the system clock is noticed
CHANGES_S = 30.0  # between the leader's checks for changes
PAUSE_FACTOR = 10  # an early backup waits this many times the duration of the last one, which bounds their CPU time
NOT_READY_S = 1.0  # a new leader needs a moment to commit its first entries
DISK_S = 1800.0  # deadline of one operation on the directory, which may be a hung network mount


class ScheduledBackups:
    """A server's task that takes backups while the server leads, and checks the directory while it follows."""

    def __init__(
        self,
        schedule: BackupSchedule,
        folder: BackupFolder,
        leadership: Leadership,
        metrics: Metrics,
        *,
        series: Callable[[], str],
        capture: Callable[[], Awaitable[Captured]],
        unix_time_s: Callable[[], float],
        trust: Callable[[], object],
        recovery_key: Callable[[], str],
        on_newest: Callable[[Path], object],
    ) -> None:
        """Create the task.

        `series` returns the start of this cluster's file names, or "" until the cluster has its CAs. `capture` confirms
        leadership and takes a snapshot. A change of the value of `trust` makes a backup due. `on_newest` receives the
        newest backup in the directory, repeatedly.
        """
        self._trust = trust
        self._on_newest = on_newest
        self._saved_trust: object = None
        self._early_from = math.inf  # set when this server is first seen to lead
        self._recovery_key = recovery_key
        self._schedule = schedule
        self._folder = folder
        self._leadership = leadership
        self._metrics = metrics
        self._series = series
        self._capture = capture
        self._unix_time_s = unix_time_s
        self._one_thread = trio.CapacityLimiter(1)  # a thread that hangs on the disk keeps its place
        self.status = BackupStatus(str(folder.path), schedule.interval_s, schedule.retain)
        started_s = unix_time_s()
        metrics.gauge("mesh.backup.age", lambda: unix_time_s() - (self.status.succeeded_at_s or started_s))
        metrics.gauge("mesh.backup.interval", lambda: schedule.interval_s)
        metrics.count("mesh.backup.failures", 0)

    async def run(self) -> None:
        """Follow the schedule until cancelled. A failure is reported and retried, and never stops the server."""
        while True:
            was_leader = self._leadership.is_leader
            if not was_leader:
                self._early_from = math.inf
            try:
                wait_s = await self._back_up_if_due()
            except NotLeader, NoLeader:
                wait_s = NOT_READY_S
            except (OSError, trio.TooSlowError) as error:
                self._report_failure(str(error) or f"the disk did not respond within {DISK_S:.0f} s")
                wait_s = min(RETRY_S, self._schedule.interval_s)
            with trio.move_on_after(wait_s):
                while self._leadership.is_leader == was_leader:
                    await self._leadership.changed()

    async def _back_up_if_due(self) -> float:
        """Take a backup if this server leads and one is due. Return the seconds until the next check."""
        series, interval_s = self._series(), self._schedule.interval_s
        if not series:
            return NOT_READY_S
        await self._on_disk(self._folder.prepare)
        backups = await self._on_disk(lambda: self._folder.backups(series))
        early = await self._on_disk(lambda: self._folder.backups(series, EARLY))
        now_s = self._unix_time_s()
        # A file from the far future was named by a wrong clock, and must not suspend backups until then.
        backups = [one for one in backups if one.taken_at_s < now_s + interval_s]
        if found := backups + [one for one in early if one.taken_at_s < now_s + interval_s]:
            self._note_latest(max(found))
        if not self._leadership.is_leader:
            self.status = replace(self.status, error="")
            return RETRY_S
        if self._early_from == math.inf:
            # The previous leader may have missed a change. Gossip first needs a moment to find the members.
            self._early_from = trio.current_time() + CHANGES_S
        due_s = backups[-1].taken_at_s + interval_s if backups else now_s
        if now_s >= due_s:
            await self._back_up(series, "")
            due_s = now_s + interval_s
        elif trio.current_time() >= self._early_from and self._trust() != self._saved_trust:
            await self._back_up(series, EARLY)
        return min(CHANGES_S, max(due_s - self._unix_time_s(), NOT_READY_S))

    async def _back_up(self, series: str, suffix: str) -> None:
        started, trust, retain = trio.current_time(), self._trust(), self._schedule.retain
        meta, serialize = await self._capture()
        now_s, key = self._unix_time_s(), self._recovery_key()
        backup = await self._on_disk(lambda: self._folder.write(series, now_s, meta, serialize(), key, suffix))
        took_s = trio.current_time() - started
        self._note_latest(backup)
        self._metrics.sample("mesh.backup.save", 1000 * took_s)
        _LOG.info("saved a backup of index %d to %s", meta.index, backup.path)
        await self._on_disk(lambda: self._folder.prune(series, retain, latest=backup))
        if self._schedule.fits_free_space and (
            deleted := await self._on_disk(lambda: self._folder.fit_free_space(series, latest=backup))
        ):
            _LOG.info("deleted %d older backups to leave space; snapshot_agent.snapshot.retain keeps more", deleted)
        self._saved_trust, self._early_from = trust, started + PAUSE_FACTOR * took_s
        self.status = replace(self.status, error="")

    def _note_latest(self, backup: BackupFile) -> None:
        self.status = replace(self.status, succeeded_at_s=backup.taken_at_s, file=backup.path.name)
        self._on_newest(backup.path)

    def _report_failure(self, reason: str) -> None:
        self.status = replace(self.status, failed_at_s=self._unix_time_s(), error=reason)
        self._metrics.count("mesh.backup.failures")
        _LOG.error(
            "scheduled backups to %s fail: %s; check the directory's free space and permissions",
            self._folder.path,
            reason,
        )

    async def _on_disk[T](self, action: Callable[[], T]) -> T:
        with trio.fail_after(DISK_S):
            return await trio.to_thread.run_sync(action, abandon_on_cancel=True, limiter=self._one_thread)
