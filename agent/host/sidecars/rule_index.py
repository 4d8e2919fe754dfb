"""The age of the rules that this agent's proxies enforce, which a stale read must not undercut.

Without a leader, a query's first result comes from any server. One that lags could lift a deny that the proxies already
enforce. The index is therefore stored, and such a server is not used until it has applied that index.
"""

import logging
import math
import os
from functools import partial
from pathlib import Path

import trio

from agent.system.files import sync_folder
from agent.system.logs.repeats import RepeatedLog
from agent.system.net.spare_descriptors import refill_spares, with_spares
from mesh.errors import NoLeader
from mesh.model.query import ReadMeta

_LOG = logging.getLogger("mesh.sidecars")

COMPLETE_S = 60.0  # after a leader's first result, all other queries have theirs too
_UNKNOWN = 10**19 - 1  # of a damaged file: only a leader's results are used


class RuleIndex:
    """The highest Raft index of the intentions and config entries that this agent has received."""

    def __init__(self, path: Path | None = None) -> None:
        """Load the previous agent's index from `path`, if that is given."""
        self._path = path
        self._repeats = RepeatedLog(_LOG)
        self._received = 0  # by this process
        self._complete_at = math.inf
        self._stored = self._synced = -1
        self._inherited = self._load()

    @property
    def is_stored(self) -> bool:
        """True if the file has an index. Without one, the age of the stored rules is unknown."""
        return self._stored >= 0

    def require_as_new(self, meta: ReadMeta) -> None:
        """Raise NoLeader if the server of a stale read is behind the rules that the proxies have had."""
        if max(meta.index, meta.applied_index) < self._index:
            raise NoLeader("there is no leader, and the server's rules are older than those of this agent's proxies")

    def note(self, meta: ReadMeta, former_index: int) -> None:
        """Record a query's result. Its index is lower than its former one only if the cluster was rebuilt."""
        if not meta.applied_index:
            self._complete_at = min(self._complete_at, trio.current_time() + COMPLETE_S)
        if meta.index < former_index:
            self._received = self._inherited = 0
        elif trio.current_time() >= self._complete_at:
            self._inherited = 0  # it may be the index of a cluster that no longer exists
        self._received = max(self._received, meta.index)
        if self._index != self._stored:
            self._store()

    @property
    def _index(self) -> int:
        return min(max(self._received, self._inherited), _UNKNOWN)

    def _store(self) -> None:
        if self._path is None:
            return
        try:
            # Overwriting in place also works on a full disk.
            with open(with_spares(partial(os.open, self._path, os.O_WRONLY | os.O_CREAT, 0o600)), "wb") as file:
                file.write(b" %019d\n" % self._index)  # a repeated migration trusts the rules by the space
            refill_spares()
            self._stored = self._index
        except OSError as error:
            self._repeats.warning("store", "cannot write %s: %s", self._path, error.strerror)

    def sync(self) -> None:
        """Make the stored index survive a power cut. This blocks, and raises OSError."""
        stored = self._stored
        if self._path is not None and stored != self._synced:
            sync_folder(self._path)  # it opens a file likewise
            if self._synced < 0:
                sync_folder(self._path.parent)
            self._synced = stored

    def _load(self) -> int:
        if self._path is None:
            return 0
        try:
            self._stored = int(self._path.read_bytes())
            return self._stored
        except FileNotFoundError:
            return 0
        except OSError, ValueError:
            return _UNKNOWN
