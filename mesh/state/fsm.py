"""The Raft state machine. It is deterministic, and an invalid entry gives a Rejected result instead of an exception."""

import hashlib
from collections.abc import Callable, Iterable

from mesh.errors import Code, ProtocolError, Refused, StorageFailed
from mesh.model.command import (
    COMMAND_CODEC,
    Applied,
    AuditReport,
    CommandResult,
    Rejected,
    RestoreEnd,
    Transaction,
)
from mesh.model.formats import Level
from mesh.model.slices import Sliced, release, run_to_end
from mesh.raft.ready import SlowApply
from mesh.state import snapshot, transactions
from mesh.state.audit import Audit
from mesh.state.bulk import BULK_COMMANDS, BulkApply, Install
from mesh.state.store import Store
from mesh.state.watch import AUDIT, EVERYTHING, WatchKey
lazy from mesh.state.backups.outlasting import carry_over
lazy from mesh.state.migrations.old_restores.replay import replay_restore

_TOO_NEW = (
    "cannot restore a snapshot of format level {theirs} because the servers are at level {ours}: upgrade all "
    "servers to the version that saved it, then restore it again"
)


def _internal_error(index: int, error: Exception) -> Rejected:
    # Every server hits the same bug in the same state, so their states stay equal. Raising would stop all of them, and
    # again after each restart while the entry is in the log.
    reason = f"entry {index} cannot be applied: {type(error).__name__} (this is a bug; please report it)"
    return Rejected(index, reason, code=Code.OTHER)


class Fsm:
    """The state machine of one Raft log. All methods except `restore` must be called from the same thread."""

    def __init__(self, store: Store, *, in_steps: bool = False) -> None:
        """Create the state machine. Unless `in_steps` is true, large deletions are applied in one piece."""
        self._in_steps = in_steps
        self.store = store
        self.audit = Audit()
        self._applied_index = 0
        self._changed: set[WatchKey] = set()

    @property
    def applied_index(self) -> int:
        """The index of the last entry applied or snapshot restored; 0 at first."""
        return self._applied_index

    def apply(self, index: int, data: bytes) -> CommandResult | SlowApply:
        """Apply one Raft log entry and return its result, which is the same on every server.

        `index` must be higher than in the previous call. For an entry that is undecodable, unknown or invalid, return
        Rejected and change nothing. For a slow entry, such as the end of a snapshot restore or the deletion of
        thousands of rows, return a SlowApply, which defers the work.
        """
        assert index > self._applied_index, f"entry {index} was applied already; the state is at {self._applied_index}"
        self._applied_index = index
        result = self._apply(index, data)
        return result if isinstance(result, SlowApply) else self._answer(index, data, result)

    def _answer(self, index: int, data: bytes, result: CommandResult) -> CommandResult:
        self.audit.note(index, data, result)
        if self.audit.findings:
            self._changed.add(AUDIT)
        return result

    def _apply(self, index: int, data: bytes) -> CommandResult | SlowApply:
        changed: set[WatchKey] = set()
        try:
            command = COMMAND_CODEC.decode(data)
            if self._in_steps and type(command) in BULK_COMMANDS:
                bulk = BulkApply(self.store, index)
                if (steps := bulk.steps(command)) is not None:
                    return self._deferred(index, data, bulk, steps)
            if isinstance(command, Transaction):
                result = transactions.apply(self.store, command, index, changed)
                return Applied(index, not result.errors, result)
            if isinstance(command, RestoreEnd):
                chunks = self.store.restoration.end(command)
                return SlowApply(lambda: self._prepare_restore(index, data, chunks, command))
            if isinstance(command, AuditReport):
                self.audit.hear(command)
                return Applied(index)
            ok = self.store.apply(index, command, changed)
        except (Refused, ProtocolError) as error:
            return Rejected(index, str(error), code=error.code)
        except MemoryError, StorageFailed:
            raise  # a local failure: other servers apply the entry, so this one must stop
        except Exception as error:
            return _internal_error(index, error)
        finally:
            self._changed |= changed
        return Applied(index, ok)

    def _deferred(self, index: int, data: bytes, bulk: BulkApply, steps: Sliced[Install]) -> SlowApply:
        outcome: list[Install | Exception] = []

        def prepare() -> Sliced[None]:
            try:
                outcome.append((yield from steps))
            except MemoryError:
                raise
            except Exception as error:
                outcome.append(error)

        def install() -> CommandResult:
            prepared = outcome.pop()
            if isinstance(prepared, Exception):
                return self._answer(index, data, _internal_error(index, prepared))
            result: CommandResult
            try:
                result = prepared()
            except MemoryError, StorageFailed:
                raise
            except Exception as error:
                result = _internal_error(index, error)
            self._changed |= bulk.changed
            return self._answer(index, data, result)

        def work() -> Callable[[], CommandResult]:
            run_to_end(preparing)
            return install

        preparing = prepare()
        return SlowApply(work, preparing, release(bulk.garbage))

    def _prepare_restore(
        self, index: int, data: bytes, chunks: Iterable[bytes], command: RestoreEnd
    ) -> Callable[[], CommandResult]:
        try:
            store = snapshot.restore_store(chunks, written_at=index)
            if store.formats > self.store.formats:
                raise Refused(_TOO_NEW.format(theirs=store.formats, ours=self.store.formats))
            restore = carry_over if self.store.formats >= Level.EXACT_RESTORES else replay_restore
            report = restore(store, self.store, command, index)
            result = Applied(index, restore=report) if command.with_report else Applied(index)
        except (Refused, ProtocolError) as error:
            rejected = Rejected(index, str(error), code=error.code)
            return lambda: self._answer(index, data, rejected)
        except MemoryError:
            raise
        except Exception as error:
            defect = _internal_error(index, error)
            return lambda: self._answer(index, data, defect)

        def replace() -> CommandResult:
            self.store.replace(store)
            self.store.restored_index = index
            self._changed.add(EVERYTHING)
            return self._answer(index, data, result)

        return replace

    def take_changes(self) -> tuple[WatchKey, ...]:
        """Return the sorted watch keys of all changes since the last call, so that blocking queries can be woken."""
        changed, self._changed = self._changed, set()
        return tuple(sorted(changed))

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        """Take a snapshot of the state, and return a function that yields its encoded bytes in chunks.

        The returned function may run on any thread.
        """
        return snapshot.capture(self.store)

    def restore(self, index: int, chunks: Iterable[bytes]) -> Callable[[], None]:
        """Decode a snapshot taken at the Raft index `index`, and return a function that replaces the state with it.

        That function also marks the whole state as changed, for blocking queries. The decoding may run on any thread
        while entries are applied. Raises ProtocolError if the snapshot is corrupt or has an unsupported format.
        """
        store = snapshot.restore_store(chunks)

        def replace() -> None:
            self.store.replace(store)
            self._applied_index = index
            self.audit.begin(index)
            self._changed = {EVERYTHING}

        return replace

    def state_hash(self) -> str:
        """Return a hex digest of the whole state. It is equal on servers that applied the same entries."""
        digest = hashlib.blake2b(digest_size=16)
        for chunk in self.snapshot()():
            digest.update(chunk)
        return digest.hexdigest()
