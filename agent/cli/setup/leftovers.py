"""The steps after a service has left this host. An outage skips them with a warning, and does not undo the removal."""

from collections.abc import Callable, Iterable
from functools import partial

import click

from agent.cli.common.client import Api, CallFailed, ErrorResponse, segment
from agent.cli.common.output import printable
from agent.cli.setup.changes import Changes
from mesh.errors import OUTAGES


def tidy(steps: dict[str, Callable[[], object]]) -> None:
    """Run steps that need a server. Each key describes what remains without its step."""
    remaining = list(steps)
    try:
        for step in steps.values():
            step()
            del remaining[0]
    except CallFailed as error:
        if isinstance(error, ErrorResponse) and error.code not in OUTAGES:
            raise
        click.get_current_context().params["wait_s"] = 0  # `wait_for_proxies` needs a server too
        reason = error.body if isinstance(error, ErrorResponse) else str(error)
        for line in (
            f"Warning: no server is reachable ({reason}), so these remain:",
            *(f"  {text}" for text in remaining),
        ):
            click.echo(printable(line), err=True)


def delete_records(changes: Changes, api: Api, services: Iterable[str]) -> None:
    """Have the agent delete each service's record once no workload uses it. An older agent responds with 404."""
    for service in services:
        delete = partial(api.attempt, "DELETE", f"/v1/agent/service-record/{segment(service)}", accept=(404,))
        try:
            changes.make(f"Delete this host's record of {service}", delete)
        except CallFailed as error:
            click.echo(printable(f"Warning: this host keeps the certificate and rules of {service}: {error}"), err=True)
