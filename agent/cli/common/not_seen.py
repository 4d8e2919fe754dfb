"""The warnings about traffic that a prediction or a suggestion could not see."""

from collections.abc import Mapping
from typing import cast

import click

from agent.cli.common.client import Json
from agent.cli.common.output import printable


def not_seen(report: Mapping[str, Json]) -> list[str]:
    """Return the gaps that a response lists in `NotSeen`."""
    return cast(list[str], report["NotSeen"])


def warn_not_seen(report: Mapping[str, Json]) -> None:
    """Print a response's gaps on standard error."""
    for gap in not_seen(report):
        click.echo(f"Warning: {printable(gap)}.", err=True)
