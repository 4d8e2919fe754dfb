"""The journal after crashes, damage and a full disk."""

import errno
import random

import pytest

from agent.system import journal as module
from agent.system.journal import Journal
from mesh.errors import ProtocolError


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "RESERVE_BYTES_MIN", 200)
    journal = Journal(tmp_path / "file", b"node")
    journal.rewrite({b"rule": b"allow"})
    return journal


def contents(journal):
    return Journal(journal.path, b"node").read()


@pytest.mark.parametrize("has_room_for_a_copy", [True, False])
def test_the_file_has_every_update(journal, monkeypatch, has_room_for_a_copy):
    rng, values, size = random.Random(), {b"rule": b"allow"}, journal.path.stat().st_size
    if not has_room_for_a_copy:

        def fail(_source, _target):
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr("os.replace", fail)
    for _ in range(40):
        update = {b"%d" % rng.randrange(4): rng.choice((None, b"", rng.randbytes(20))) for _ in range(2)}
        values = {key: value for key, value in (values | update).items() if value is not None}
        assert journal.append(update) or journal.rewrite(values)
        journal = Journal(journal.path, b"node")
        assert journal.read() == values
    assert has_room_for_a_copy or journal.path.stat().st_size == size
    assert [(path.name, path.stat().st_mode & 0o777) for path in journal.path.parent.iterdir()] == [("file", 0o600)]


def test_damage_or_truncation_never_brings_back_an_earlier_version(journal):
    journal.append({b"rule": b"deny"})
    data, outcomes = journal.path.read_bytes(), set()
    for offset in range(len(data)):
        for damaged in (data[:offset], data[:offset] + bytes([data[offset] ^ 0x41]) + data[offset + 1 :]):
            journal.path.write_bytes(damaged)
            try:
                outcomes.add(contents(journal)[b"rule"])
            except ProtocolError:
                outcomes.add(None)
    assert outcomes == {b"deny", None}


def test_an_update_that_a_power_cut_interrupts_is_applied_wholly_or_not_at_all(journal):
    before = journal.path.read_bytes()
    journal.append(update := {b"rule": b"deny", b"other": b"new"})
    after, start = journal.path.read_bytes(), module._HEADER.size
    for end in range(start, len(after)):
        journal.path.write_bytes(before[:start] + after[start:end] + before[end:])
        assert contents(journal) in ({b"rule": b"allow"}, update)
    assert contents(journal) == update


def test_the_file_of_another_node_is_rejected(journal):
    with pytest.raises(ProtocolError, match="another node"):
        Journal(journal.path, b"other").read()
