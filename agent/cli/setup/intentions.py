"""The intentions that `mesh service add` and `mesh expose` create, and that their counterparts delete."""

from functools import partial
from typing import Final

import click

from agent.cli.common.client import Api, Json, print_warnings
from agent.cli.setup.changes import Changes
from agent.common.http.api_basics import segment
from mesh.authz.bypasses import without_sidecar
from mesh.model.config.ownership import DIRECT_PREFIX, SHARED_KEY
from mesh.model.intentions.intention_authors import (
    AUTOMATIC_DESCRIPTIONS,
    CALL_DESCRIPTION,
    CALLER_DESCRIPTION,
    PRIMARY,
)
from mesh.names import fold

_PATH: Final = "/v1/connect/intentions"
_EXACT: Final = f"{_PATH}/exact"


def is_missing(api: Api, source: str, destination: str) -> bool:
    """Return whether the call needs a new intention. An existing one for the pair is never replaced.

    Those of an owner that shares the destination, such as a ServiceIntentions, do not count: they can be deleted.
    Neither do those from the flags and labels of the primary datacenter.
    """
    pair = {"source": source, "destination": destination}
    existing = api.attempt("GET", _EXACT, pair, accept=(404,))
    rule = existing.json() if existing.is_success else {}
    if rule.get("SetBy") == [PRIMARY] and rule.get("Action") == "allow":
        return rule.get("Description") in AUTOMATIC_DESCRIPTIONS
    if rule.get("Action") == "deny":
        click.echo(f"Note: an intention denies {source} => {destination}; see `mesh intention list`", err=True)
    if SHARED_KEY in (meta := _entry_meta(api, destination)):
        return DIRECT_PREFIX + fold(source) not in meta
    anywhere = pair | {"other-host": "true"}  # a shared network admits only its own host
    return not existing.is_success and not api.attempt("GET", f"{_PATH}/check", anywhere).json()["Allowed"]


def _entry_meta(api: Api, destination: str) -> dict[str, str]:
    entry = api.attempt("GET", f"/v1/config/service-intentions/{segment(destination)}", accept=(403, 404))
    return (entry.json().get("Meta") or {}) if entry.is_success else {}


def is_denied(api: Api, source: str, destination: str) -> bool:
    """Return whether intentions deny every call. One with L7 permissions may allow some."""
    pair = {"source": source, "destination": destination}
    if api.attempt("GET", f"{_PATH}/check", pair | {"other-host": "true"}).json()["Allowed"]:
        return False
    existing = api.attempt("GET", _EXACT, pair, accept=(404,))
    return not (existing.is_success and existing.json().get("Permissions"))


def may_write(api: Api, destination: str) -> bool:
    """Return whether the token may change the intentions of a service. The response is 401 if ACLs are off."""
    question: Json = [{"Resource": "intention", "Segment": destination, "Access": "write"}]
    response = api.attempt("POST", "/v1/internal/acl/authorize", body=question, accept=(401,))
    return not response.is_success or bool(response.json()[0]["Allow"])


def advice(source: str, destination: str) -> str:
    return f"`mesh intention create {source} {destination}` on a host of {destination}, or on a server"


def allow(
    changes: Changes,
    api: Api,
    source: str,
    destination: str,
    *,
    is_of_callee: bool = False,
    mark: str = CALL_DESCRIPTION,
    is_joining: bool = False,
) -> None:
    """Create an intention. It is deleted with its source, or if it `is_of_callee`, with its destination."""
    bypass = without_sidecar(destination)
    outdated = [f"{bypass.text}; {bypass.advice}"] if is_joining else []  # it is about to get one
    create = partial(_create, api, source, destination, CALLER_DESCRIPTION if is_of_callee else mark, *outdated)
    changes.make(f"Allow {source} to call {destination}", create)
    changes.on_failure(partial(delete, api, source, destination))


def _create(api: Api, source: str, destination: str, mark: str, *outdated: str) -> None:
    rule: Json = {"SourceName": source, "DestinationName": destination, "Action": "allow", "Description": mark}
    print_warnings(api.attempt("PUT", _EXACT, {"source": source, "destination": destination}, body=rule), outdated)


def delete(api: Api, source: str, destination: str, *, removes_user: bool = False) -> None:
    params = {"source": source, "destination": destination} | ({"remove-user": ""} if removes_user else {})
    print_warnings(api.attempt("DELETE", _EXACT, params))


def delete_created(
    changes: Changes, api: Api, source: str, destination: str = "", *, keeps_calls: bool = False
) -> None:
    """Delete the intentions that `allow` has created for `source`: the one to `destination`, or else all.

    Those of another owner's service stay. With `keeps_calls`, only those of its callers are deleted.
    """
    for rule in api.attempt("GET", _PATH).json():
        caller, callee, mark = rule["SourceName"], rule["DestinationName"], rule.get("Description")
        is_call = (caller, mark) == (source, CALL_DESCRIPTION) and destination in ("", callee) and not keeps_calls
        is_caller = (callee, mark) == (source, CALLER_DESCRIPTION) and not destination
        if not (is_call or is_caller) or rule.get("SetBy") == [PRIMARY] or not may_write(api, callee):
            continue
        if _entry_meta(api, callee).get(DIRECT_PREFIX + fold(caller), rule.get("Action")) == "allow":
            changes.make(f"Delete the intention {caller} => {callee}", partial(delete, api, caller, callee))
            changes.on_failure(partial(_create, api, caller, callee, mark))
