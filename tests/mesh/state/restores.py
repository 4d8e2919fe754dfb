"""States for tests of what a restore keeps."""

import zlib

from mesh.model.command import COMMAND_CODEC, Applied, FormatsBegin, RestoreChunk, RestoreEnd
from mesh.model.formats import LEVEL
from mesh.state.fsm import Fsm
from mesh.state.store import Store


def state(*commands, level=LEVEL, cluster_id="one"):
    fsm = Fsm(Store())
    for index, command in enumerate((FormatsBegin(level), *commands), 2):
        assert isinstance(fsm.apply(index, COMMAND_CODEC.encode(command)), Applied)
    fsm.store.roots.cluster_id = cluster_id
    return fsm


def restore_report(current, backup, **options):
    data = zlib.compress(b"".join(backup.snapshot()()))
    current.apply(100, COMMAND_CODEC.encode(RestoreChunk("r", 0, data)))
    result = current.apply(101, COMMAND_CODEC.encode(RestoreEnd("r", len(data), with_report=True, **options))).work()()
    assert result == Applied(101, restore=getattr(result, "restore", None))
    Fsm(Store()).restore(101, current.snapshot()())  # the result is consistent
    return result.restore


def restore(current, backup):
    restore_report(current, backup)
    return current.store
