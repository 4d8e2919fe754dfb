"""Detection of the point from which a server that has started may serve its own state."""

from mesh.raft.log import RaftLog


class CatchUp:
    """The log index that a server must apply once after it starts.

    A server applies its stored log only when a leader reports the commit index. Until then its state is empty, or as
    old as its last snapshot, and so lacks writes that the server had before it stopped.
    """

    def __init__(self, stored_index: int) -> None:
        """`stored_index` is the last index in the log on disk."""
        self._stored_index = stored_index
        self._commit_index = 0
        self.is_done = False

    def note_commit(self, index: int) -> None:
        """Record a leader's commit index. Only the first one counts, so that steady writes do not move the goal."""
        self._commit_index = self._commit_index or index

    def note_applied(self, log: RaftLog, index: int) -> None:
        """Record that the state includes the entries up to `index`."""
        own_index = min(self._stored_index, log.last_index)  # a leader may have removed uncommitted entries
        self.is_done = self.is_done or index >= max(1, own_index, self._commit_index)
