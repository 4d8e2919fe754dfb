"""`mesh config read|write|list|delete`."""

from contextlib import suppress
from typing import cast

import click

from agent.cli.common.client import Api, CallFailed, Json, connect, print_warnings
from agent.cli.common.flags import GoGroup, api_flags, format_flag, json_only_flag
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.local_writes import note_local_write
from agent.cli.common.output import print_json
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.value_file import read_document
from agent.common.config.documents import Document, Origin, RawDefinition, needs_file_checks
from agent.common.definitions import configured_entries
from agent.common.http.api_basics import segment
from mesh.errors import ConfigError
from mesh.model.config.config_entry import PROXY_DEFAULTS, SERVICE_INTENTIONS, ConfigEntry
from mesh.parsing.notices import collect_warnings
from mesh.state.validation import intentions_of
lazy from mesh.rules.effective.lifted_restrictions import omitted_by

# `write` needs the contents of these kinds. It leaves others to the agent, since validating doubles its CPU time.
_READ_HERE = ("mesh", "proxy-defaults", "service-intentions")


@click.group(cls=GoGroup)
def config() -> None:
    """Read, write, list and delete config entries."""


_kind = click.option("-kind", required=True, help="The entry's kind, e.g. service-defaults.")
_name = click.option("-name", required=True, help="The entry's name.")


@config.command()
@_kind
@_name
@api_flags
@json_only_flag
def read(*, kind: str, name: str, **_: object) -> None:
    """Print a config entry as JSON."""
    print_json(connect().get(f"/v1/config/{segment(kind)}/{segment(name)}"))


_cas = click.option(
    "-cas", is_flag=True, help="Check-and-set: proceed only if the entry's ModifyIndex equals -modify-index."
)


@config.command()
@click.argument("file")
@_cas
@click.option(
    "-modify-index",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="The ModifyIndex that -cas expects. With 0, the entry must not exist yet.",
)
@api_flags
@waits_for_proxies
def write(*, file: str, cas: bool, modify_index: int, **_: object) -> None:
    """Write the config entry in FILE (HCL, JSON, YAML or TOML; `-` is standard input).

    Prefer `mesh apply`, which takes several entries and resources, and applies them atomically.
    """
    api = connect()
    document = read_document(api, file)
    body = cast(dict[str, Json], document.tree)
    kind, name = _field(body, "kind"), _field(body, "name")
    entry, printed = None, list[str]()
    if kind in _READ_HERE or not (kind and name) or needs_file_checks(body):
        entry, printed = _entry(api, document)
        kind, name = entry.kind, entry.name
        if entry.key in (("mesh", "mesh"), PROXY_DEFAULTS):
            _require_stated_restrictions(api, entry, body)
    try:
        response = api.attempt("PUT", "/v1/config", {"cas": modify_index} if cas else None, body=body)
    except CallFailed as error:
        if entry is None:
            _entry(api, document)  # it exits with the file and the line, if the cause is there
        api.fail(str(error))
    if entry is None and "Warning" in response.headers:
        with suppress(ConfigError):  # an agent of another release may accept more
            printed = _parse(document)[1]
    if response.json() is not True:
        api.fail(f"did not write {kind}/{name}: {_moved_on(kind, name, modify_index)}")
    click.echo(f"Config entry written: {kind}/{name}")
    note_local_write(api)
    print_warnings(response, printed)
    if entry and kind == SERVICE_INTENTIONS:
        warn_unknown(api, (name, *(rule.source for rule in intentions_of(entry))), after=(response,))


def _field(body: dict[str, Json], name: str) -> str:
    return next((value for key, value in body.items() if str(key).lower() == name and isinstance(value, str)), "")


def _require_stated_restrictions(api: Api, entry: ConfigEntry, body: dict[str, Json]) -> None:
    """Fail if a mesh-wide entry omits a stored restriction. Consul's API would replace the entry regardless."""
    if stored := api.get_or_none(f"/v1/config/{entry.kind}/{entry.name}"):
        before = ConfigEntry(entry.kind, entry.name, cast(dict[str, object], stored))
        if problem := omitted_by(before, entry, body):
            api.fail(problem)


def _entry(api: Api, document: Document) -> tuple[ConfigEntry, list[str]]:
    """Return the result of `_parse`. Exit if the entry is invalid."""
    try:
        return _parse(document)
    except ConfigError as error:
        api.fail(str(error))


def _parse(document: Document) -> tuple[ConfigEntry, list[str]]:
    """Validate a config entry, print its notices, and return both. Unlike the agent, this names files and lines."""
    with collect_warnings(lenient=False) as notices:
        (entry,) = configured_entries([RawDefinition(source=Origin(document, ()), body=document.tree)])
    for text in notices:
        click.echo(f"Warning: {text}", err=True)
    return entry, notices


def _moved_on(kind: str, name: str, modify_index: int) -> str:
    state = f"its ModifyIndex is no longer {modify_index}" if modify_index else "it exists already"
    return f"{state}; `mesh config read -kind={kind} -name={name}` shows it"


@config.command("list")
@_kind
@click.option("-filter", "expression", default="", help="List only the entries that match this filter expression.")
@api_flags
@format_flag
def list_(*, kind: str, expression: str, output_format: str, **_: object) -> None:
    """List the names of the config entries of one kind."""
    entries = connect().get(f"/v1/config/{segment(kind)}", {"filter": expression} if expression else None)
    assert isinstance(entries, list)
    if output_format == "json":
        print_json(entries)
        return
    for entry in entries:
        assert isinstance(entry, dict)
        click.echo(str(entry["Name"]))


@config.command()
@click.option("-kind", default="", help="The entry's kind.")
@click.option("-name", default="", help="The entry's name.")
@click.option("-filename", default="", help="A file with the entry, instead of -kind and -name.")
@_cas
@click.option("-modify-index", type=click.IntRange(min=1), help="The ModifyIndex that -cas expects.")
@api_flags
@waits_for_proxies
def delete(*, kind: str, name: str, filename: str, cas: bool, modify_index: int | None, **_: object) -> None:
    """Delete a config entry."""
    if bool(filename) == bool(kind or name) or bool(kind) != bool(name):
        raise click.UsageError("specify the entry with -kind and -name, or with -filename")
    if cas != (modify_index is not None):
        raise click.UsageError("-cas and -modify-index must be used together")
    api = connect()
    if filename:
        entry = _entry(api, read_document(api, filename))[0]
        kind, name = entry.kind, entry.name
    path = f"/v1/config/{segment(kind)}/{segment(name)}"
    params = None if modify_index is None else {"cas": modify_index}
    existing = api.get_or_none(path)
    response = api.call("DELETE", path, params)
    print_warnings(response)
    if response.json() is False:
        api.fail(f"did not delete {kind}/{name}: {_moved_on(kind, name, modify_index or 0)}")
    if existing is None:
        click.echo(f"There was no config entry {kind}/{name}; `mesh config list -kind={kind}` shows all of that kind")
    else:
        click.echo(f"Config entry deleted: {kind}/{name}")
