"""The snapshot file format, laid out like Consul's: a gzipped tar of meta.json, state.bin and SHA256SUMS.

All functions block, so call them in a worker thread. An archive contains the CA's private key and must be kept secret.
"""

import gzip
import hashlib
import secrets
import tarfile
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from io import SEEK_CUR, BufferedReader, BytesIO
from typing import IO

import msgspec

from mesh.errors import ProtocolError
from mesh.state import snapshot
from mesh.state.backups.encryption import MAGIC, encrypt

ARCHIVE_VERSION = 1
PIECE_BYTES = 512 * 1024  # size of each log entry during a restore; a few milliseconds of disk time
_META, _STATE, _SUMS = "meta.json", "state.bin", "SHA256SUMS"
_SMALL_BYTES_MAX = 64 * 1024  # limit for meta.json and SHA256SUMS
_BLOCK = 1 << 20
_END_BYTES = 2 * tarfile.BLOCKSIZE  # Consul's client rejects an archive with padding after the end marker


class ArchiveMeta(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The contents of a snapshot archive's meta.json.

    `index` and `term` identify the last Raft entry that the snapshot includes. `size` is the size of state.bin in
    bytes.
    """

    version: int = ARCHIVE_VERSION
    id: str = msgspec.field(name="ID")
    index: int
    term: int
    datacenter: str
    size: int = 0

    @property
    def saved_at_s(self) -> float:
        """The cluster's Unix time when it saved the snapshot. As in Consul, the ID ends with it, in milliseconds."""
        return int(self.id.rpartition("-")[2]) / 1000


def write_archive(meta: ArchiveMeta, chunks: Iterable[bytes], folder: str | None, key: str = "") -> IO[bytes]:
    """Write a snapshot archive to an unnamed temporary file in `folder`, and return the open file.

    `chunks` is the serialized state from `Fsm.snapshot`. The file position is at the end. The caller closes the file.
    """
    archive = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 — the caller closes it
    try:
        write_archive_into(archive, meta, chunks, folder, key)
    except BaseException:
        archive.close()
        raise
    return archive


def write_archive_into(
    archive: IO[bytes], meta: ArchiveMeta, chunks: Iterable[bytes], folder: str | None, key: str = ""
) -> None:
    """Write a snapshot archive to an open file, encrypted if there is a `key`. The plaintext is staged in `folder`."""
    if key:
        with write_archive(meta, chunks, folder) as staged:
            staged.seek(0)
            archive.writelines(encrypt(staged.read, key, secrets.token_bytes))
        return
    with tempfile.TemporaryFile(dir=folder) as state:
        digest = hashlib.sha256()
        for chunk in chunks:
            digest.update(chunk)
            state.write(chunk)
        meta = msgspec.structs.replace(meta, size=state.tell())
        state.seek(0)
        described = msgspec.json.encode(meta)
        sums = f"{hashlib.sha256(described).hexdigest()}  {_META}\n{digest.hexdigest()}  {_STATE}\n".encode()
        with gzip.GzipFile(fileobj=archive, mode="wb", compresslevel=1) as plain:
            tar = tarfile.open(fileobj=plain, mode="w")  # noqa: SIM115 — closing it would add more than its end
            members = ((_META, BytesIO(described), len(described)), (_STATE, state, meta.size))
            for name, content, size in (*members, (_SUMS, BytesIO(sums), len(sums))):
                member = tarfile.TarInfo(name)
                member.size, member.mode = size, 0o600
                tar.addfile(member, content)
            plain.write(bytes(_END_BYTES))


def read_archive(file: IO[bytes], folder: str | None) -> tuple[ArchiveMeta, IO[bytes]]:
    """Verify an archive. Return its metadata, and its state as a temporary file positioned at the start.

    Raises ProtocolError if the archive is incomplete, altered or has an unsupported version.
    """
    state = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 — the caller closes it
    try:
        meta = _verify_archive(file, state)
        state.seek(0)
        for _ in snapshot.frames(blocks(state)):
            pass  # decode every frame, to reject a newer version's state before the restore starts
        state.seek(0)
    except BaseException:
        state.close()
        raise
    return meta, state


def unpack_archive(file: IO[bytes], state: IO[bytes]) -> bytes:
    """Write the state.bin of an archive of Mesh or Consul to `state`, and return its meta.json.

    Raises ProtocolError if the archive is incomplete or altered.
    """
    small: dict[str, bytes] = {}
    digest = hashlib.sha256()
    try:
        with gzip.GzipFile(fileobj=file, mode="rb") as plain:
            with tarfile.open(fileobj=plain, mode="r|") as tar:
                for member in tar:
                    content = tar.extractfile(member)
                    if content is None or member.name not in (_META, _STATE, _SUMS):
                        raise ProtocolError(f"the archive contains {member.name!r}, which is not part of a snapshot")
                    if member.name != _STATE:
                        small[member.name] = content.read(_SMALL_BYTES_MAX)
                        continue
                    for block in blocks(content):
                        digest.update(block)
                        state.write(block)
            for _ in blocks(plain):
                pass  # read to the end, so that gzip verifies its checksum
    except (tarfile.TarError, EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise ProtocolError(f"the archive is cut short or damaged: {error}") from error
    if _META not in small or _SUMS not in small:
        raise ProtocolError("the archive is not a snapshot: meta.json or SHA256SUMS is missing")
    wanted = f"{hashlib.sha256(small[_META]).hexdigest()}  {_META}\n{digest.hexdigest()}  {_STATE}\n"
    if sorted(small[_SUMS].decode("ascii", "replace").splitlines()) != sorted(wanted.splitlines()):
        raise ProtocolError("the archive is damaged or was altered: its checksums do not match its content")
    return small[_META]


def is_from_consul(meta_json: bytes) -> bool:
    """Return whether an archive's meta.json was written by Consul, which lists the Raft peers in it."""
    try:
        fields = msgspec.json.decode(meta_json, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError, ValueError:
        return False
    return "Datacenter" not in fields and ("Configuration" in fields or "Peers" in fields)


def is_encrypted(file: IO[bytes]) -> bool:
    """Return whether a file starts like an encrypted backup, and keep its position."""
    if isinstance(file, BufferedReader):  # it may be a pipe
        return file.peek(len(MAGIC)).startswith(MAGIC)
    start = file.read(len(MAGIC))
    file.seek(-len(start), SEEK_CUR)
    return start == MAGIC


def _verify_archive(file: IO[bytes], state: IO[bytes]) -> ArchiveMeta:
    if is_encrypted(file):
        raise ProtocolError("this backup is encrypted; run `mesh snapshot restore FILE` on a server")
    meta_json = unpack_archive(file, state)
    if is_from_consul(meta_json):
        raise ProtocolError("this is a snapshot of Consul; import it with `mesh migrate consul -snapshot FILE`")
    try:
        meta = msgspec.json.decode(meta_json, type=ArchiveMeta)
    except (msgspec.DecodeError, ValueError) as error:
        raise ProtocolError(f"the archive's meta.json is invalid: {error}") from error
    if meta.version != ARCHIVE_VERSION:
        raise ProtocolError(
            f"the snapshot has format version {meta.version}; this agent reads only version {ARCHIVE_VERSION}"
        )
    return meta


def blocks(file: IO[bytes] | gzip.GzipFile) -> Iterator[bytes]:
    """Yield the file's contents, from the current position to the end, in blocks of up to 1 MiB."""
    while block := file.read(_BLOCK):
        yield block


def pieces(state: IO[bytes]) -> Iterator[bytes]:
    """Compress a snapshot's state and yield it in pieces of about 512 KiB.

    A restore writes each piece as one Raft log entry.
    """
    compressor, waiting = zlib.compressobj(1), bytearray()
    for block in blocks(state):
        waiting += compressor.compress(block)
        while len(waiting) >= PIECE_BYTES:
            yield bytes(waiting[:PIECE_BYTES])
            del waiting[:PIECE_BYTES]
    yield bytes(waiting) + compressor.flush()
