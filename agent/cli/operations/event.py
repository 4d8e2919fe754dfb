"""`mesh event`."""

import click

from agent.cli.common.client import connect
from agent.cli.common.flags import GoCommand, api_flags
from agent.common.http.api_basics import segment


@click.command(cls=GoCommand)
@click.argument("payload", required=False, default="")
@click.option("-name", required=True, help="The event's name.")
@click.option("-node", default="", help="Target only nodes whose name matches this regular expression.")
@click.option("-service", default="", help="Target only nodes with a service that matches this regular expression.")
@click.option(
    "-tag", default="", help="With -service: the service must have a tag that matches this regular expression."
)
@api_flags
def event(*, payload: str, name: str, node: str, service: str, tag: str, **_: object) -> None:
    """Fire a user event, with a PAYLOAD of at most 300 bytes. Receive it with `mesh watch -type=event`."""
    api = connect()
    filters = {key: value for key, value in (("node", node), ("service", service), ("tag", tag)) if value}
    fired = api.put(f"/v1/event/fire/{segment(name)}", filters, body=payload.encode())
    assert isinstance(fired, dict)
    click.echo(f"Event ID: {fired['ID']}")
