"""A disk in memory below the real store logic: it loses what was not synced, tears, fails and rots when told to."""

from __future__ import annotations

import errno
import io
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import BinaryIO

from agent.server.raft.disk import Row, StateRow
from agent.server.raft.store import DurableRaftStore, _state_row
from mesh.raft.messages import WITHHELD, HardState

ROWS_PER_DELETE = 10
JOURNAL_KEPT = 3
"""Transactions that damage to the journal's tail can undo."""


class PowerLost(BaseException):
    """The machine stopped in the middle of an operation; no code of ours runs after that."""


class _Content:
    """Of one file: as the kernel has it, and as the disk does."""

    def __init__(self) -> None:
        self.cached = b""
        self.synced = b""


class _Writing(io.BytesIO):
    def __init__(self, disk: SimulatedDisk, content: _Content) -> None:
        super().__init__()
        self._disk = disk
        self.content = content

    def write(self, data: bytes) -> int:
        self._disk.step()
        self.content.cached += data
        return super().write(data)


class SimulatedDisk:
    """`LogTable` and `Folder` at once; see `agent.server.raft.disk`.

    Each change is a step where power or disk can fail.
    """

    def __init__(self, name: str, rng: Random) -> None:
        self.steps_left: int | None = None
        """Steps until the power fails."""
        self.fails_in: int | None = None
        """Steps until the disk answers with an error, once; whether that step was done is not known then."""
        self.is_damaged = False
        self.log: dict[int, Row] = {}
        self.snapshot_index = 0
        """Of the newest snapshot that is durable."""
        self._place = Path(f"/{name}/raft")
        self._rng = rng
        self._state: StateRow | None = None
        self._journal: deque[tuple[StateRow | None, dict[int, Row]]] = deque(maxlen=JOURNAL_KEPT)
        self._files: dict[str, _Content] = {}
        self._synced_files: dict[str, _Content] = {}
        self._renames: list[dict[str, _Content]] = []
        self._mark = self._synced_mark = b""

    def store(self) -> DurableRaftStore:
        """The store of a process that starts now."""
        return DurableRaftStore(self._place / "raft.db", self, self)

    def step(self) -> None:
        """Something is about to change."""
        if self.steps_left is not None:
            if self.steps_left == 0:
                raise PowerLost
            self.steps_left -= 1
        if self.fails_in is not None:
            self.fails_in -= 1
            if self.fails_in < 0:
                self.fails_in = None
                raise OSError(errno.EIO, "Input/output error")

    # -- what the invariants ask

    @property
    def hard_state(self) -> HardState:
        """Term and vote, durable."""
        return HardState(*self._state[:2]) if self._state is not None else HardState()

    @hard_state.setter
    def hard_state(self, state: HardState) -> None:
        self._state = _state_row(state)

    @property
    def withholds_vote(self) -> bool:
        """Whether its server may have lost what it had acknowledged."""
        return self._state is None or self._state[1] == WITHHELD

    def holds(self, index: int, term: int) -> bool:
        """Whether that entry is durable here, as itself or in a snapshot."""
        row = self.log.get(index)
        return (row is not None and row[1] == term) or index <= self.snapshot_index

    # -- LogTable

    def state_row(self) -> StateRow | None:
        return self._state

    def rows(self, first: int) -> Iterator[Row]:
        return iter([self.log[index] for index in sorted(self.log) if index >= first])

    def headers(self, before: int) -> Iterator[tuple[int, int, int, int]]:
        return ((index, term, kind, len(data)) for index, term, kind, data, _ in self.rows(0) if index < before)

    def commit(self, state: StateRow | None, delete_from: int | None, rows: Sequence[Row]) -> None:
        try:
            self.step()
        except OSError:
            if self._rng.random() < 0.5:
                self._commit(state, delete_from, rows)
            raise
        self._commit(state, delete_from, rows)

    def _commit(self, state: StateRow | None, delete_from: int | None, rows: Sequence[Row]) -> None:
        self._journal.append((self._state, self.log.copy()))
        if state is not None:
            if self._state is not None:
                assert state[0] >= self._state[0], "the stored term went back"
                if state[0] == self._state[0] and self._state[1] not in (None, WITHHELD):
                    assert state[1] == self._state[1], "the stored vote changed within a term"
            self._state = state
        if delete_from is not None:
            for index in [index for index in self.log if index >= delete_from]:
                del self.log[index]
        for row in rows:
            self.log[row[0]] = row

    def delete_before(self, index: int) -> bool:
        self.step()
        self._journal.append((self._state, self.log.copy()))
        end = min(index, min(self.log, default=index) + ROWS_PER_DELETE)
        self.log = {at: row for at, row in self.log.items() if at >= end}
        return end == index

    # -- Folder

    def names(self) -> list[str]:
        return sorted(self._files)

    def path(self, name: str) -> Path:
        return self._place / name

    def create(self, name: str) -> BinaryIO:
        self.step()
        self._files[name] = _Content()
        self._renames.append(self._files.copy())
        return _Writing(self, self._files[name])

    def open(self, name: str) -> BinaryIO:
        if name not in self._files:
            raise FileNotFoundError(name)
        return io.BytesIO(self._files[name].cached)

    def sync_file(self, file: BinaryIO) -> None:
        assert isinstance(file, _Writing)
        try:
            self.step()
        except OSError:
            file.content.cached = file.content.synced  # the kernel forgets pages that it could not write
            raise
        file.content.synced = file.content.cached

    def rename(self, old: str, new: str) -> None:
        self.step()
        self._files[new] = self._files.pop(old)
        self._renames.append(self._files.copy())

    def unlink(self, name: str) -> None:
        self.step()
        del self._files[name]
        self._renames.append(self._files.copy())

    def sync(self) -> None:
        self.step()
        self._synced_files = self._files.copy()
        self._renames = []
        self.snapshot_index = max((int(name[9:-5]) for name in self._files if name.endswith(".snap")), default=0)

    def read_mark(self) -> bytes:
        return self._mark

    def write_mark(self, data: bytes, *, is_synced: bool) -> None:
        self.step()
        self._mark = data
        if is_synced:
            self._synced_mark = data

    def close(self) -> None:
        """Nothing to release."""

    # -- what goes wrong

    def lose_power(self) -> None:
        """Of what was not synced, some survives: renames in their order, files up to any byte."""
        self._files = self._rng.choice([self._synced_files, *self._renames]).copy()
        for content in self._files.values():
            if content.cached != content.synced:
                content.cached = content.cached[: self._rng.randint(len(content.synced), len(content.cached))]
                content.synced = content.cached
        self._mark = self._rng.choice((self._mark, self._synced_mark, self._mark[:7] + self._synced_mark[7:]))
        self.sync()

    def damage(self) -> str:
        """Something that was durable is not as it was; returns what."""
        self.is_damaged = True
        rng = self._rng
        kinds = ["journal", "vote"] + ["bit", "row"] * (len(self.log) > 2) + ["snapshot"] * (self.snapshot_index > 0)
        kind = rng.choice(kinds)
        if kind == "journal" and self._journal:
            self._state, self.log = self._journal[rng.randrange(len(self._journal))]
        elif kind == "vote" and self._state is not None:
            self._state = (self._state[0] ^ 1, *self._state[1:])
        elif kind == "bit":
            index = rng.choice(sorted(self.log))
            at, term, entry_kind, data, crc = self.log[index]
            self.log[index] = (at, term, entry_kind, data + b"\0", crc)
        elif kind == "row":
            del self.log[rng.choice(sorted(self.log)[1:-1])]
        elif kind == "snapshot":
            content = self._files[max(name for name in self._files if name.endswith(".snap"))]
            at = rng.randrange(len(content.cached))
            content.cached = content.cached[:at] + bytes([content.cached[at] ^ 4]) + content.cached[at + 1 :]
        return kind
