"""The analysis for a token without mesh:read: computed from all resources, and limited to the token's own services."""

from collections.abc import Iterable
from typing import cast

from agent.cluster.state.backend import Backend
from agent.interfaces.analysis.checks.finding import Finding
from mesh.acl.authorizer import AclAuthorizer
from mesh.gateways.resource_access import may_manage, may_manage_service
from mesh.model.config_entry import RESOURCE
from mesh.model.query import IndexedResult, ListConfigEntries, QueryResultT, ReadOptions, ReadQuery
from mesh.names import fold
from mesh.resources.document import document_of
from mesh.traffic.effective import Entries

_ALL_RESOURCES = ListConfigEntries(RESOURCE)


class _WithResources:
    def __init__(self, callers: Backend, agents_own: Backend) -> None:
        self._callers = callers
        self._agents_own = agents_own

    async def read(self, query: ReadQuery[QueryResultT], options: ReadOptions) -> IndexedResult[QueryResultT]:
        is_unfiltered = cast(object, query) == _ALL_RESOURCES
        return await (self._agents_own if is_unfiltered else self._callers).read(query, options)

    def __getattr__(self, name: str) -> object:
        return getattr(self._callers, name)


def with_all_resources(callers: Backend, agents_own: Backend) -> Backend:
    """Return the caller's backend, except that it lists all resources. An operator's may decide a team's calls."""
    return cast(Backend, _WithResources(callers, agents_own))


def own_findings(findings: Iterable[Finding], rights: AclAuthorizer, stored: Entries) -> tuple[Finding, ...]:
    """Return the findings about the caller's services, and about their resources, config entries and intentions."""

    def is_own(subject: str) -> bool:
        first, _, name = subject.rpartition(" ")
        if resource := stored.get((RESOURCE, fold(f"{first}/{name}"))):
            return may_manage(rights, document_of(resource))
        return (not first or first.startswith("service-") or first.endswith(" =>")) and may_manage_service(rights, name)

    return tuple(one for one in findings if is_own(one.subject))
