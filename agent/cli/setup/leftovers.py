"""The steps after a service has left this host. An outage postpones them, and does not undo the removal."""

from collections.abc import Iterable
from functools import partial

import click

from agent.cli.common.client import Api, CallFailed, connect
from agent.cli.common.output import printable
from agent.cli.setup import intentions
from agent.cli.setup.changes import Changes
from agent.cli.setup.removals import Removal, is_outage, postpone
from agent.common.http.api_basics import segment


def tidy(changes: Changes, api: Api, removal: Removal) -> None:
    """Delete a removed service's rules and token now, or else when a server is back."""
    try:
        finish(changes, api, removal)
    except CallFailed as error:
        if not is_outage(error):
            raise
        postpone(changes, removal)


def finish(changes: Changes, api: Api, removal: Removal) -> None:
    """Delete the token, and the service's intentions unless it has other instances. Raises CallFailed."""
    node = api.attempt("GET", "/v1/agent/self").json()["Config"]["NodeName"]
    instances = api.attempt("GET", f"/v1/catalog/service/{removal.name}").json()
    if all(row["Node"] == node and row["ServiceID"] in removal.instances for row in instances):
        remote = api.attempt("GET", f"/v1/mesh/remote-use/{removal.name}").json()
        if others := ", ".join(remote["Datacenters"]):
            note = f"{removal.name} may still run in {others}, so the intentions that it needs there stay"
            click.echo(f"Note: {note}; see `mesh intention list`", err=True)
        if not others or remote["IsSecondary"]:
            intentions.delete_created(changes, api, removal.name, keeps_calls=bool(others))
    if removal.token:
        changes.make(f"Delete the ACL token of {removal.instances[0]}", partial(delete_token, removal.token))


def delete_token(secret: str) -> None:
    """Delete a service token. One that is gone, or that the user has put into the file, is no error."""
    api = connect()
    api.use_token(secret)
    api.attempt("POST", "/v1/acl/logout", accept=(401, 403))


def delete_records(changes: Changes, api: Api, services: Iterable[str]) -> None:
    """Have the agent delete each service's record once no workload uses it."""
    for service in services:
        delete = partial(api.attempt, "DELETE", f"/v1/agent/service-record/{segment(service)}")
        try:
            changes.make(f"Delete this host's record of {service}", delete)
        except CallFailed as error:
            click.echo(printable(f"Warning: this host keeps the certificate and rules of {service}: {error}"), err=True)
