"""Scheduled backups: their times, files and retention, across elections, restarts and disk failures."""

import errno
import shutil
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from agent.api.operations.diagnostics import DiagnosticsApi
from agent.common.config.values import BackupSchedule
from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.telemetry import Metrics
from agent.diagnosis.checks.servers import ServerBackups, check_backups
from agent.server.backups.archives import Captured
from agent.server.backups.folder import BackupFolder
from agent.server.backups.schedule import ScheduledBackups
from agent.server.backups.snapshot_archive import ArchiveMeta, pieces, read_archive
from agent.server.raft.leadership import Leadership
from mesh.model.command import KvDelete, KvSet, RestoreChunk, RestoreEnd
from mesh.raft.ready import LeadershipChanged
from tests.support.agents.clusters import until, world
from tests.support.host.blocked_tasks import all_blocked

START_S = datetime(2026, 3, 1, tzinfo=UTC).timestamp()
HOUR_S = 3600.0
META = ArchiveMeta(id="1-2-3", index=2, term=1, datacenter="dc1")


class Server:
    """The schedule of one server, on a simulated clock. `is_full` makes the disk fail in the middle of a backup."""

    def __init__(self, path: Path, clock: trio.testing.MockClock, *, retain: int = 3, fits: bool = False) -> None:
        self.leadership, self.is_full, self._clock = Leadership(), False, clock
        self.metrics, self.revoked = Metrics(self._unix_time_s), 0
        self.backups = ScheduledBackups(
            BackupSchedule(path=str(path), interval_s=HOUR_S, retain=retain, fits_free_space=fits),
            BackupFolder(path, writer="s1"),
            self.leadership,
            self.metrics,
            series=lambda: "dc1-a",
            capture=self._capture,
            unix_time_s=self._unix_time_s,
            trust=lambda: self.revoked,
            recovery_key=str,
            on_newest=lambda _: None,
        )

    def _unix_time_s(self) -> float:
        return START_S + self._clock.current_time()

    async def _capture(self) -> Captured:
        return META, self._chunks

    def _chunks(self) -> Iterator[bytes]:
        yield b"state"
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")

    async def lead(self, *, leads: bool = True) -> None:
        self.leadership.update(LeadershipChanged(is_leader=leads, leader_id="s1" if leads else "s2", term=1))
        await self.wait(0)

    async def wait(self, seconds: float) -> None:
        self._clock.jump(seconds)
        await all_blocked()

    @asynccontextmanager
    async def running(self, *, leads: bool = True) -> AsyncIterator[Server]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.backups.run)
            await self.lead(leads=leads)
            yield self
            nursery.cancel_scope.cancel()


def names(path: Path) -> list[str]:
    return sorted(one.name for one in path.iterdir())


def at_hours(*hours: int) -> list[str]:
    return [f"dc1-a-20260301T{hour:02}0000Z.snap" for hour in hours]


@pytest.mark.parametrize(("retain", "kept"), [(3, (2, 3, 4)), (1, (4,)), (0, (0, 1, 2, 3, 4))])
async def test_the_leader_saves_private_files_at_each_interval_and_keeps_the_newest(tmp_path, mock_clock, retain, kept):
    path = tmp_path / "backups"
    async with Server(path, mock_clock, retain=retain).running() as server:
        for _ in range(8):
            await server.wait(HOUR_S / 2)
        await server.wait(100)
    assert names(path) == at_hours(*kept)
    assert {stat.S_IMODE(one.stat().st_mode) for one in path.iterdir()} == {0o600}
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert "mesh_backup_age 100\n" in server.metrics.prometheus_text()


async def test_each_change_causes_a_backup_without_pushing_out_or_delaying_the_regular_ones(tmp_path, mock_clock):
    async with Server(tmp_path, mock_clock, retain=2).running() as server:
        await server.wait(HOUR_S)
        for _ in range(25):
            server.revoked += 1
            await server.wait(30)
            await server.wait(30)
        early = [f"dc1-a-20260301T01{minute:02}30Z-early.snap" for minute in (9, 19, 22, 23, 24)]
        assert names(tmp_path) == [*at_hours(0, 1), *early]
        await server.wait(HOUR_S - 25 * 60)
        assert names(tmp_path) == [*at_hours(1), *early, *at_hours(2)]
        await server.wait(HOUR_S)
        assert names(tmp_path) == at_hours(2, 3)


async def test_a_new_leader_saves_the_changes_that_its_predecessor_missed_and_keeps_the_schedule(tmp_path, mock_clock):
    (tmp_path / at_hours(0)[0]).touch()
    for minute in (0, 15, 30, 45):
        async with Server(tmp_path, mock_clock).running(leads=False) as server:
            await server.lead()
            await server.wait(30)
            assert names(tmp_path)[-1] == f"dc1-a-20260301T00{minute:02}30Z-early.snap"
            await server.wait(HOUR_S / 4 - 30)
    assert [one for one in names(tmp_path) if "early" not in one] == at_hours(0, 1)


async def test_a_follower_takes_no_backup_until_it_is_elected(tmp_path, mock_clock):
    (tmp_path / ".s1.partial").write_bytes(b"left by a crash")
    async with Server(tmp_path, mock_clock).running(leads=False) as server:
        await server.wait(2 * HOUR_S)
        assert names(tmp_path) == []
        await server.lead()
        assert names(tmp_path) == at_hours(2)


