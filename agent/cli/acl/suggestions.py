"""`mesh acl suggest`: a least-privilege policy for the requests that a token made in warn mode."""

from typing import Any

import click

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import FreeCommand, api_flags, format_flag
from agent.cli.common.not_seen import warn_not_seen
from agent.cli.common.output import print_json
from mesh.acl.suggestion import least_rules
from mesh.acl.text import rules_text
from mesh.acl.usage import UNKNOWN, UsageRecord
from mesh.model.security.acl import ANONYMOUS_ACCESSOR

ANONYMOUS = "anonymous"


@click.command(cls=FreeCommand)
@click.argument("accessor", required=False)
@api_flags
@format_flag
def suggest(*, accessor: str | None, output_format: str = "pretty", **_: object) -> None:
    """Print a least-privilege policy for the requests that a token made in ACL mode `warn`.

    ACCESSOR is the token's accessor ID, or `anonymous` for requests without a token. Without ACCESSOR, list all tokens
    that were used. The rules go to standard output: `mesh acl suggest ID | mesh acl policy create -name app -rules -`.
    """
    found = connect().get("/v1/acl/usage")
    assert isinstance(found, dict)
    uses, calls = _objects(found["Uses"]), _objects(found["CallsWithoutIntention"])
    if accessor is None and output_format == "json":
        print_json(found)
        return
    if accessor is None:
        _overview(uses, calls)
        warn_not_seen(found)
        return
    wanted = ANONYMOUS_ACCESSOR if accessor == ANONYMOUS else accessor
    accessors = sorted({str(use["AccessorID"]) for use in uses if str(use["AccessorID"]).startswith(wanted)})
    if len(accessors) > 1:
        raise click.ClickException(f"{accessor} matches several accessor IDs: {', '.join(accessors)}")
    if not accessors:
        raise click.ClickException(
            f"no usage is recorded for {accessor}. Usage is recorded only in warn mode: mesh acl mode warn"
        )
    rules = rules_text(least_rules(_note(use) for use in uses if use["AccessorID"] == accessors[0]))
    if output_format == "json":
        print_json({"AccessorID": accessors[0], "Rules": rules})
    else:
        click.echo(rules, nl=False)


def _objects(value: Json) -> list[dict[str, Json]]:
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []


def _note(use: dict[str, Json]) -> UsageRecord:
    fields = ("AccessorID", "Resource", "Access", "Name", "IsPrefix", "Refused", "Count")
    values: list[Any] = [use[field] for field in fields]
    return UsageRecord(*values)


def _overview(uses: list[dict[str, Json]], calls: list[dict[str, Json]]) -> None:
    counts: dict[str, tuple[int, int]] = {}
    for use in uses:
        allowed, denied = counts.get(str(use["AccessorID"]), (0, 0))
        number = int(str(use["Count"]))
        counts[str(use["AccessorID"])] = (allowed, denied + number) if use["Refused"] else (allowed + number, denied)
    if not counts and not calls:
        click.echo("No usage is recorded yet. Agents record it only in warn mode; see `mesh acl mode`.")
    for accessor, (allowed, denied) in sorted(counts.items()):
        name = ANONYMOUS if accessor == ANONYMOUS_ACCESSOR else accessor
        if accessor == UNKNOWN:
            click.echo(f"{denied} permission checks with unknown tokens would be denied")
            continue
        what = f"{denied} would be denied: mesh acl suggest {name}" if denied else "none would be denied"
        click.echo(f"{name}: {allowed + denied} uses, {what}")
    for call in calls:
        click.echo(
            f"{call['Source']} calls {call['Destination']} without a matching intention: mesh intention "
            f"create {call['Source']} {call['Destination']}"
        )
