"""The outcome of the check before an upgrade, in a server's data directory. Every server imports this at its start."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from agent.server.raft.recovery import last_start
from agent.system.files import replace_file
from agent.upgrade.change import RELEASE, Change
from mesh.errors import ConfigError

_FILE: Final = "upgrade-check"


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """A check that has seen all members. The upgrade may proceed while the list has only the `accepted` entries.

    With `is_final`, the upgrade is in progress, and nothing is checked again.
    """

    release: str = RELEASE
    is_final: bool = False
    accepted: frozenset[str] = frozenset()

    def unaccepted(self, changes: Iterable[Change]) -> list[Change]:
        return [change for change in changes if change.key not in self.accepted]


FINAL: Final = Outcome(is_final=True)


def recorded_outcome(data_dir: Path) -> Outcome | None:
    """Return the outcome of a check by this release, unless another release has started since. Raises ConfigError."""
    path = data_dir / _FILE
    try:
        outcome = msgspec.json.decode(path.read_bytes(), type=Outcome)
        version, started_at_s = last_start(data_dir / "raft")
        is_outdated = version.partition(".dev")[0] != RELEASE and started_at_s > path.stat().st_mtime
    except FileNotFoundError, ValueError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    return None if is_outdated or outcome.release != RELEASE else outcome


def record_outcome(data_dir: Path, outcome: Outcome) -> None:
    """Store an outcome so that the agent's user can read it. Raises ConfigError."""
    try:
        replace_file(data_dir / _FILE, msgspec.json.encode(outcome), mode=0o644)
    except OSError as error:
        raise ConfigError(f"cannot write {data_dir / _FILE}: {error.strerror}; run this as root") from error
