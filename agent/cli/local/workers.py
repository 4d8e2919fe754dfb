"""`mesh workers`."""

from collections.abc import Mapping

import click

from agent.cli.common.client import connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json, print_table
from mesh.errors import format_count
from mesh.model.duration import format_duration


@click.command(cls=GoCommand)
@click.option(
    "-replace",
    is_flag=True,
    help=(
        "Replace each worker with a new process. Old workers, including those of earlier upgrades, drain for up to "
        "proxy_drain_time (default 10m), then reset the connections and streams that are still open."
    ),
)
@api_flags
@format_flag
def workers(*, replace: bool, output_format: str, **_: object) -> None:
    """List or replace the worker processes that run the local agent's sidecars and gateways."""
    api = connect()
    if replace:
        response = api.put("/v1/agent/proxy/replace-workers")
        if output_format == "json":
            print_json(response)
            return
        assert isinstance(response, dict)
        click.echo(f"Replaced {response['Replaced']} workers; the old ones drain for up to proxy_drain_time.")
        return
    found = api.get("/v1/agent/proxy/workers", {"all": "1"})
    if output_format == "json":
        print_json(found)
        return
    assert isinstance(found, list)
    listed = [one for one in found if isinstance(one, dict)]
    columns = {"Pid": "PID", "Listeners": "Listeners"}
    if any("Gateway" in one for one in listed):
        columns["Gateway"] = "Gateway"
    if any("Replaced" in one or "AwaitsReplacement" in one for one in listed):
        columns["State"] = "State"
        listed = [{**one, "State": _state(one)} for one in listed]
    print_table(list(columns.values()), [[str(one.get(key, "-")) for key in columns] for one in listed])


def _state(worker: Mapping[str, object]) -> str:
    replaced = worker.get("Replaced")
    if not isinstance(replaced, dict):
        return "being replaced" if worker.get("AwaitsReplacement") else "current"
    text = "replaced"
    if "AgeSeconds" in replaced:
        days, seconds = divmod(replaced["AgeSeconds"], 86400)
        text += f" {format_count(days, 'day') if days else format_duration(seconds)} ago"
    version = replaced.get("Version", "an unknown version")
    text += f"; runs {version} for {format_count(replaced['Connections'], 'connection')}"
    if not replaced["DrainReason"]:
        return text
    left = f", resets them in {format_duration(replaced['SecondsLeft'])}" if "SecondsLeft" in replaced else ""
    return f"{text}; draining{left}: {replaced['DrainReason']}"
