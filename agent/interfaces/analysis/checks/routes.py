"""Routes and traffic policies that do not reach the services that they name, or not all of their callers."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload
from agent.interfaces.analysis.checks.finding import Finding, list_names
from agent.interfaces.analysis.located import Located, namespace_advice
from agent.interfaces.analysis.workloads import MemberTags, release_of
from mesh.findings import kinds
from mesh.findings.declaration import FindingKind
from mesh.findings.objects import service_ref, source_ref
from mesh.model.check import ServiceHealth
from mesh.model.config_entry import RESOURCE, ConfigEntry
from mesh.names import ServiceRef, fold
from mesh.resources.document import document_of
from mesh.resources.istio.binding import applies_to_sidecars
from mesh.resources.names import DEFAULT_NAMESPACE, Namespaces, meta_namespace
from mesh.resources.translate import Translation, translate_or_skip
from mesh.traffic.external_hosts import display_name, is_external
from mesh.traffic.graph import by_name
from mesh.traffic.ports import PortLevelPolicy, ServicePorts, tls_of

WRONG_NAMESPACE = kinds.WRONG_NAMESPACE.code
_UPGRADE = "upgrade the agents of all callers"


async def route_findings(backend: Backend, entries: Iterable[ConfigEntry], members: MemberTags) -> list[Finding]:
    """Check the resources among the entries against the instances of their services, and the agents' releases."""
    resources = by_name(entry for entry in entries if entry.kind == RESOURCE)
    translations = await offload(resources, partial(_service_translations, resources.values(), {}))
    located = Located(backend)
    if namespaces := await located.read_named(one for named in translations for one in named.services):
        translations = await offload(resources, partial(_service_translations, resources.values(), namespaces))
    older = [node for node, tags in members.items() if release_of(tags) != "current"] if translations else []
    found = [
        Finding.of(
            kind,
            text,
            advice,
            source_ref(translation.source),
            service_ref(display_name(service.name), service.namespace),
            qualifier=display_name(service.name),
        )
        for translation in translations
        for service in sorted(translation.services)
        for kind, text, advice in _problems(
            translation, service, namespaces, located.instances.get(service.name, ()), older
        )
    ]
    if older:
        text = f"callers on {list_names(older)} have an older agent, which skips the rules that delegate"
        found += (
            Finding.of(kinds.OLDER_CALLER, text, _UPGRADE, source_ref(one.source))
            for one in translations
            if one.delegates
        )
    return found


def _service_translations(entries: Iterable[ConfigEntry], namespaces: Namespaces) -> list[Translation]:
    """Return the translations that concern services. Only those for sidecars keep their delegates."""
    found = []
    for document in map(document_of, entries):
        one = translate_or_skip(document, namespaces)
        found.append(replace(one, delegates=()) if one.delegates and not applies_to_sidecars(document.table) else one)
    return [one for one in found if one.services or one.delegates]


def _problems(
    translation: Translation,
    service: ServiceRef,
    qualified: Namespaces,
    rows: Sequence[ServiceHealth],
    older: Sequence[str],
) -> Iterator[tuple[FindingKind, str, str]]:
    name, meant = display_name(service.name), service.namespace or qualified.get(fold(service.name), DEFAULT_NAMESPACE)
    namespaces = {meta_namespace((row.service.meta,)) for row in rows}
    configured = translation.routes, translation.parts, translation.tcp_routes, translation.subsets
    if rows and meant not in namespaces:
        yield (
            kinds.WRONG_NAMESPACE,
            f"{name} is in the namespace {min(namespaces)}, not in {meant}",
            namespace_advice(name, min(namespaces)),
        )
    elif len(namespaces) > 1 and any(service in settings for settings in configured):
        text = f"{name} has instances in {list_names(namespaces)}, so only callers in {meant} follow this resource"
        yield kinds.SHARED_NAME, text, "other callers reach all instances: give the services different names"
    if older and (effect := _effect_at_older_callers(translation, service, rows)):
        text = f"callers of {name} on {list_names(older)} have an older agent, which {effect}"
        yield kinds.OLDER_CALLER, text, _UPGRADE


def _effect_at_older_callers(translation: Translation, service: ServiceRef, rows: Sequence[ServiceHealth]) -> str:
    """Return how a caller of release 0.2.0 misreads a resource, or "" if it follows it."""
    if any(tls.originates for one in translation.policies.get(service, {}).values() for tls in tls_of(one)):
        return "originates no TLS: what its applications send to an external host stays PLAINTEXT"
    if is_external(service.name):
        return "ignores this resource, and calls external hosts directly"
    if translation.selector:
        return "ignores this resource"
    if service in translation.tcp_routes:
        return "ignores TCP and TLS routes"
    if service in translation.subsets and translation.export_to is not None:
        return "ignores exportTo"
    if any(isinstance(one, PortLevelPolicy) for one in translation.policies.get(service, {}).values()):
        return "ignores portLevelSettings"
    hosts = translation.routes[service].hosts if service in translation.routes else ()
    names_port = any(match.ports for host in hosts for rule in host.rules for match in rule.matches)
    names_port |= any(part.port or part.port_name for part in translation.parts.get(service, ()))
    if names_port and ServicePorts(row.service for row in rows).has_several:
        return "applies the routes of one port to the default port"
    return ""
