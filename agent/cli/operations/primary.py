"""`mesh operator datacenter promote`, and the change of the primary datacenter that `mesh init -primary` shares."""

import time
from collections.abc import Sequence
from typing import Final

import click

from agent.cli.common.client import Api, CallFailed, connect
from agent.cli.common.flags import api_flags
from agent.cli.common.installation import host_token
from agent.cli.common.terminal import is_interactive
from agent.cli.operations.replication import REPLICATION

_RESTARTS_S: Final = 120.0
_POLL_S: Final = 0.2


def set_primary(api: Api, name: str, roots: Sequence[str] = ()) -> None:
    """Name the primary of the agent's datacenter, trust its agent CA's roots, and wait until all servers follow it.

    A server's own token is global only in the primary, so `api` switches to its successor.
    """
    from agent.cluster.gossip.security_tags import PRIMARY_TAG  # imports the agent's configuration

    own = api.attempt("GET", "/v1/agent/self").json()["Config"]
    is_hosts = api.uses_stored_token and own["Server"] and bool(host_token())
    api.attempt("PUT", "/v1/operator/primary-datacenter", body={"Datacenter": name, "AgentRoots": list(roots)})

    def obstacle() -> str:
        if is_hosts:
            api.use_token(host_token())
        members = api.attempt("GET", "/v1/agent/members").json()
        servers = [one["Tags"] for one in members if one["Tags"].get("role") == "consul" and one["Status"] == 1]
        status = api.attempt("GET", REPLICATION).json()
        primaries = {tags.get(PRIMARY_TAG) or tags["dc"] for tags in servers}
        if primaries | {status["PrimaryDatacenter"] or status["Datacenter"]} != {name}:
            return "not all servers have restarted with it"
        if is_hosts and api.attempt("GET", "/v1/acl/token/self").json()["Local"] != (name != own["Datacenter"]):
            return "this server has not renewed its ACL token"
        return ""

    deadline = time.monotonic() + _RESTARTS_S
    while True:
        try:
            if not (problem := obstacle()):
                return
        except CallFailed as error:
            problem = f"the servers cannot confirm it ({error})"
        if time.monotonic() >= deadline:
            raise CallFailed(f"{name} is set as the primary, but {problem}; see `mesh check`")
        time.sleep(_POLL_S)


@click.command("promote")
@click.argument("name")
@click.option("-yes", is_flag=True, help="Do not ask for confirmation on a terminal.")
@api_flags
def promote(*, name: str, yes: bool, **_: object) -> None:
    """Make the secondary datacenter NAME the primary. Run this there first, then in each other secondary.

    The servers restart one by one. Root on the servers of the former primary loses its access here.
    """
    api, name = connect(), name.lower()
    status = api.call("GET", REPLICATION, {"brief": ""}).json()
    own, former = status["Datacenter"], status["PrimaryDatacenter"]
    if not former and name != own:
        api.fail(
            f"{own} is a primary. To make it a secondary, run `mesh join-token create -secondary {own}` in {name}, and "
            "its output here"
        )
    if name != own and api.call("GET", REPLICATION, {"brief": "", "dc": name}).json()["PrimaryDatacenter"]:
        api.fail(f"{name} is still a secondary; run this command there first")
    if former and not yes and is_interactive():
        click.confirm(f"Stop following {former}, and make {name} the primary?", abort=True)
    try:
        set_primary(api, name)
    except CallFailed as error:
        api.fail(str(error))
    click.echo(f"{name} is now the primary datacenter of {own}." if name != own else f"{name} is now the primary.")
    if former and name == own:
        click.echo(f"If {former} is lost, run `mesh operator datacenter remove {former}`.")
        click.echo(f"When it runs again, run `mesh join-token create -secondary {former}` here, and its output there.")
