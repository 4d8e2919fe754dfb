"""The notes about a write that does not apply in all datacenters."""

from typing import Any, Final, cast

import click

from agent.cli.common.client import Api
from agent.cli.common.output import printable
from mesh.errors import shortened

_OVERRULED_MAX: Final = 5


def secondaries(api: Api) -> list[dict[str, Any]]:
    """Return the status of replication in each secondary of this datacenter, if the token may read it."""
    return cast(list[dict[str, Any]], api.aside("/v1/operator/replication/secondaries") or [])


def note_local_write(api: Api) -> None:
    """Print where a write does not apply."""
    found = api.aside("/v1/operator/replication", {"brief": ""})
    if isinstance(found, dict) and found.get("Enabled") and (primary := found.get("PrimaryDatacenter")):
        text = f"this applies only in {found.get('Datacenter')}; write with -datacenter={primary} for all datacenters"
        click.echo(f"Note: {text}", err=True)
        own = api.aside("/v1/operator/replication")
        overruled = cast(list[dict[str, str]], own["Overruled"] if isinstance(own, dict) else [])
        for text in shortened((row["Text"] for row in overruled), _OVERRULED_MAX):
            click.echo(printable(f"Overruled: {text}"), err=True)
    elif found:
        for status in secondaries(api):
            warn_of_secondary(status)


def warn_of_secondary(status: dict[str, Any]) -> None:
    """Print why a secondary receives no changes."""
    if problem := status["Paused"] or status["LastErrorMessage"]:
        click.echo(printable(f"Warning: changes may not reach {status['Datacenter']}: {problem}"), err=True)
