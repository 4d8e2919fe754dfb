"""Checksums of the log: equal on servers that are equal, and a majority says who is wrong."""

import pytest

from mesh.model.command import COMMAND_CODEC, AuditReport, KvSet
from mesh.state import audit
from mesh.state.audit import Checksum, Divergence
from mesh.state.fsm import Fsm
from mesh.state.store import Store


@pytest.fixture(autouse=True)
def short_stretches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "AUDIT_ENTRIES", 10)


def command(index: int) -> bytes:
    """Every third is a compare-and-set that fails."""
    return COMMAND_CODEC.encode(KvSet(f"k{index % 4}", b"%d" % index, cas_index=1 if index % 3 == 0 else None))


def filled(last: int, *, without: tuple[int, ...] = ()) -> Fsm:
    fsm = Fsm(Store())
    for index in range(1, last + 1):
        if index not in without:  # entries that are Raft's own
            fsm.apply(index, command(index))
    return fsm


def test_a_checksum_is_available_once_a_later_entry_is_applied() -> None:
    assert filled(10).audit.findings == []
    (one,) = filled(11).audit.findings
    assert isinstance(one, Checksum)
    assert one.last_index == 10
    assert filled(13, without=(9, 10, 11)).audit.findings != [one]
    assert [found.last_index for found in filled(35).audit.findings] == [10, 20, 30]


def test_a_restored_server_compares_checksums_from_the_next_interval() -> None:
    whole = filled(35)
    for restored_at, judged in ((15, [30]), (20, [30]), (10, [20, 30])):
        late = Fsm(Store())
        late.restore(restored_at, filled(restored_at).snapshot()())()
        for index in range(restored_at + 1, 36):
            late.apply(index, command(index))
        assert late.audit.findings == [found for found in whole.audit.findings if found.last_index in judged]


def test_a_differing_result_changes_the_checksum() -> None:
    fsm = filled(5)
    fsm.store.kv.rows["k2"] = fsm.store.kv.rows["k1"]  # not by the log, and now another compare-and-set would succeed
    fsm.apply(6, COMMAND_CODEC.encode(KvSet("k2", cas_index=fsm.store.kv.rows["k1"].modify_index)))
    other = filled(5)
    other.apply(6, COMMAND_CODEC.encode(KvSet("k2", cas_index=other.store.kv.rows["k1"].modify_index)))
    for server in (fsm, other):
        for index in range(7, 12):
            server.apply(index, command(index))
    assert fsm.audit.findings != other.audit.findings


def test_a_server_that_differs_from_the_majority_is_wrong() -> None:
    fsm = filled(11)
    (own,) = fsm.audit.findings
    fsm.audit.findings.clear()

    def hear(server: str, checksum: int, *, voters: int = 5) -> list[object]:
        index = fsm.applied_index + 1
        fsm.apply(index, COMMAND_CODEC.encode(AuditReport(10, checksum, server, voters)))
        found = [one for one in fsm.audit.findings if isinstance(one, Divergence)]
        fsm.audit.findings.clear()
        return found

    assert hear("a", own.value) == []
    assert hear("b", 1) == [Divergence(10, "b", is_outvoted=False)]
    assert hear("b", 1) == [Divergence(10, "b", is_outvoted=False)]  # one server has one vote
    assert hear("c", 2) == [Divergence(10, "c", is_outvoted=False)]
    assert hear("d", 1) == [Divergence(10, "d", is_outvoted=False)]
    assert hear("e", 1) == [Divergence(10, "e", is_outvoted=True)]
