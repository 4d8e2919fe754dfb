"""The analysis for a token without mesh:read: computed from all resources, and limited to the token's own services."""

from collections.abc import Iterable, Mapping
from itertools import product
from typing import Final, cast

from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.diagnosis.gateway_state import GatewayState
from mesh.acl.authorizer import AclAuthorizer
from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import ObjectRef, source_ref
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.query import IndexedResult, ListConfigEntries, ReadOptions, ReadQuery
from mesh.names import fold
from mesh.rules.gateways.model import Status
from mesh.rules.gateways.resource_access import may_manage, may_manage_service
from mesh.rules.gateways.status import problems_of
from mesh.rules.gateways.unserved import is_route, source_of, undefined_providers
from mesh.rules.resources.document import document_of
from mesh.rules.traffic.effective import Entries

_ALL_RESOURCES = ListConfigEntries(RESOURCE)
_NAME_ENDS: Final = (" ", ",", ";", ":", ")", ". ")  # one name can be the start of another


class _WithResources:
    def __init__(self, callers: Backend, agents_own: Backend) -> None:
        self._callers = callers
        self._agents_own = agents_own

    async def read[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions
    ) -> IndexedResult[QueryResultT]:
        is_unfiltered = cast(object, query) == _ALL_RESOURCES
        return await (self._agents_own if is_unfiltered else self._callers).read(query, options)

    def __getattr__(self, name: str) -> object:
        return getattr(self._callers, name)


def with_all_resources(callers: Backend, agents_own: Backend) -> Backend:
    """Return the caller's backend, except that it lists all resources. An operator's may decide a team's calls."""
    return cast(Backend, _WithResources(callers, agents_own))


def own_findings(findings: Iterable[Finding], authorizer: AclAuthorizer, stored: Entries) -> tuple[Finding, ...]:
    """Return the findings about the caller's services, and about their resources, config entries and intentions."""

    def is_own(subject: str) -> bool:
        first, _, name = subject.rpartition(" ")
        if resource := stored.get((RESOURCE, fold(f"{first}/{name}"))):
            return may_manage(authorizer, document_of(resource))
        return (not first or first.startswith("service-") or first.endswith(" =>")) and may_manage_service(
            authorizer, name
        )

    return tuple(one for one in findings if is_own(one.name))


def team_findings(findings: Iterable[Finding], authorizer: AclAuthorizer, state: GatewayState) -> tuple[Finding, ...]:
    """Return the caller's own findings, with those about its routes that only the unfiltered `state` shows."""
    routes = {str(source_of(one)): one for one in state.stored.values() if is_route(one)}
    further = [one for one in state.findings if one.name in routes]
    further += (
        Finding.of(kinds.GATEWAY_STATUS, text, "ask an operator to define the provider", source_ref(source_of(route)))
        for subject, route in routes.items()
        for text in undefined_providers(route, state.config)
    )
    own = own_findings(findings, authorizer, state.stored)
    known = {(one.name, one.text) for one in own}
    own += own_findings((one for one in further if (one.name, one.text) not in known), authorizer, state.stored)
    texts = without_other_teams((one.text for one in own), hidden_routes(authorizer, state.stored))

    def is_readable(cause: ObjectRef) -> bool:
        if cause.type == "resource":
            resource = state.stored.get((RESOURCE, fold(f"{cause.kind}/{cause.namespace}/{cause.name}")))
            return resource is not None and may_manage(authorizer, document_of(resource))
        return cause.type != "node" or authorizer.actual.allows("node", "read", cause.name)

    return tuple(
        replace(finding, text=text, objects=tuple(filter(is_readable, finding.objects)))
        for finding, text in zip(own, texts, strict=True)
    )


def route_problems(
    routes: Iterable[ConfigEntry], authorizer: AclAuthorizer, state: GatewayState
) -> dict[tuple[str, str], list[str]]:
    """Return the problems in the status of the caller's routes, by their keys. `state` was read unfiltered."""
    found: dict[tuple[str, str], list[str]] = {}
    hidden = hidden_routes(authorizer, state.stored)
    for route in routes:
        problems = problems_of(state.statuses.get(source_of(route), Status()))
        problems += undefined_providers(route, state.config)
        found[route.key] = without_other_teams(problems, hidden)
    return found


def hidden_routes(authorizer: AclAuthorizer, stored: Entries) -> dict[str, str]:
    """Return the kind of each route that the caller may not read, by its name in texts."""
    routes = (document_of(one) for one in stored.values() if one.kind == RESOURCE and is_route(one))
    return {str(one.origin): one.kind for one in routes if not may_manage(authorizer, one)}


def without_other_teams(texts: Iterable[str], hidden: Mapping[str, str]) -> list[str]:
    """Return texts without the names of `hidden_routes`. Conflicts have such names."""
    shown = []
    for text in texts:
        padded = f"{text} "
        for name, end in product([one for one in hidden if one in text], _NAME_ENDS):
            padded = padded.replace(name + end, f"another team's {hidden[name]}{end}")
        shown.append(padded[:-1])
    return shown
