"""`mesh migrate consul`: imports a Consul cluster's data from a snapshot or from its API."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.migrate.clusters import connect_consul, connect_mesh, consul_flags
from mesh.errors import ConfigError, MeshError
from mesh.migrate.consul.items import ACL_KINDS, KINDS, Kind, Result
from mesh.migrate.consul.report import describe

if TYPE_CHECKING:
    from agent.migrate.importer import Report

INCOMPLETE_STATUS = 2
_SECTIONS: dict[str, tuple[Kind, ...]] = {
    "acl": ACL_KINDS,
    "entries": ("entry",),
    "queries": ("query",),
    "catalog": ("node",),
    "kv": ("key",),
}
_TERMINAL_INTERVAL_S = 0.1
_LOG_INTERVAL_S = 5.0


class _Progress:
    """A progress line on stderr. On a terminal it is redrawn, and elsewhere printed every few seconds."""

    def __init__(self, *, redraws: bool) -> None:
        self._redraws = redraws
        self._interval_s = _TERMINAL_INTERVAL_S if redraws else _LOG_INTERVAL_S
        self._shown_at_s = time.monotonic()

    def show(self, activity: str, done: int, total: int) -> None:
        if not 0 < done == total and time.monotonic() < self._shown_at_s + self._interval_s:
            return
        self._shown_at_s = time.monotonic()
        text = f"{activity}: {done:,}" + (f" of {total:,}" if total else "")
        click.echo(f"\r\x1b[K{text}" if self._redraws else text, err=True, nl=not self._redraws)

    def clear(self) -> None:
        if self._redraws:
            click.echo("\r\x1b[K", err=True, nl=False)


@click.command(cls=GoCommand)
@click.option("-snapshot", type=click.Path(path_type=Path), help="Read this file from `consul snapshot save`.")
@consul_flags
@click.option("-dry-run", is_flag=True, help="Report what would be imported, changed and left out. Write nothing.")
@click.option(
    "-overwrite",
    is_flag=True,
    help="Replace objects that differ in Mesh, and delete imported ACL objects and config entries that Consul lacks.",
)
@click.option("-skip", type=click.Choice(list(_SECTIONS)), multiple=True, help="Leave out a section. Repeatable.")
@click.option("-default-namespace-only", is_flag=True, help="Leave out Consul Enterprise's namespaces and partitions.")
@click.option(
    "-consul-config",
    type=click.Path(path_type=Path),
    multiple=True,
    help="Report the unsupported keys in this configuration file or directory of a Consul agent. Repeatable.",
)
@click.option("-verbose", is_flag=True, help="Print a line for every object to stderr.")
@format_flag
@api_flags
def consul(
    *,
    snapshot: Path | None,
    consul_http_addr: str | None,
    dry_run: bool,
    overwrite: bool,
    skip: tuple[str, ...],
    default_namespace_only: bool,
    consul_config: tuple[Path, ...],
    verbose: bool,
    output_format: str,
    datacenter: str | None,
    **_: object,
) -> None:
    """Import KV, config entries, intentions, ACLs, prepared queries and external nodes from Consul.

    The source is a snapshot (-snapshot) or a running Consul (-consul-http-addr), and is never changed. IDs and secrets
    stay the same. The import can be repeated, and ends by comparing both sides.

    A repeated import from a running Consul deletes the imported tokens that Consul has deleted since. With -overwrite,
    it deletes all imported ACL objects and config entries that the source no longer has, even if that is a snapshot.

    The exit status is 2 if an object has a conflict or is rejected, and 1 if the import could not run to its end.
    """
    if snapshot and consul_http_addr:
        raise click.UsageError("specify either -snapshot or -consul-http-addr, not both")
    if not (snapshot or consul_http_addr or (dry_run and consul_config)):
        raise click.UsageError("specify the source with -snapshot FILE or -consul-http-addr ADDRESS")
    from agent.migrate.importer import Import, Options, Report, failure_text

    unsupported = _unsupported_settings(consul_config)
    report, failure = Report(), ""
    if snapshot or consul_http_addr:
        kinds = [kind for kind in KINDS if not any(kind in _SECTIONS[section] for section in skip)]
        options = Options(kinds, overwrite, dry_run, default_namespace_only, datacenter or "")
        progress = _Progress(redraws=sys.stderr.isatty() and not verbose)
        on_result = _print_result if verbose else lambda _kind, _result: None
        run = Import(snapshot or connect_consul(), connect_mesh(), options, progress.show, on_result)
        try:
            run.run()
        except (MeshError, OSError) as error:
            failure = failure_text(error)
        except KeyboardInterrupt:
            failure = "interrupted"
        progress.clear()
        report = run.report
        if failure and not report.has_begun_writing:
            raise click.ClickException(f"{failure}.\nNothing was imported.")
    if output_format == "json":
        _print_json(report, unsupported, dry_run=dry_run, failure=failure)
    else:
        click.echo("\n".join(_lines(report, unsupported, dry_run=dry_run, has_config=bool(consul_config))))
    if failure:
        raise click.ClickException(f"{failure}.\nThe import is incomplete. Run the same command again to resume it.")
    if report.written.total("conflict", "rejected") or _differences(report) or (dry_run and unsupported):
        raise SystemExit(INCOMPLETE_STATUS)


def _print_result(kind: Kind, result: Result) -> None:
    click.echo(describe(kind, result.outcome, result.name, result.reason), err=True)


def _unsupported_settings(paths: tuple[Path, ...]) -> list[str]:
    """Return a message for each setting that a Mesh agent would reject."""
    if not paths:
        return []
    from agent.cli.local.run_agent import read_configuration
    from agent.common.config.loader import key_problems

    try:
        problems = key_problems(paths)
    except ConfigError as error:
        raise click.ClickException(f"{error}\nNothing was imported.") from error
    try:
        if not problems:  # Consul may get its data directory from a flag
            read_configuration(paths, None, (), {"data_dir": "unused"}, lenient=False)
    except ConfigError as error:
        return [str(error)]
    return problems


def _differences(report: Report) -> int:
    return 0 if report.compared is None else report.compared.total("created", "conflict", "rejected")


def _lines(report: Report, unsupported: list[str], *, dry_run: bool, has_config: bool) -> Iterator[str]:
    written, compared = report.written, report.compared
    if any(counts.total() for counts in written.counts.values()):
        yield from written.table()
        yield ""
    yield from written.details()
    for (name, reason), count in sorted(report.left_out.items()):
        yield f"Left out {name} ({count} record{'' if count == 1 else 's'}): {reason}"
    yield from (f"Unsupported setting: {text}" for text in unsupported)
    if has_config and not unsupported:
        yield "Mesh supports every key of the agent configuration."
    yield from (f"Warning: {text}." for text in report.warnings)
    failed = written.total("conflict", "rejected")
    if dry_run:
        yield "Dry run: nothing was written."
    elif compared is not None:
        if _differences(report) > failed:
            yield "Some objects changed during the import. Run it again, or use `mesh migrate mirror`."
            yield from compared.details({"created": "missing", "conflict": "different"})
        equal = compared.total("unchanged")
        yield f"Compared both sides: {equal:,} equal, {_differences(report):,} missing or different in Mesh."


def _print_json(report: Report, unsupported: list[str], *, dry_run: bool, failure: str) -> None:
    import msgspec

    compared = report.compared
    json_form = {
        "DryRun": dry_run,
        "Counts": {kind: dict(counts) for kind, counts in report.written.counts.items() if counts},
        "Details": list(report.written.groups.values()),
        "LeftOut": [{"Name": name, "Count": count, "Reason": why} for (name, why), count in report.left_out.items()],
        "UnsupportedSettings": unsupported,
        "Warnings": report.warnings,
        "Comparison": compared and {"Equal": compared.total("unchanged"), "Different": _differences(report)},
        "Error": failure,
    }
    click.echo(msgspec.json.format(msgspec.json.encode(json_form)).decode())
