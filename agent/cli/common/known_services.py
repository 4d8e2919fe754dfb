"""Warnings about service names that are not registered, and so may be misspelled."""

from collections.abc import Iterable, Iterator
from typing import Any, cast

import click

from agent.cli.common.client import Api, notices_in
from agent.system.net.blocking_http import Response
from mesh.errors import unregistered_service
from mesh.model.security.users import is_user_name
from mesh.names import ServiceRef, fold, qualified_name

_NOTES_MAX = 20


def warn_unknown(
    api: Api, names: Iterable[str | ServiceRef], *, has_namespaces: bool = False, after: Iterable[Response] = ()
) -> None:
    """Warn of each name, other than `*`, that is not a registered or declared service or a ServiceEntry host.

    A ServiceRef may also be registered under its qualified name, and with `has_namespaces` so may `NAME.NAMESPACE`.
    Print nothing if the catalog is unavailable or filtered by ACLs, because the command itself has succeeded.
    Skip the notes that the agent has sent with the responses in `after`.
    """
    sent = {note for response in after for note in notices_in(response.headers.get("Warning", ""))}
    for note in unknown_services(api, names, has_namespaces=has_namespaces):
        if note not in sent:
            click.echo(f"Warning: {note}", err=True)


def unknown_services(api: Api, names: Iterable[str | ServiceRef], *, has_namespaces: bool = False) -> Iterator[str]:
    """Yield the notes of `warn_unknown`."""
    given = (ServiceRef(one) if isinstance(one, str) else one for one in names)
    given = (one for one in given if not is_user_name(one.name))
    spellings = {one: _spellings(one, has_namespaces=has_namespaces) for one in given if one.name not in ("", "*")}
    services = api.aside("/v1/catalog/services") if spellings else None
    if not isinstance(services, dict) or not services:
        return
    known = {fold(name): name for name in services}
    missing = [one for one, found in spellings.items() if found.isdisjoint(known)]
    if missing:
        others = {*_external_hosts(api), *_declared_services(api)}
        missing = [one for one in missing if spellings[one].isdisjoint(others)]
    unknown = list(dict.fromkeys(one.name for one in missing))
    for name in unknown[:_NOTES_MAX]:
        yield unregistered_service(name, known.values())
    if len(unknown) > _NOTES_MAX:
        yield f"{len(unknown) - _NOTES_MAX} more services are not registered"


def _spellings(service: ServiceRef, *, has_namespaces: bool) -> set[str]:
    """Return the case-folded names that a service can have in the catalog."""
    found = {service.name, qualified_name(service.name, service.namespace)}
    name, dot, namespace = service.name.rpartition(".")
    return set(map(fold, (found | {qualified_name(name, namespace)}) if has_namespaces and dot else found))


def _declared_services(api: Api) -> Iterator[str]:
    """Yield the case-folded names of the services that exist without instances, as those of Kubernetes can."""
    # Imported here because most commands do not need the catalog's model.
    from mesh.model.config.config_entry import ConfigEntry
    from mesh.model.kubernetes_services import DECLARING_KIND, declared_namespace

    entries = api.aside(f"/v1/config/{DECLARING_KIND}")
    for entry in entries if isinstance(entries, list) else ():
        if isinstance(entry, dict) and isinstance(meta := entry.get("Meta"), dict):
            name = str(entry.get("Name"))
            if declared_namespace(ConfigEntry(DECLARING_KIND, name, meta={key: str(meta[key]) for key in meta})):
                yield fold(name)


def stored_specs(api: Api, kind: str) -> list[dict[str, Any]]:
    """Return the specs of the resources of one kind, or [] if they cannot be fetched.

    With `spec`, the agent does not work out their effects, for which it would translate all resources.
    """
    resources = cast(list[dict[str, Any]], api.aside("/v1/resources", {"kind": kind, "spec": ""}) or [])
    return [resource.get("Spec", {}) for resource in resources]


def _external_hosts(api: Api) -> Iterator[str]:
    """Yield the lowercased host names of all ServiceEntry resources."""
    for spec in stored_specs(api, "ServiceEntry"):
        for host in map(fold, spec.get("hosts") or ()):
            yield host
            if host.endswith(".svc.cluster.local"):  # rules refer to it like a service
                yield host.partition(".")[0]
