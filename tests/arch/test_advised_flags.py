"""Every flag that a message advises belongs to the command that the message names."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from agent.cli.main import cli

ROOT = Path(__file__).parents[2]
# A command line ends at a backtick or a punctuation mark. `{}` stands for an interpolated value.
COMMAND_LINE = re.compile(r"(?:^|[`:;(|] ?)mesh ((?:[^`;,()|\n](?<!\. ))+)")
FLAG = re.compile(r"-[a-z][a-z0-9-]*")


def messages(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def unknown_flags(line: str) -> list[str]:
    context, command, words = click.Context(cli), cli, line.split()
    while isinstance(command, click.Group) and words and (inner := command.get_command(context, words[0])):
        command, words = inner, words[1:]
    if command is cli or (isinstance(command, click.Group) and "{}" in words[:1]):
        return []
    known = {"-h", *(name for one in command.params for name in (*one.opts, *one.secondary_opts))}
    return [flag[0] for word in words if (flag := FLAG.match(word)) and flag[0] not in known]


def test_a_flag_of_another_command_is_found():
    assert unknown_flags("tls renew-secrets -force -wan=true") == ["-wan"]


@pytest.mark.slow
def test_every_advised_flag_exists():
    sources = {path: path.read_text() for package in ("agent", "mesh") for path in (ROOT / package).rglob("*.py")}
    wrong = [
        (str(path.relative_to(ROOT)), line)
        for path, source in sources.items()
        if re.search(r"mesh [a-z]", source) and re.search(r" -[a-z]", source)
        for message in messages(source)
        for line in COMMAND_LINE.findall(message)
        if unknown_flags(line)
    ]
    assert wrong == []
