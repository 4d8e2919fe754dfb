"""`mesh replication status|enable|resume|disable`."""

from typing import Any, Final, cast

import click

from agent.cli.common.client import connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.local_writes import secondaries
from agent.cli.common.output import print_columns, print_json, print_table, printable
from agent.cli.common.terminal import is_interactive

REPLICATION: Final = "/v1/operator/replication"

_Status = dict[str, Any]


@click.group(cls=GoGroup)
def replication() -> None:
    """Manage the replication of config entries, intentions and resources from the primary datacenter.

    Run these commands in a secondary datacenter, or name one with -datacenter.
    """


@replication.command()
@api_flags
@format_flag
def status(*, output_format: str, **_: object) -> None:
    """Show the lag of replication, and the local entries that override the primary's."""
    found = cast(_Status, connect().get(REPLICATION))
    if output_format == "json":
        print_json(found)
    elif not found["PrimaryDatacenter"]:
        click.echo(f"{found['Datacenter']} is not a secondary datacenter, so it replicates nothing")
        for secondary in secondaries(connect()):
            progress = _progress(secondary) if secondary["Enabled"] or secondary["LastErrorMessage"] else "off"
            click.echo(printable(f"Secondary {secondary['Datacenter']}: {progress}"))
            _print_overrides(secondary)
    elif not found["Enabled"]:
        click.echo(f"Replication from {found['PrimaryDatacenter']} is off; `mesh replication enable` turns it on")
    else:
        lines = [
            ("Primary:", found["PrimaryDatacenter"]),
            ("Status:", printable(_progress(found))),
            ("Lag:", f"{found['LagSeconds']:.0f} s"),
            ("Entries:", str(found["Entries"])),
        ]
        print_columns(lines)
        _print_overrides(found)
    if output_format != "json" and found.get("Paused"):
        click.echo(printable(found["Paused"]))


def _progress(found: _Status) -> str:
    if found.get("Paused"):
        return "paused"
    if found["LastErrorMessage"]:
        return f"failing: {found['LastErrorMessage']}"
    return "waiting for the primary" if found["LagSeconds"] else "up to date"


@replication.command()
@click.option("-dry-run", is_flag=True, help="Only show what would change.")
@click.option("-yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
@click.option("-drop-identical", is_flag=True, help="Delete the overrides that equal the primary's entries.")
@click.option(
    "-drop-local", is_flag=True, help="Delete all entries, policies, roles and global tokens that the primary lacks."
)
@api_flags
def enable(*, dry_run: bool, yes: bool, drop_identical: bool = False, drop_local: bool = False, **_: object) -> None:
    """Show what the primary's entries would change in this datacenter, then start replicating them.

    The entries that this datacenter has stored stay in effect, as local overrides.
    """
    api = connect()
    plan = cast(_Status, api.put(REPLICATION, {"dry-run": ""}, body={"Enabled": True}))
    print_plan(plan)
    if dry_run:
        return
    if not yes and is_interactive():
        click.confirm("Turn on replication?", abort=True)
    drops = {name: True for name, is_set in (("DropIdentical", drop_identical), ("DropLocal", drop_local)) if is_set}
    found = cast(_Status, api.put(REPLICATION, body={"Enabled": True, **drops}))
    if found["LastErrorMessage"]:
        api.fail(f"replication is on, but its first attempt failed and is being retried: {found['LastErrorMessage']}")
    click.echo(f"Replication from {plan['PrimaryDatacenter']} is on: {_progress(found)}")


@replication.command()
@click.option("-dry-run", is_flag=True, help="Only show what would change.")
@click.option("-yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
@api_flags
def resume(*, dry_run: bool, yes: bool, **_: object) -> None:
    """Follow a primary that was replaced or restored. This first shows the ACLs and entries that would change.

    Replication pauses when the primary has lost data. Resuming deletes what only this datacenter still has, and
    revives the tokens that were deleted after the primary's backup.
    """
    api = connect()
    plan = cast(_Status, api.put(f"{REPLICATION}/resume", {"dry-run": ""}))
    if not plan["Paused"]:
        click.echo(f"Replication from {plan['PrimaryDatacenter']} is not paused.")
        return
    _print_changes(plan)
    if dry_run:
        return
    if not yes and is_interactive():
        click.confirm("Resume replication?", abort=True)
    found = cast(_Status, api.put(f"{REPLICATION}/resume"))
    if problem := found["Paused"] or found["LastErrorMessage"]:
        api.fail(f"replication has not caught up: {problem}")
    click.echo(f"Replication from {plan['PrimaryDatacenter']} has resumed.")


@replication.command()
@api_flags
def disable(**_: object) -> None:
    """Stop replicating. The replicated entries stay in effect, and become local entries."""
    found = cast(_Status, connect().put(REPLICATION, body={"Enabled": False}))
    click.echo(f"Replication is off. All entries in {found['Datacenter']} are now its own.")


def print_plan(plan: _Status) -> None:
    """Print what turning replication on would change, and the local entries that would stay in effect."""
    _print_changes(plan)
    if (plan["PrimaryDefaultIntentionPolicy"], plan["DefaultIntentionPolicy"]) == ("deny", "allow"):
        click.echo("The default intention policy becomes deny, as in the primary.")
    _print_overrides(plan)


def _print_changes(plan: _Status) -> None:
    own, primary = plan["Datacenter"], plan["PrimaryDatacenter"]
    click.echo(f"Replication from {primary} changes {'these entries' if plan['Changes'] else 'no entry'} in {own}.")
    if plan["Changes"]:
        print_table(("Change", "Kind", "Name"), [(one["Change"], *_display_name(one)) for one in plan["Changes"]])


def _print_overrides(found: _Status) -> None:
    if found["Overrides"]:
        click.echo("Local overrides:")
        rows = [(*_display_name(one), "identical" if one["Identical"] else "different") for one in found["Overrides"]]
        print_table(("Kind", "Name", "Contents"), rows)
    for overruled in found["Overruled"]:
        click.echo(f"Overruled: {printable(overruled['Text'])}")


def _display_name(row: _Status) -> tuple[str, str]:
    """Return the kind and the name to display for an entry, a resource or a single intention."""
    if row["Source"]:
        action = f" ({row['Action']})" if row.get("Action") else ""
        return "intention", f"{row['Source']} => {row['Name']}{action}"
    kind, _, name = row["Name"].partition("/")
    return (kind, name) if row["Kind"] == "resource" else (row["Kind"], row["Name"])
