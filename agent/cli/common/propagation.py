"""The wait with which a command that changes traffic returns only when the proxies enforce the change."""

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final, cast

import click
from click.core import ParameterSource

from agent.cli.common.client import FIRST_CLIENT, Api, CallFailed
from agent.cli.common.flags import Duration, WaitOption
from agent.cli.common.output import printable
from agent.common.http.api_client import is_filtered
from mesh.errors import format_list

UNCONFIRMED_STATUS: Final = 3  # some commands use 2 to report a result
_WAIT_S_MAX: Final = 300.0  # the API's limit
_RESPONSE_S: Final = 5.0  # for the agent to respond after the wait
_NAMED_MAX: Final = 10
_MESSAGES: Final = {
    "lagging": "Warning: the change is not yet in effect on {}. See `mesh proxy-status`.",
    "rejected": "Warning: this change or an earlier one is not in effect on {}. Run `mesh check` there.",
    "down": "Warning: the agent is down on {}. Proxies that still run there keep the old rules until it returns.",
}


def waits_for_proxies[F: Callable[..., object]](command: F, only_with: tuple[str, ...] = ()) -> F:
    """Add `-wait` and `-strict-wait` to a command, and wait after it has succeeded, unless that was a dry run.

    `only_with` names the flags without which the command only reads.
    """

    @click.option(
        "-wait",
        "wait_s",
        cls=WaitOption,
        type=Duration(),
        default="10s",
        envvar="MESH_WAIT",
        show_envvar=True,
        show_default=True,
        help="How long to wait until proxies enforce the change; 0 for no wait.",
    )
    @click.option(
        "-strict-wait",
        cls=WaitOption,
        is_flag=True,
        envvar="MESH_STRICT_WAIT",
        show_envvar=True,
        help="Exit with status 3 if a live host does not confirm the change.",
    )
    @wraps(command)
    def waiting(*args: object, wait_s: float = 0.0, strict_wait: bool = False, **kwargs: object) -> object:
        if wait_s > _WAIT_S_MAX:
            raise click.UsageError("-wait can be at most 5m")
        context = click.get_current_context()
        if strict_wait and not wait_s and context.get_parameter_source("strict_wait") == ParameterSource.COMMANDLINE:
            raise click.UsageError("-strict-wait needs a -wait above 0")
        result = command(*args, **kwargs)
        is_write = not kwargs.get("dry_run") and (not only_with or any(map(kwargs.get, only_with)))
        if (
            wait_s
            and is_write
            and (api := context.meta.get(FIRST_CLIENT))
            and not wait_for_proxies(api)
            and strict_wait
        ):
            context.exit(UNCONFIRMED_STATUS)
        return result

    return cast(F, waiting)


def wait_for_proxies(api: Api) -> bool:
    """Wait for up to the command's `-wait`, and print the hosts that have not confirmed. Return True if all have."""
    wait_s = click.get_current_context().params.get("wait_s")
    if not wait_s:
        return False
    try:
        with api.timeout(wait_s + _RESPONSE_S), api.probing():
            response = api.attempt("GET", "/v1/mesh/propagation", {"timeout": f"{wait_s:f}s"})
    except CallFailed as error:
        click.echo(f"Warning: the change is stored, but not confirmed: {error}", err=True)
        return False
    result = response.json()
    for line in _describe(
        result["Nodes"], has_more=is_filtered(response) or not (result["Complete"] or result["Nodes"])
    ):
        click.echo(printable(line), err=True)
    return bool(result["Complete"])


def _describe(nodes: list[dict[str, Any]], *, has_more: bool) -> Iterator[str]:
    for state, message in _MESSAGES.items():
        if found := [one for one in nodes if one["State"] == state]:
            named = found[:_NAMED_MAX]
            yield message.format(format_list((node["Node"] for node in found), _NAMED_MAX))
            yield from (f"  {it['ProxyId']} on {one['Node']}: {it['Reason']}" for one in named for it in one["Proxies"])
    if has_more:
        yield "Warning: the change is not confirmed on all hosts. Naming them needs node:read and service:read."
