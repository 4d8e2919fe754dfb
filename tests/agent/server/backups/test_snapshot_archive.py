"""Backups as files: what comes back is what was saved, and nothing else is taken for one."""

import gzip
import io
import json
import tarfile
from hashlib import sha512

import pytest

from agent.server.backups.snapshot_archive import ArchiveMeta, blocks, pieces, read_archive, write_archive
from mesh.errors import Code, ProtocolError
from mesh.model.command import COMMAND_CODEC, Applied, KvSet, Rejected, RestoreChunk, RestoreEnd
from mesh.raft.ready import SlowApply
from mesh.state.fsm import Fsm
from mesh.state.store import Store

META = ArchiveMeta(id="1-2-3", index=2, term=1, datacenter="dc1")


def filled() -> Fsm:
    fsm = Fsm(Store())
    for index in range(1, 50):
        fsm.apply(index, COMMAND_CODEC.encode(KvSet(f"key {index}", sha512(b"%d" % index).digest())))
    return fsm


def archive_of(fsm: Fsm) -> bytes:
    with write_archive(META, fsm.snapshot()(), None) as file:
        file.seek(0)
        return file.read()


def repacked(data: bytes, **changed: bytes | None) -> bytes:
    """The archive with members of other content, or without them."""
    out = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(data)) as old, tarfile.open(fileobj=out, mode="w:gz") as new:
        contents = {member.name: old.extractfile(member).read() for member in old}
        for name, content in {**contents, **changed}.items():
            if content is not None:
                member = tarfile.TarInfo(name)
                member.size = len(content)
                new.addfile(member, io.BytesIO(content))
    return out.getvalue()


def test_an_archive_restores_the_same_state() -> None:
    fsm = filled()
    meta, state = read_archive(io.BytesIO(archive_of(fsm)), None)
    with state:
        assert b"".join(blocks(state)) == b"".join(fsm.snapshot()())
        assert (meta.id, meta.index, meta.term, meta.size) == ("1-2-3", 2, 1, state.tell())


def test_an_archive_ends_with_the_end_marker_that_go_expects() -> None:
    plain = gzip.decompress(archive_of(filled()))
    with tarfile.open(fileobj=io.BytesIO(plain)) as archive:
        last = archive.getmembers()[-1]
    blocks_of_last = -(-last.size // tarfile.BLOCKSIZE)
    assert len(plain) == last.offset_data + (blocks_of_last + 2) * tarfile.BLOCKSIZE


def test_an_archive_truncated_at_any_point_is_rejected() -> None:
    data = archive_of(filled())
    for length in (0, 1, 10, len(data) // 3, len(data) // 2, len(data) - 9, len(data) - 1):
        with pytest.raises(ProtocolError, match=r"cut short|no snapshot"):
            read_archive(io.BytesIO(data[:length]), None)


def test_no_altered_byte_changes_what_is_read() -> None:
    fsm = filled()
    data, whole = archive_of(fsm), b"".join(fsm.snapshot()())
    refused = 0
    # The first ten bytes are gzip's header, of which time and system mean nothing.
    for at in range(10, len(data), 17):
        altered = bytearray(data)
        altered[at] ^= 0x10
        try:
            _, state = read_archive(io.BytesIO(bytes(altered)), None)
        except ProtocolError:
            refused += 1
            continue
        with state:  # among the zeros that fill a tar, a distance to copy from can be any
            assert b"".join(blocks(state)) == whole
    assert refused > 200


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"state.bin": b"mesh state \x00\x01"}, "checksums do not match"),
        ({"meta.json": b"{}"}, "checksums do not match"),
        ({"meta.json": None}, "meta.json or SHA256SUMS is missing"),
        ({"SHA256SUMS": None}, "meta.json or SHA256SUMS is missing"),
        ({"../elsewhere": b"x"}, "contains '../elsewhere'"),
    ],
)
def test_mismatched_archive_members_are_rejected(changed: dict, reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        read_archive(io.BytesIO(repacked(archive_of(filled()), **changed)), None)


def test_another_file_type_is_rejected() -> None:
    for data in (b"hello", gzip.compress(b"hello"), json.dumps({"Version": 1}).encode()):
        with pytest.raises(ProtocolError):
            read_archive(io.BytesIO(data), None)


def test_a_state_restored_through_the_log_has_the_index_of_its_last_entry() -> None:
    old, fsm = filled(), Fsm(Store())
    fsm.apply(5, COMMAND_CODEC.encode(KvSet("newer", b"")))
    _, state = read_archive(io.BytesIO(archive_of(old)), None)
    size, index = 0, 5
    with state:
        for piece in pieces(state):
            index += 1
            assert isinstance(fsm.apply(index, COMMAND_CODEC.encode(RestoreChunk("r", size, piece))), Applied)
            size += len(piece)
    assert list(fsm.store.kv.rows) == ["newer"]
    # A server that is restored from a snapshot of Raft's in between is as far.
    late = Fsm(Store())
    late.restore(index, fsm.snapshot()())()
    for server in (fsm, late):
        server.take_changes()
        slow = server.apply(index + 1, COMMAND_CODEC.encode(RestoreEnd("r", size)))
        finish = slow.work()
        assert list(server.store.kv.rows) == ["newer"]
        assert finish() == Applied(index + 1)
        assert server.take_changes() == (("everything",),)
        assert {key: row.value for key, row in server.store.kv.rows.items()} == {
            key: row.value for key, row in old.store.kv.rows.items()
        }
        assert {row.modify_index for row in server.store.kv.rows.values()} == {index + 1}
        assert server.store.kv.index == index + 1
    assert fsm.state_hash() == late.state_hash()


def test_mismatched_chunks_change_nothing() -> None:
    fsm = filled()
    before = fsm.state_hash()

    def apply(index: int, command: RestoreChunk | RestoreEnd) -> object:
        result = fsm.apply(index, COMMAND_CODEC.encode(command))
        return result.work()() if isinstance(result, SlowApply) else result

    assert isinstance(apply(100, RestoreEnd("r", 0)), Rejected)
    apply(101, RestoreChunk("r", 0, b"abc"))
    assert isinstance(apply(102, RestoreChunk("r", 2, b"def")), Rejected)
    assert isinstance(apply(103, RestoreChunk("s", 3, b"def")), Rejected)
    assert isinstance(apply(104, RestoreEnd("r", 4)), Rejected)
    assert apply(105, RestoreEnd("r", 3)) == Rejected(
        105, "the snapshot to restore is damaged: Error -3 while decompressing data: incorrect header check", Code.OTHER
    )
    assert fsm.state_hash() == before


def test_an_unfinished_restore_is_discarded() -> None:
    fsm = Fsm(Store())
    fsm.apply(1, COMMAND_CODEC.encode(RestoreChunk("r", 0, b"abc")))
    fsm.apply(16_000, COMMAND_CODEC.encode(KvSet("a")))
    assert fsm.store.restoration.chunks == [b"abc"]
    fsm.apply(16_386, COMMAND_CODEC.encode(KvSet("b")))
    assert fsm.store.restoration.chunks == []
