"""Checks for intentions that nothing enforces, or that match nothing.

They read with the agent's own backend, because a sidecar that ACLs hide would seem to be missing.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from mesh.acl.authorizer import AclAuthorizer
from mesh.authz.bypasses import Bypass, find_bypasses
from mesh.authz.slips import intention_slips
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding, list_names, merged
from mesh.diagnosis.objects import intentions_ref, service_ref, service_refs
from mesh.errors import unregistered_service
from mesh.model.catalog import TERMINATING_KIND
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.model.linked_services import linked_services
from mesh.model.query import ListConfigEntries, ListNodeHealth, ListServiceHealth, ListServices, ReadOptions
from mesh.names import fold, is_certified_name
from mesh.rules.resources.names import is_external_host

_UNKNOWN_MAX: Final = 20  # names that get a hint; each is compared with all services


async def read_bypasses(backend: Backend, authorizer: AclAuthorizer, names: Iterable[str]) -> dict[str, Bypass]:
    """Return the bypasses of these services, or of all for `*`, as far as the caller may read the services."""
    wanted, options = set(map(fold, names)), ReadOptions()
    if len(wanted) > 1 or WILDCARD in wanted:
        nodes = (await backend.read(ListNodeHealth(), options)).value
        services = [service for node in nodes for service in node.services]
    else:
        queries = [ListServiceHealth(name, connect=connect) for name in wanted for connect in (False, True)]
        services = [row.service for query in queries for row in (await backend.read(query, options)).value]
    gateways = {fold(service.service) for service in services if service.kind == TERMINATING_KIND}
    entries = (await backend.read(ListConfigEntries(TERMINATING_KIND), options)).value if gateways else ()
    linked = {name for entry in entries if fold(entry.name) in gateways for name in linked_services(entry)}
    found = await offload({}, lambda: find_bypasses(services, linked), rows=len(services))
    names = found if WILDCARD in wanted else found.keys() & wanted
    return {name: found[name] for name in sorted(names) if authorizer.actual.allows("service", "read", name)}


async def unregistered(backend: Backend, authorizer: AclAuthorizer, names: Collection[str]) -> dict[str, str]:
    """Return a message for each name that no service has. A caller that cannot read all services gets none."""
    if not names or not authorizer.actual.allows_all("service", "read"):
        return {}
    known = {fold(name): name for name in (await backend.read(ListServices(), ReadOptions())).value}
    found: dict[str, str] = {}
    for name in sorted(name for name in names if fold(name) not in known):
        found[name] = unregistered_service(name, known.values() if len(found) < _UNKNOWN_MAX else ())
    return found


async def intention_findings(
    backend: Backend, authorizer: AclAuthorizer, intentions: Sequence[Intention], default_allow: DefaultAllow
) -> list[Finding]:
    """Check intentions. Under a default deny, an allow also suggests that other callers are kept out."""
    found = [
        Finding.of(kinds.NEVER_MATCHES, text, "correct it", intentions_ref(rule.destination), qualifier=rule.source)
        for rule in intentions
        for text in intention_slips(rule)
    ]
    bypasses = await read_bypasses(backend, authorizer, {rule.destination for rule in intentions})
    # The destination `*` is not meant for pods outside the mesh.
    exposed = {name for name, bypass in bypasses.items() if bypass.cause != "unmeshed-pods"}
    by_default = bypasses if bypasses and not await is_allowed_by_default(default_allow) else ()
    restricted = (rule for rule in intentions if _restricts(rule) or fold(rule.destination) in by_default)
    for name in dict.fromkeys(rule.destination for rule in restricted):
        if bypass := bypasses.get(fold(name)):
            found.append(
                Finding.of(kinds.NOT_ENFORCED, bypass.text, bypass.advice, intentions_ref(name), service_ref(name))
            )
        elif name == WILDCARD and exposed:
            text = f"callers can bypass it at {list_names(exposed)}, because of a missing sidecar or a published port"
            found.append(
                Finding.of(
                    kinds.NOT_ENFORCED,
                    text,
                    "add the sidecar, or close the port",
                    intentions_ref(name),
                    *service_refs(exposed),
                )
            )
    return found


async def write_findings(
    backend: Backend, authorizer: AclAuthorizer, written: Sequence[Intention], default_allow: DefaultAllow
) -> list[Finding]:
    """Return the findings for the notes of a write.

    Unlike `intention_findings`, they include the unregistered names of a deny. Later, such a name may be an idle job.
    """
    found = await intention_findings(backend, authorizer, written, default_allow)
    named = [(rule, name) for rule in filter(_restricts, written) for name in (rule.source, rule.destination)]
    services = {name for _, name in named if is_certified_name(name) and not is_external_host(name)}
    unknown = await unregistered(backend, authorizer, services)
    found += (
        Finding.of(kinds.UNREGISTERED_SERVICE, unknown[name], "", intentions_ref(rule.destination), qualifier=name)
        for rule, name in named
        if name in unknown
    )
    return merged(found)


def _restricts(rule: Intention) -> bool:
    return rule.action != "allow" or bool(rule.permissions)
