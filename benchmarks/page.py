"""Replaces a benchmark's table in docs/benchmarks.md with the one that it prints, without the targets."""

import io
import os
import platform
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from benchmarks.peers import REPOSITORY, describe_mesh

PAGE = REPOSITORY / "docs/benchmarks.md"
TERMINAL_COLUMNS = ("Target", "Met")


class _Recorder(io.StringIO):
    """A stream that also shows its text."""

    def write(self, text: str) -> int:
        print(text, end="", file=sys.__stdout__, flush=True)
        return super().write(text)


def print_row(*cells: object) -> None:
    """Print a row of a table."""
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def print_heading(*titles: str) -> None:
    """Print the start of a table."""
    print_row(*titles)
    print("|---" * len(titles) + "|")


def ratio_cells(ours: float, theirs: float) -> tuple[str, str, str]:
    """Return two figures as whole numbers, and the ratio of those numbers."""
    ours, theirs = round(ours), round(theirs)
    return f"{ours:,}", f"{theirs:,}", f"{ours / theirs:.2f}" if theirs else "-"


def tables(page: str) -> dict[str, str]:
    """Return the text between each `<!-- table: NAME -->` and `<!-- end -->`, by the benchmark's name."""
    return dict(re.findall(r"<!-- table: (\w+) -->\n(.*?)<!-- end -->", page, re.DOTALL))


def with_table(page: str, name: str, output: str, caption: str) -> str:
    """Return the page with the table in a benchmark's output, and its caption, instead of the former ones."""
    cells = [line.split("|") for line in output.splitlines() if line.startswith("|")]
    if not cells:
        raise ValueError(f"{name} printed no table")
    shown = [at for at, title in enumerate(cells[0]) if title.strip() not in TERMINAL_COLUMNS]
    rows = ["|".join(row[at] for at in shown) for row in cells]
    marker = f"<!-- table: {name} -->\n"
    return page.replace(marker + tables(page)[name], marker + "\n".join(["", *rows, "", caption, "", ""]))


def command(name: str, options: list[str]) -> str:
    """Return the command that measures a table. `--earlier` names a local file, and adds no row."""
    words = re.sub(r" --earlier[ =]\S+", "", " ".join([name, *options]))
    return f'make bench ARGS="{words}"'


@contextmanager
def writing(name: str, options: list[str]) -> Iterator[None]:
    """Write the table that is printed meanwhile into the page, with the command, the program and the machine."""
    with redirect_stdout(_Recorder()) as output:
        yield
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    caption = (
        f"From `{command(name, options)}`: {describe_mesh()},\n"
        f"on {os.cpu_count()} cores ({model[1] if model else platform.machine()}) "
        f"with a load average of {os.getloadavg()[1]:.0f}."
    )
    PAGE.write_text(with_table(PAGE.read_text(), name, output.getvalue(), caption))
