"""The limit on repeated reads holds on servers, but never changes how an entry of the log is applied."""

import pytest

from mesh.errors import Refused
from mesh.model.command import COMMAND_CODEC, Transaction
from mesh.model.transaction import KvOperation
from mesh.state import transactions
from mesh.state.fsm import Fsm
from mesh.state.store import Store

TREES = (KvOperation("get-tree", "a/"),) * 127


def test_a_server_rejects_repeated_reads_that_a_client_forwards():
    with pytest.raises(Refused, match=r"\(127 > 4\)"):
        transactions.read(Store(), TREES)


def test_an_entry_of_the_log_with_repeated_reads_is_applied_as_released_versions_did():
    result = Fsm(Store()).apply(1, COMMAND_CODEC.encode(Transaction((KvOperation("set", "a/1", b"x"), *TREES))))
    assert result.ok
    assert [row.kv.value for row in result.transaction.rows] == [b"", *[b"x"] * 127]
