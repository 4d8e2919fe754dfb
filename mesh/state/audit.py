"""Detection of servers whose state diverges although they apply the same log, modelled on raft-wal's verifier.

For every 4,096 log entries, each server computes a checksum of the entries and their results, and publishes it in a log
entry. All servers see the same checksums, so a server can tell when it differs from the majority.
"""

from zlib import crc32

import msgspec

from mesh.model.command import Applied, AuditReport, CommandResult

AUDIT_ENTRIES = 4096  # keeps the reports, one per server, at about a thousandth of the log
_KEPT = 8  # ranges whose checksums are kept; a report arrives within a few hundred entries
_SERVERS_MAX = 64  # reports counted per range; Raft allows no more servers


class Checksum(msgspec.Struct, frozen=True):
    """This server's checksum of the 4,096 Raft log entries up to `last_index`, to be sent to the other servers."""

    last_index: int
    value: int


class Divergence(msgspec.Struct, frozen=True):
    """A mismatch between this server's checksum of a range of Raft log entries and that of `server_id`.

    The range ends at `last_index`. `is_outvoted` is true if a majority of the voters agree on the other checksum, which
    means that this server is wrong.
    """

    last_index: int
    server_id: str
    is_outvoted: bool


class Audit:
    """The checksums of applied Raft log entries that one server computes and compares with the other servers'.

    New checksums and detected mismatches are appended to the list `findings`. The caller must remove them from it.
    """

    def __init__(self) -> None:
        self.findings: list[Checksum | Divergence] = []
        self._last_index = AUDIT_ENTRIES  # the end of the current range
        self._checksum = 0
        self._is_whole = True
        self._own: dict[int, int] = {}
        self._received: dict[int, dict[str, int]] = {}

    def begin(self, index: int) -> None:
        """Restart the checksum of applied log entries after a snapshot at the Raft index `index` was installed.

        Each checksum covers a fixed range of 4,096 entries. If the snapshot ends within a range, this server reports no
        checksum for that range.
        """
        self._last_index = _interval_end(index + 1)
        self._checksum, self._is_whole = 0, index % AUDIT_ENTRIES == 0

    def note(self, index: int, data: bytes, result: CommandResult) -> None:
        """Add an applied entry and its result to the checksum. This runs on every write and must stay cheap."""
        if index > self._last_index:
            self._finish()
            self._last_index, self._checksum, self._is_whole = _interval_end(index), 0, True
        # The result is added to the CRC, which seeds the CRC of the next entry.
        self._checksum = crc32(data, self._checksum) + (result.ok if type(result) is Applied else 2)

    def _finish(self) -> None:
        if not self._is_whole:
            return
        last_index = self._last_index
        self._own[last_index] = self._checksum
        self.findings.append(Checksum(last_index, self._checksum))
        for old in [index for index in self._own if index <= last_index - _KEPT * AUDIT_ENTRIES]:
            del self._own[old]
            self._received.pop(old, None)

    def hear(self, report: AuditReport) -> None:
        """Compare another server's report with this server's checksum, and record any divergence."""
        own = self._own.get(report.last_index)
        if own is None:
            return  # this server did not apply the whole range, or the report is too old
        received = self._received.setdefault(report.last_index, {})
        if len(received) < _SERVERS_MAX:
            received[report.server_id] = report.checksum
        if report.checksum != own:
            others = sum(checksum == report.checksum for checksum in received.values())
            self.findings.append(Divergence(report.last_index, report.server_id, others > report.voters // 2))


def _interval_end(index: int) -> int:
    return index + -index % AUDIT_ENTRIES
