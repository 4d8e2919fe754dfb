"""The outcome of the check before an upgrade, in a server's data directory. Every server imports this at its start."""

from pathlib import Path
from typing import Final, Literal, get_args

from agent.server.raft.recovery import last_start
from agent.system.files import replace_file
from agent.upgrade.change import RELEASE
from mesh.errors import ConfigError

Outcome = Literal["passed", "accepted"]  # the list was empty while all members were known; the upgrade may proceed
_FILE: Final = "upgrade-check"


def recorded_outcome(data_dir: Path) -> Outcome | None:
    """Return the outcome of a check by this release, unless another release has started since."""
    try:
        text = (data_dir / _FILE).read_text(errors="replace")
        version, started_at_s = last_start(data_dir / "raft")
        if version.partition(".dev")[0] != RELEASE and started_at_s > (data_dir / _FILE).stat().st_mtime:
            return None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {data_dir / _FILE}: {error.strerror}") from error
    outcomes: tuple[Outcome, ...] = get_args(Outcome)
    return next((outcome for outcome in outcomes if text.split() == [RELEASE, outcome]), None)


def record_outcome(data_dir: Path, outcome: Outcome) -> None:
    """Store an outcome so that the agent's user can read it. Raises ConfigError."""
    try:
        replace_file(data_dir / _FILE, f"{RELEASE} {outcome}\n".encode(), mode=0o644)
    except OSError as error:
        raise ConfigError(f"cannot write {data_dir / _FILE}: {error.strerror}; run this as root") from error
