"""Reads the runnable examples of a page of the manual. README.md in this folder describes the markup."""

import re
import textwrap
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.agents.processes import wait_until

ROOT = Path(__file__).parents[2]
DEFAULT_HOST = "local"
PACKAGE_SETUP = "package"  # a host with real systemd, in tests/packages/test_guides.py
COMPOSE_SETUP = "compose_hosts"  # such hosts with Compose 2 and no cluster, in tests/packages/test_compose_tutorial.py
SAMPLE_SETUP = "compose_sample"  # one with the sample's Compose project, in tests/packages/test_sample_guides.py
READERS_SETUP = "catalog_readers"  # one with Traefik and Prometheus, in tests/packages/test_catalog_readers.py
PACKAGED_SETUPS = (PACKAGE_SETUP, COMPOSE_SETUP, SAMPLE_SETUP, READERS_SETUP)

_TOKENS = re.compile(
    r"^(?P<indent> *)(?:"
    r"```(?P<info>[^\n]*)\n(?P<body>.*?)^(?P=indent)```$"
    r"|<!-- (?P<directive>setup|tolerance|on): (?P<value>[^\n]*) -->$"
    r'|=== "(?P<tab>[^"]+)"$'
    r"|\S[^\n]*$)",
    re.MULTILINE | re.DOTALL,
)
_PROMPT = re.compile(r"([a-z][a-z0-9-]*)?\$ (.*)")
_NUMBER = re.compile(r"(?<![\w.])\d+(?![\w.])")


@dataclass
class File:
    """A code block with a title: the reader saves it under that name."""

    host: str
    name: str
    text: str


@dataclass
class Command:
    """A command of a console block, and the output that the page shows for it."""

    host: str
    text: str
    tolerance: int = 0
    expected: list[str] = field(default_factory=list)

    @property
    def is_repeated(self) -> bool:
        """True if the page tells its reader to repeat the command, because it waits for more than an earlier write."""
        return "# repeat until " in self.text

    def is_satisfied_by(self, status: int, output: str) -> bool:
        """Return True if the shown lines occur in the output in order. A command that shows none must succeed."""
        lines = iter(output.splitlines())
        shown = [line for line in self.expected if line.strip() not in ("", "...")]
        return all(any(self._matches(one, line) for line in lines) for one in shown) if shown else status == 0

    def check(self, run: Callable[[], tuple[int, str]], retry_s: float) -> None:
        """Assert that `run` returns the status and the output that the page shows, repeating it for `retry_s`."""
        results = []

        def is_satisfied() -> bool:
            time.sleep(0.3 if results else 0)
            results[1:] = [run()]
            return self.is_satisfied_by(*results[-1])

        def why() -> str:
            runs = "".join(f"\nA run (status {status}):\n{output}" for status, output in results)
            return f"{self.host}$ {self.text}\nThe page shows: {self.expected}{runs}"

        wait_until(is_satisfied, timeout_s=retry_s, why=why)

    def _matches(self, shown: str, line: str) -> bool:
        shown, line = " ".join(shown.split()), " ".join(line.split())
        numbers = [int(number) for number in _NUMBER.findall(shown)] if self.tolerance else []
        pieces = _NUMBER.split(shown) if numbers else [shown]
        found = re.fullmatch(r"(\d+)".join(".*".join(map(re.escape, piece.split("..."))) for piece in pieces), line)
        return bool(found) and all(
            abs(int(actual) - number) <= self.tolerance for actual, number in zip(found.groups(), numbers, strict=True)
        )


@dataclass
class Example:
    """One run through a page from its top or from a `setup` comment, with one tab selected."""

    page: Path
    setup: str
    tab: str
    steps: list[File | Command]

    def __str__(self) -> str:
        return "-".join(part for part in (self.page.stem, self.setup, self.tab.replace(" ", "-")) if part)


def examples_of(page: Path) -> list[Example]:
    """Return one example for each `setup` comment of the page and each tab label that follows the comment."""
    sections: list[tuple[str, list[tuple[str, File | Command]]]] = []
    tab, tab_indent, tolerance, host = "", 0, 0, DEFAULT_HOST
    for token in _TOKENS.finditer(page.read_text()):
        if len(token["indent"]) <= tab_indent:
            tab = ""
        if token["tab"]:
            tab, tab_indent = token["tab"], len(token["indent"])
        elif token["directive"] == "setup":
            sections.append((token["value"], []))
        elif token["directive"] == "tolerance":
            tolerance = int(token["value"])
        elif token["directive"] == "on":
            host = token["value"]
        elif token["body"] is not None:
            steps = list(_steps(token["info"], textwrap.dedent(token["body"]), host, tolerance))
            assert sections or token["info"] != "console", f"{page}: a console block needs a setup comment above it"
            if sections:
                sections[-1][1].extend((tab, step) for step in steps)
            tolerance, host = 0, DEFAULT_HOST
    return [
        Example(page, setup, label, [step for tab, step in steps if tab in ("", label)])
        for setup, steps in sections
        for label in list(dict.fromkeys(tab for tab, _ in steps if tab)) or [""]
    ]


def _steps(info: str, body: str, host: str, tolerance: int) -> Iterator[File | Command]:
    if title := re.search(r'title="([^"]+)"', info):
        yield File(host, title[1], body)
    elif info == "console":
        commands: list[Command] = []
        for line in body.splitlines():
            if commands and commands[-1].text.endswith(("\\", "|")):
                commands[-1].text += f"\n{line}"
            elif prompt := _PROMPT.fullmatch(line):
                commands.append(Command(prompt[1] or DEFAULT_HOST, prompt[2], tolerance))
            else:
                commands[-1].expected.append(line)
        yield from commands


def all_examples() -> list[Example]:
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [example for page in pages for example in examples_of(page)]
