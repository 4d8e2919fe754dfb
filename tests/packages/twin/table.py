"""The table of results, in Markdown."""

import math

import msgspec

from tests.packages.machines import ROOT
from tests.packages.twin.comparison import LATER_S_MAX

RESULTS = ROOT / ".results/twin"
_LINE = "| {:30} | {:26} | {:>12} | {:>9} | {:>7} | {} |"
HEADER = (
    _LINE.format("Test", "Step", "Without Mesh", "With Mesh", "Later", "Where Mesh is worse"),
    _LINE.format(*["---"] * 6),
)


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """A step's result: how long each stack took to work again, and the longest delay of a route or a command."""

    step: str
    plain_s: float | None = None
    mesh_s: float | None = None
    later_s: float | None = None
    faults: list[str]

    def line(self, test: str) -> str:
        times = map(_seconds, (self.plain_s, self.mesh_s, self.later_s))
        is_late = (self.later_s or 0) > LATER_S_MAX
        return _LINE.format(test, self.step, *times, "; ".join(self.faults) or "a known limit" * is_late)


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """A row that compares numbers of calls or lines."""

    step: str
    plain: int | str
    mesh: int | str
    faults: list[str]

    def line(self, test: str) -> str:
        return _LINE.format(test, self.step, self.plain, self.mesh, "", "; ".join(self.faults))


def check(report, rows):
    for row in rows:
        report(row)
    faults = {row.step: row.faults for row in rows if row.faults}
    assert not faults, faults


def _seconds(value: float | None) -> str:
    return "" if value is None else "never" if value == math.inf else f"{value:.1f} s"
