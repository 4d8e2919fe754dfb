"""The values with which the Raft core, which does no I/O, tells its caller what to send, save and apply.

`mesh.raft.peer` describes the order in which the caller must handle them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from enum import Enum

from mesh.raft.messages import Entry, HardState, Message, SnapshotChunk
from mesh.raft.replication import ChunkWanted, ReadReady


class Role(Enum):
    """A server's Raft role. A pre-candidate is collecting pre-votes before it starts a real election."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class LeadershipChanged:
    """A change of the leader that this server knows. `leader_id` is None if no leader is known."""

    is_leader: bool
    leader_id: str | None
    term: int


@dataclass(frozen=True, slots=True)
class Write:
    """The Raft state that the caller must save to disk before it calls `Peer.advance`.

    Save it in this order. First write the term and vote, atomically. Then write the snapshot chunks to a temporary
    file, which the last chunk completes. Then write the log entries, replacing all stored entries from the first new
    index on.
    """

    hard_state: HardState | None
    chunks: tuple[SnapshotChunk, ...]
    entries: tuple[Entry, ...]

    @property
    def completes_snapshot(self) -> bool:
        return bool(self.chunks) and self.chunks[-1].is_last


@dataclass(frozen=True, slots=True)
class Ready:
    """A batch of work for the caller of the Raft core: messages to send, data to save, entries to apply, and events."""

    messages: tuple[tuple[str, Message], ...]
    write: Write | None
    committed: tuple[Entry, ...]
    leadership: tuple[LeadershipChanged, ...]
    reads: tuple[ReadReady, ...]
    reads_failed: tuple[int, ...]
    chunks_wanted: tuple[ChunkWanted, ...]


@dataclass(frozen=True, slots=True)
class SlowApply:
    """A placeholder that the state machine returns instead of a result if a log entry is slow to apply.

    The caller runs the function `work`, on any thread, and applies no other entry in the meantime. `work` returns a
    second function, which the caller then calls to get the entry's result.

    If there are `steps`, the caller may run them on its own thread first, which leaves nothing slow for `work`.
    `cleanup` frees memory in steps, and may be run after the result is known.
    """

    work: Callable[[], Callable[[], object]]
    steps: Generator[None] | None = None
    cleanup: Generator[None] | None = None


@dataclass(frozen=True, slots=True)
class Compaction:
    """The log entries and snapshots that can be deleted from disk after a new snapshot has been saved.

    Entries before `first_index` can be deleted. The newest two snapshots must be kept. If `oldest_snapshot` is set, a
    follower is receiving the snapshot with that index, so it and all later ones must be kept too.
    """

    first_index: int
    oldest_snapshot: int | None
