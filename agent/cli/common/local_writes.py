"""The note about a write in a secondary datacenter, which Consul would forward to the primary."""

import click

from agent.cli.common.client import Api


def note_local_write(api: Api) -> None:
    """Print a note if the datacenter replicates from a primary."""
    found = api.aside("/v1/operator/replication", {"brief": ""})
    if isinstance(found, dict) and found.get("Enabled") and (primary := found.get("PrimaryDatacenter")):
        text = f"this applies only in {found.get('Datacenter')}; write with -datacenter={primary} for all datacenters"
        click.echo(f"Note: {text}", err=True)
