"""The generator of the CLI reference page, which it builds from the command definitions.

`python -m agent.cli.reference > docs/reference/cli.md` regenerates the page. A test fails if the page is outdated.
"""

from collections.abc import Iterator
from inspect import cleandoc

import click

from agent.cli.common.flags import ApiOption, WaitOption
from agent.cli.main import cli
from agent.cli.registry import COMMANDS, SECTIONS
from agent.common.config import FLAGS

_HEAD = """# Commands

This page is generated from the command definitions. Names, flags and columns are the same as in Consul where possible.

Flags take one dash or two, and a value follows `=` or a space. Put flags before arguments. `-h` shows the help of any
command. In a pipe, tables are plain columns without colours. Every read takes `-format=json`.

| Exit status | Meaning |
|---|---|
| 0 | Success. |
| 1 | Failure or invalid usage. Standard error has the reason and the next step. |
| 2 | No match (`members`, `intention list`), findings (`diff`, `analyze`), or no result (`check`, `intention check`). |
| 3 | With `-strict-wait`: the change is stored, but a host has not confirmed it. |
| 127 | The command is missing or unknown. |
| 130 | Interrupted by Ctrl-C. `lock`, `monitor`, `traffic -watch` and `watch` run until stopped, and exit with 0. |
| 141 | The reader of the output has exited, as with `head`. |

Deleting a key, a config entry or an intention (by its two services) that does not exist prints a note and exits with 0.

`mesh -autocomplete-install` sets up Tab completion of commands, flags and values for bash, zsh and fish. It adds a line
to each shell's existing startup file. `-autocomplete-uninstall` removes that line.

## Flags for the agent's API

Every command that calls an agent accepts these flags, which `mesh help api` lists too. Each of Consul's
`CONSUL_*` variables also has the name `MESH_*`, which takes precedence.
"""
_COMMON_HEAD = """
## Common flags

A command accepts these flags only if its section names them. [Wait for a change](../how-to/wait-for-changes.md)
explains `-wait` and `-strict-wait`.
"""
# A flag with one of these names but another description stays in its command's table.
_COMMON_ROWS = (
    "| `-format [pretty\\|json]` | The output format. |",
    "| `-dry-run` | Run the checks, and print the changes without making them. |",
    "| `-yes` | Do not ask for confirmation on a terminal. |",
)
_COLUMNS = ("| Flag | Description |", "|---|---|")
_SHARED_FLAGS_MIN = 4  # fewer flags are easier to read in place than behind a link

_Rows = dict[str, str]  # the rows of a table, each with the name of its flag


def reference() -> str:
    """Return the page as Markdown."""
    return "\n".join(_lines()) + "\n"


def _lines() -> Iterator[str]:
    context = click.Context(cli, info_name="mesh", **cli.context_settings)  # click caches the help flag of a command
    members = cli.get_command(context, "members")
    assert members is not None
    yield _HEAD
    yield from (*_COLUMNS, *_rows([param for param in members.params if isinstance(param, ApiOption)], context))
    yield from (_COMMON_HEAD, *_COLUMNS, *_COMMON_ROWS)
    first_paths: dict[click.Command, str] = {}
    tables: dict[str, _Rows] = {}
    for title, names in SECTIONS.items():
        yield from ("", f"## {title}")
        for name in names:
            for leaf in _leaves(cli, name, context):
                yield from ("", f"### `{leaf.command_path}`", "")
                first_path = first_paths.setdefault(leaf.command, leaf.command_path)
                if first_path == leaf.command_path:
                    yield from _command(leaf, COMMANDS[name].summary, tables)
                else:
                    yield f"This is another name for {_link(first_path)}."


def _leaves(group: click.Group, name: str, parent: click.Context) -> Iterator[click.Context]:
    """Yield the context of the named command, or of each command below it if it is a group."""
    command = group.get_command(parent, name)
    assert command is not None
    context = click.Context(command, parent, info_name=name)
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            yield from _leaves(command, inner, context)
    else:
        yield context


def _command(context: click.Context, summary: str, tables: dict[str, _Rows]) -> Iterator[str]:
    """Yield the Markdown lines for a command. `tables` has the earlier commands' tables, and receives this one's."""
    command = context.command
    if (usage := command.collect_usage_pieces(context)) != [command.options_metavar]:  # else it repeats the heading
        yield from ("```", " ".join((context.command_path, *usage)), "```", "")
    yield cleandoc(command.help or summary)
    documented_elsewhere = {flag.name for flag in FLAGS} if context.command_path == "mesh agent" else set()
    own = [
        param
        for param in command.params
        if isinstance(param, click.Option)
        and not isinstance(param, ApiOption | WaitOption)
        and documented_elsewhere.isdisjoint(name.lstrip("-") for name in param.opts)
    ]
    rows = _rows(own, context)
    common = [rows.pop(row) for row in _COMMON_ROWS if row in rows]
    if any(isinstance(param, WaitOption) for param in command.params):
        common += ("`-wait`", "`-strict-wait`")
    source, shared = _take_shared(rows, tables)
    tables[context.command_path] = rows
    if rows:
        yield from ("", *_COLUMNS, *rows)
    if shared:
        yield from ("", f"It shares these flags with {_link(source)}: {', '.join(shared)}.")
    if common:
        yield from ("", f"[Common flags](#common-flags): {', '.join(common)}.")
    if documented_elsewhere:
        yield from ("", "Most configuration keys also have [a flag](configuration.md#flags-of-mesh-agent).")


def _take_shared(rows: _Rows, tables: dict[str, _Rows]) -> tuple[str, list[str]]:
    """Remove the rows that the most similar table also has, and return that table's command and the flags' names."""
    source = max(tables, key=lambda path: len(tables[path].keys() & rows.keys()), default="")
    shared = [row for row in rows if row in tables.get(source, {})]
    return (source, [rows.pop(row) for row in shared]) if len(shared) >= _SHARED_FLAGS_MIN else ("", [])


def _rows(options: list[click.Option], context: click.Context) -> _Rows:
    rows: _Rows = {}
    for option in options:
        record = option.get_help_record(context)
        if record is not None:
            name, text = (part.replace("|", "\\|") for part in record)
            rows[f"| `{name}` | {' '.join(text.split())} |"] = f"`{name.split()[0].rstrip(',')}`"
    return rows


def _link(path: str) -> str:
    return f"[`{path}`](#{path.replace(' ', '-')})"


if __name__ == "__main__":
    print(reference(), end="")
