"""The report of an import: counts for each kind, and the reasons for everything that was not copied as it is."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from mesh.errors import format_list
from mesh.migrate.consul.items import KINDS, Kind, Outcome, Result

LABELS: Final[Mapping[Kind, str]] = {
    "policy": "ACL policies",
    "role": "ACL roles",
    "auth-method": "auth methods",
    "binding-rule": "binding rules",
    "token": "ACL tokens",
    "entry": "config entries",
    "query": "prepared queries",
    "node": "nodes",
    "key": "keys",
}
OUTCOMES: Final[tuple[Outcome, ...]] = ("created", "updated", "unchanged", "skipped", "conflict", "rejected")
EXAMPLES_MAX: Final = 5
GROUPS_MAX: Final = 200

_CONFLICT: Final = "Mesh has another version; -overwrite replaces it"
_OTHER: Final = "further reasons; -verbose lists them"


class Group(msgspec.Struct, rename="pascal"):
    """The objects of one kind with the same outcome and reason. `examples` has the first names."""

    kind: Kind
    outcome: Outcome
    reason: str
    count: int = 0
    examples: list[str] = []


class Tally:
    """The results of one pass over the objects. Its size is bounded."""

    def __init__(self) -> None:
        self.counts: dict[Kind, Counter[Outcome]] = {kind: Counter() for kind in KINDS}
        self.groups: dict[tuple[Kind, Outcome, str], Group] = {}

    def add(self, kind: Kind, result: Result, *, explains: bool = False) -> None:
        """Count a result. With `explains`, even a created object is listed."""
        name, outcome, reason = result.name, result.outcome, result.reason
        self.counts[kind][outcome] += 1
        reason = reason or (_CONFLICT if outcome == "conflict" else "")
        if reason or outcome == "updated" or (explains and outcome == "created"):
            if (kind, outcome, reason) not in self.groups and len(self.groups) >= GROUPS_MAX:
                reason = _OTHER
            group = self.groups.setdefault((kind, outcome, reason), Group(kind, outcome, reason))
            group.count += 1
            if len(group.examples) < EXAMPLES_MAX:
                group.examples.append(name)

    def total(self, *outcomes: Outcome) -> int:
        """Return the number of objects with any of these outcomes."""
        return sum(counts[outcome] for counts in self.counts.values() for outcome in outcomes)

    def table(self) -> Iterator[str]:
        """Yield a header, and a line for each kind that has objects."""
        rows = [["Kind", *(outcome.title() for outcome in OUTCOMES)]]
        for kind, counts in self.counts.items():
            if counts.total():
                rows.append([LABELS[kind], *(str(counts[outcome]) for outcome in OUTCOMES)])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for label, *cells in rows:
            yield "  ".join((label.ljust(widths[0]), *map(str.rjust, cells, widths[1:], strict=False)))

    def details(self, names: Mapping[Outcome, str] | None = None) -> Iterator[str]:
        """Yield a line for each group, the worst last. With `names`, only for these outcomes and with these words."""
        for group in sorted(self.groups.values(), key=lambda one: OUTCOMES.index(one.outcome)):
            if names is None or group.outcome in names:
                shown = format_list(group.examples, len(group.examples), total=group.count)
                word = group.outcome if names is None else names[group.outcome]
                yield describe(group.kind, word, shown, group.reason)


def describe(kind: Kind, outcome: str, names: str, reason: str) -> str:
    """Return one printable line about some objects."""
    text = f"{outcome.capitalize()} {kind} {names}" + (f": {' '.join(reason.split())}" if reason else "")
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
