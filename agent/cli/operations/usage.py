"""`mesh operator usage instances`."""

import click

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.output import print_json, print_table


@click.group(cls=GoGroup)
def usage() -> None:
    """Show usage statistics of the catalog."""


@usage.command()
@click.option("-billable", is_flag=True, help="Count only application services, without proxies and gateways.")
@click.option(
    "-connect", "only_connect", is_flag=True, help="Count only service mesh instances, such as proxies and gateways."
)
@click.option("-all-datacenters", is_flag=True, help="Include all datacenters.")
@api_flags
@format_flag
def instances(*, billable: bool, only_connect: bool, all_datacenters: bool, output_format: str, **_: object) -> None:
    """Count services and their instances."""
    if billable and only_connect:
        raise click.UsageError("-billable and -connect cannot be used together")
    response = connect().get("/v1/operator/usage", {"global": "true"} if all_datacenters else None)
    assert isinstance(response, dict)
    found = response["Usage"]
    assert isinstance(found, dict)
    if output_format == "json":
        print_json(found)
        return
    counts = {name: counted for name, counted in sorted(found.items()) if isinstance(counted, dict)}
    if not only_connect:
        total = sum(int(str(counted["BillableServiceInstances"])) for counted in counts.values())
        click.echo(f"Billable Service Instances Total: {total}")
        for name, counted in counts.items():
            click.echo(f"{name} Billable Service Instances: {counted['BillableServiceInstances']}")
        click.echo("\nBillable Services")
        rows = [[name, str(one["Services"]), str(one["BillableServiceInstances"])] for name, one in counts.items()]
        _print(rows, "Services", with_datacenter=all_datacenters)
        click.echo("\nNodes")
        print_table(["Datacenter", "Count"], _with_total([[name, str(one["Nodes"])] for name, one in counts.items()]))
    if not (billable or only_connect):
        click.echo()
    if not billable:
        click.echo("Connect Services")
        rows = [[name, kind, count] for name, one in counts.items() for kind, count in _kinds(one)]
        _print(rows, "Type", with_datacenter=all_datacenters)


def _kinds(counted: dict[str, Json]) -> list[tuple[str, str]]:
    kinds = counted["ConnectServiceInstances"]
    assert isinstance(kinds, dict)
    return [(kind, str(count)) for kind, count in sorted(kinds.items())]


def _print(rows: list[list[str]], heading: str, *, with_datacenter: bool) -> None:
    headings = ["Datacenter", heading, "Service instances"]
    if with_datacenter:
        print_table(headings, _with_total(rows))
    else:
        print_table(headings[1:], [row[1:] for row in rows])


def _with_total(rows: list[list[str]]) -> list[list[str]]:
    """Append an empty row and a row with the totals of the numeric columns."""
    sums = [str(sum(map(int, column))) if all(map(str.isdigit, column)) else "" for column in zip(*rows, strict=True)]
    return [*rows, [""] * len(sums), ["Total", *sums[1:]]]
