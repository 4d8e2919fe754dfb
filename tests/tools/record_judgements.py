"""A plugin of pytest that keeps, of all logs that the tests have the state apply, those in which something is judged
that was not judged before: every command, refused for every reason. `record_release` runs a release's tests with it.
"""

import lzma
import os
import re
import zlib
from pathlib import Path

import msgspec

from mesh.model.command import COMMAND_CODEC, Applied, CommandResult, KvSet, RestoreChunk, RestoreEnd
from mesh.state.fsm import Fsm
from mesh.state.store import Store

LOG_BYTES_MAX = 50_000  # those of large values judge nothing else
_CHANGING = re.compile(r"'[^']*'|\"[^\"]*\"|\d+")  # of the texts of refusals: what they are about


class Judged(msgspec.Struct):
    """One log from its beginning. `answers`: of each entry True or False, or None when it was refused; `state`: a
    snapshot of what the version made of it.
    """

    entries: list[tuple[int, bytes]]
    answers: list[bool | None]
    state: bytes = b""


def answer_of(result: CommandResult) -> bool | None:
    """What servers have to agree on."""
    return result.ok if isinstance(result, Applied) else None


_logs: dict[int, tuple[Fsm, Judged]] = {}  # by identity; holding the machine keeps that unique
_seen: set[tuple[str, str]] = set()
_kept: dict[int, tuple[Fsm, Judged]] = {}
_answer = Fsm._answer


def _noting(self: Fsm, index: int, data: bytes, result: CommandResult) -> CommandResult:
    if id(self) not in _logs and len(_logs) > 64:
        del _logs[next(iter(_logs))]
    _, log = _logs.setdefault(id(self), (self, Judged([], [])))
    log.entries.append((index, bytes(data)))
    log.answers.append(answer_of(result))
    try:
        kind = type(COMMAND_CODEC.decode(data)).__name__
    except Exception:
        kind = "nothing"
    outcome = str(result.ok) if isinstance(result, Applied) else _CHANGING.sub("_", result.reason)
    if (kind, outcome) not in _seen and len(log.entries) < 2000:
        _seen.add((kind, outcome))
        _kept[id(self)] = (self, log)
    return _answer(self, index, data, result)


def replayed(log: Judged) -> tuple[list[bool | None], Fsm]:
    """What this version answers to the log, and the state it comes to."""
    fsm, responses = Fsm(Store()), []
    for index, data in log.entries:
        result = fsm.apply(index, data)
        responses.append(answer_of(result if isinstance(result, CommandResult) else result.work()()))
    return responses, fsm


def restores() -> list[Judged]:
    """Logs with a restore: one under way, and one that is over."""
    fsm = Fsm(Store())
    fsm.apply(1, COMMAND_CODEC.encode(KvSet("saved", b"1")))
    saved = zlib.compress(b"".join(fsm.snapshot()()))
    pieces = RestoreChunk("r", 0, saved[:200]), RestoreChunk("r", 200, saved[200:])
    commands = KvSet("lost", b"2"), *pieces, RestoreEnd("r", len(saved))
    entries = [(index, COMMAND_CODEC.encode(command)) for index, command in enumerate(commands, start=1)]
    return [Judged(entries[:count], replayed(Judged(entries[:count], []))[0]) for count in (2, 4)]


def pytest_sessionfinish() -> None:
    """Writes those that come out the same without the test that was around them."""
    Fsm._answer = _answer
    logs = []
    for log in [log for _, log in _kept.values()] + restores():
        try:
            responses, fsm = replayed(log)
        except AssertionError:  # the test began in the middle
            continue
        if responses == log.answers and sum(len(data) for _, data in log.entries) < LOG_BYTES_MAX:
            log.state = b"".join(fsm.snapshot()())
            logs.append(log)
    Path(os.environ["JUDGEMENTS"]).write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))
    print(f"\n{len(_seen)} different judgements in {len(logs)} logs")


Fsm._answer = _noting
