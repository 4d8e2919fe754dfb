"""One cluster's state machine, through writes, backups and restores."""

import zlib

from mesh.model.command import COMMAND_CODEC, Applied, RestoreChunk, RestoreEnd
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.mesh.state.restores import cluster


class Timeline:
    def __init__(self, *commands, **options):
        self.fsm = cluster(**options)
        self.store = self.fsm.store
        self.write(*commands)

    def apply(self, command):
        return self.fsm.apply(self.fsm.applied_index + 1, COMMAND_CODEC.encode(command))

    def write(self, *commands):
        for command in commands:
            result = self.apply(command)
            assert isinstance(result, Applied), result

    def save(self):
        return b"".join(self.fsm.snapshot()())

    def restore(self, backup, **options):
        """Restore a backup, and return the report. The server then restarts from its Raft snapshot."""
        data = zlib.compress(backup, 1)
        self.write(RestoreChunk("r", 0, data, is_exact=True))
        before = self.fsm.state_hash
        pending = self.apply(RestoreEnd("r", len(data), with_report=True, **options))
        unchanged = before()
        install = pending.work()
        assert before() == unchanged, "readers still use the current state while the restore is prepared"
        result = install()
        assert isinstance(result, Applied), result
        restarted = Fsm(Store())
        restarted.restore(self.fsm.applied_index, [self.save()])()
        assert restarted.state_hash() == self.fsm.state_hash()
        self.fsm, self.store = restarted, restarted.store
        return result.restore

    def tokens(self):
        return {row.accessor for row in self.store.acl.select("token") if row.secret != "anonymous"}
