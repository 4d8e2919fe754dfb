"""Findings about the proxies that cannot ask an authorization provider."""

from collections.abc import Iterable, Iterator, Sequence

from agent.interfaces.analysis.checks.finding import Finding, config_finding, list_names
from agent.interfaces.analysis.checks.upgrades import is_before_0_4
from agent.interfaces.analysis.workloads import MemberTags, Workload, Workloads
from mesh.filters.ext_authz import CONSUL_EXTENSION
from mesh.filters.ext_authz.consul import extensions_of, has_extension
from mesh.filters.ext_authz.stored import PROVIDER_SPEC
from mesh.model.catalog import EDGE_KINDS, SIDECAR_KIND
from mesh.model.config_entry import RESOURCE, ConfigEntry
from mesh.names import fold
from mesh.resources.document import Document, document_of
from mesh.resources.gateway_api.parents import gateway_parents, service_parents
from mesh.traffic.effective import is_http_like


def asks_provider(entry: ConfigEntry) -> bool:
    """Return whether a resource or a config entry requires external authorization."""
    return PROVIDER_SPEC in entry.body if entry.kind == RESOURCE else has_extension(entry)


def unasked_providers(entries: Iterable[ConfigEntry], workloads: Workloads, members: MemberTags) -> Iterator[Finding]:
    """Yield the older agents that the entries concern, and the TCP ports that an extension closes."""
    for entry in filter(asks_provider, entries):
        if entry.kind == RESOURCE:
            subject = entry.name.replace("/", " ", 1)
            selected, effect = _of_resource(document_of(entry), workloads)
        else:
            subject, selected = f"{entry.kind} {entry.name}", _extended(entry, workloads)
            effect = f"ignores {CONSUL_EXTENSION}, and allows requests unchecked"
            if closed := {one.name for one in selected if one.protocol and not is_http_like(one.protocol)}:
                text = (
                    f"the protocol of {list_names(closed)} is not http, so {CONSUL_EXTENSION} denies every connection"
                )
                yield config_finding("needs-http", subject, text, "set Protocol to http, or remove the extension")
            if not selected and (named := [one for one in workloads.all if fold(one.service) == fold(entry.name)]):
                text = f"{CONSUL_EXTENSION} has no effect on {entry.name}, because its ProxyType selects other proxies"
                kind = "api-gateway" if named[0].is_gateway else "connect-proxy"
                yield config_finding("no-workload", subject, text, f"set ProxyType to {kind}")
        older = [one for one in selected if is_before_0_4(one.node, members)]
        for is_first, text in ((True, "ignores it, and allows requests unchecked"), (False, effect)):
            if hosts := {f"{one.node} ({one.service})" for one in older if (one.release == "first") == is_first}:
                text = f"the older agent on {list_names(hosts)} {text}"
                yield config_finding("older-agent", subject, text, "upgrade the agent")


def _of_resource(document: Document, workloads: Workloads) -> tuple[Sequence[Workload], str]:
    """Return the proxies that may use a resource, and what an older agent does with it."""
    if document.kind == "AuthorizationPolicy":
        selected = () if document.dry_run else workloads.selected_by(document)
        return selected, "cannot ask a provider, and denies the calls that the policy matches, except in audit mode"
    parents = {True: gateway_parents(document.table), False: service_parents(document.table)}
    selected = [one for one in workloads.all if parents[one.is_gateway]]
    return selected, "cannot ask a provider, and responds with 500 wherever it uses a rule with ExternalAuth"


def _extended(entry: ConfigEntry, workloads: Workloads) -> list[Workload]:
    alone = {(entry.kind, fold(entry.name)): entry}
    kinds = {True: EDGE_KINDS[0], False: SIDECAR_KIND}
    return [one for one in workloads.all if any(extensions_of(one.service, kinds[one.is_gateway], alone))]
