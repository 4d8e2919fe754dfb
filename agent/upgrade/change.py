"""One entry of the list that the check before an upgrade prints."""

from collections.abc import Iterable
from typing import Final, Literal, get_args

import msgspec

from agent.system.version import VERSION
from mesh.errors import format_list

RELEASE: Final = VERSION.partition(".dev")[0]
_NAMES_MAX: Final = 50

# In the order of the list. `unknown` is a change whose calls Mesh has not recorded.
ChangeKind = Literal["member", "denied", "allowed", "moved", "rule", "limit", "setting", "unknown"]


class Change(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Something that behaves differently after the upgrade. `fix` is the step that prepares or avoids that."""

    kind: ChangeKind
    subject: str
    text: str
    fix: str

    @property
    def key(self) -> str:
        """The part by which an acceptance names the change. The text can have callers, which come and go."""
        return f"{self.kind}: {self.subject}"


def in_order(changes: Iterable[Change]) -> list[Change]:
    """Sort changes by kind and subject, without repeats."""
    return sorted(
        set(changes), key=lambda change: (get_args(ChangeKind).index(change.kind), change.subject, change.text)
    )


def format_changes(changes: Iterable[Change]) -> str:
    return "\n".join(f"{change.key}: {change.text}\n  Fix: {change.fix}" for change in changes)


def format_names(names: Iterable[str]) -> str:
    return format_list(sorted(set(names)), _NAMES_MAX)
