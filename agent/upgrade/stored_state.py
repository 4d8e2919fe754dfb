"""The replicated state as an earlier release has left it, read into a store of its own."""

from io import BytesIO
from pathlib import Path

from agent.server.backups.snapshot_archive import blocks, read_archive
from agent.server.raft.store import SqliteRaftStore
from mesh.raft.messages import EntryKind
from mesh.raft.ready import SlowApply
from mesh.state import snapshot
from mesh.state.fsm import Fsm
from mesh.state.store import Store

_BATCH_BYTES = 16 * 1024 * 1024


def state_in_backup(archive: bytes) -> Store:
    """Return the state in a response of `/v1/snapshot`. Raises ProtocolError."""
    _, state = read_archive(BytesIO(archive), None)
    with state:
        return snapshot.restore_store(blocks(state))


def state_in_folder(folder: Path) -> Store:
    """Return the state in a stopped server's Raft folder, with the entries that may not be committed yet.

    Raises StorageFailed or ProtocolError.
    """
    fsm, files = Fsm(Store()), SqliteRaftStore(folder)
    try:
        stored = files.load(cache_bytes=0)
        index = stored.snapshot.index if stored.snapshot else 0
        if index:
            fsm.restore(index, files.snapshot_chunks(index))()
        last_index = stored.entries[-1].index if stored.entries else 0
        while index < last_index:
            for entry in files.read_entries(index + 1, last_index, _BATCH_BYTES):
                index = entry.index
                if entry.kind is EntryKind.COMMAND and isinstance(result := fsm.apply(index, entry.data), SlowApply):
                    result.work()()
    finally:
        files.close()
    return fsm.store