async def test_a_full_disk_deletes_no_older_backup_and_is_reported_until_it_is_fixed(tmp_path, mock_clock):
    async with Server(tmp_path, mock_clock, retain=1).running() as server:
        server.is_full = True
        await server.wait(HOUR_S)
        assert names(tmp_path) == at_hours(0)
        assert "No space left" in server.backups.status.error
        assert "mesh_backup_failures 1\n" in server.metrics.prometheus_text()
        server.is_full = False
        await server.wait(60)
        assert names(tmp_path) == ["dc1-a-20260301T010100Z.snap"]
        assert server.backups.status.error == ""


async def test_a_follower_reports_a_directory_that_it_cannot_create(tmp_path, mock_clock):
    (tmp_path / "file").touch()
    async with Server(tmp_path / "file" / "backups", mock_clock).running(leads=False) as server:
        assert "Not a directory" in server.backups.status.error


async def test_files_of_other_clusters_stay_and_a_wrong_date_does_not_stop_backups(tmp_path, mock_clock):
    foreign = ["dc1-a-20261399T000000Z.snap", "dc1-b-20200101T000000Z.snap", "manual.snap"]
    for name in (*foreign, "dc1-a-20990101T000000Z.snap"):
        (tmp_path / name).touch()
    async with Server(tmp_path, mock_clock, retain=1).running():
        assert names(tmp_path) == [*at_hours(0), *foreign]


@pytest.mark.parametrize(("total_mib", "reserve_mib"), [(1024, 256), (48, 24)])
def test_a_backup_leaves_space_for_the_raft_log(tmp_path, monkeypatch, total_mib, reserve_mib):
    usage = SimpleNamespace(total=total_mib << 20, free=reserve_mib << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    folder = BackupFolder(tmp_path, writer="s1", data_dir=str(tmp_path))
    with pytest.raises(OSError, match=f"less than {reserve_mib} MiB on the disk of data_dir"):
        folder.write("a", 0, META, [b"x"])
    assert names(tmp_path) == []
    usage.free += 1 << 20
    assert folder.write("a", 0, META, [b"x"]).path.exists()


@pytest.mark.parametrize(("free_bytes", "kept"), [(400_000, (0, 1, 2, 3)), (220_000, (1, 2, 3)), (0, (3,))])
async def test_by_default_the_oldest_backups_yield_to_a_small_disk(tmp_path, mock_clock, monkeypatch, free_bytes, kept):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 30, free=free_bytes))
    for name in at_hours(0, 1, 2):
        (tmp_path / name).write_bytes(bytes(10_000))
    mock_clock.jump(3 * HOUR_S)
    async with Server(tmp_path, mock_clock, retain=30, fits=True).running() as server:
        await server.wait(30)
        assert names(tmp_path) == at_hours(*kept)
        server.revoked += 1
        await server.wait(30)
        assert names(tmp_path) == [*at_hours(*kept), "dc1-a-20260301T030100Z-early.snap"]


@pytest.mark.slow
async def test_a_new_leaders_backup_restores_and_check_names_the_server_without_a_schedule(tmp_path):
    async with world() as cluster:
        for name in ("s1", "s2", "s3"):
            schedule = BackupSchedule(path="" if name == "s3" else str(tmp_path / name))
            await cluster.start_server(name, backups=schedule)
        first = await cluster.wait_for_leader()
        await until(lambda: len(first.cluster.raft.status.voters) == 3)
        await first.write(KvSet("kept", b"value"))
        name = "s2" if first.cluster.node_id == "id-s1" else "s1"
        await first.cluster.raft.transfer_leadership(f"id-{name}")
        await until(lambda: list((tmp_path / name).glob("*.snap")))
        leader = await cluster.wait_for_leader()

        await leader.write(KvDelete("kept"))
        with next((tmp_path / name).glob("*.snap")).open("rb") as file, read_archive(file, None)[1] as state:
            (piece,) = pieces(state)
        await leader.write(RestoreChunk("r", 0, piece), RestoreEnd("r", len(piece)))
        assert leader.cluster.store.kv.rows["kept"].value == b"value"

        routes = DiagnosticsApi(lambda token, call: first.backend.on_behalf(token).ask(call)).routes()
        (route,) = (one for one in routes if one.pattern == "/v1/operator/backups")
        response = await route.handler(ApiRequest("GET", route.pattern, Params("")))
        servers = msgspec.json.decode(response.body, type=list[ServerBackups])
        well, warning = check_backups(servers, max(one.last_success for one in servers))
        assert (well.level, warning.level) == ("ok", "warning")
        assert f"on {name}, 0 min old" in well.text
        assert "not scheduled on s3" in warning.text


def reported(**changes: object) -> ServerBackups:
    healthy = ServerBackups(
        node="s1",
        leader=True,
        query_error="",
        path="/b",
        interval_seconds=HOUR_S,
        last_file="f.snap",
        last_success=datetime.fromtimestamp(START_S, UTC),
        last_error_message="",
    )
    return msgspec.structs.replace(healthy, **changes)


@pytest.mark.parametrize(
    ("servers", "age_s", "levels"),
    [
        ([reported(path="")], 0, []),
        ([reported()], HOUR_S, ["ok"]),
        ([reported()], 3 * HOUR_S, ["failure"]),
        ([reported(last_error_message="full")], 0, ["failure"]),
        ([reported(last_file="")], 0, ["ok"]),
        ([reported(), reported(leader=False, last_error_message="full")], 0, ["ok", "warning"]),
        ([reported(path=""), reported(leader=False)], 0, ["failure"]),
        ([reported(), reported(leader=False, path="", query_error="timed out")], 0, ["ok", "unknown"]),
    ],
)
def test_check_reports_failing_overdue_and_partly_configured_backups(servers, age_s, levels):
    assert [one.level for one in check_backups(servers, datetime.fromtimestamp(START_S + age_s, UTC))] == levels
