"""Conflicts among resources, and between resources and config entries."""

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from mesh.errors import ConfigError
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.patterns.match import RouteMatch
from mesh.names import ServiceRef, fold, is_service_wildcard
from mesh.rules.effective.config import EffectiveConfig
from mesh.rules.effective.telemetry_conflicts import telemetry_conflicts
from mesh.rules.resources.gateway_api.http_route import hides
from mesh.rules.resources.names import DEFAULT_NAMESPACE, ROOT_NAMESPACE
from mesh.rules.resources.translate import Translation
from mesh.rules.traffic.effective import ANY_NAMESPACE, ServiceConfig, may_carry_http
from mesh.rules.traffic.external_hosts import display_name, is_external
from mesh.rules.traffic.host_precedence import defining_namespace
from mesh.rules.traffic.neutral import SERVICE_TRAFFIC, stored_routes
from mesh.rules.traffic.service_resources import DestinationSet, ExportTo, RouteSet, service_label
from mesh.rules.traffic.sources import entry_source

_ROUTE_KINDS: Final = ("service-router", "service-splitter", SERVICE_TRAFFIC)


def conflicts(mine: Translation, config: EffectiveConfig, *, once: bool = False) -> Iterator[str]:
    """Yield a sentence for each resource or entry that this resource overrides, or that overrides it.

    With `once`, a conflict between two resources is reported only for the one that loses. Raise ConfigError if another
    resource configures the same thing for the same callers, or if the service's protocol is not HTTP.
    """
    yield from mine.expansion.problems if mine.expansion else ()
    yield from telemetry_conflicts(mine.source, config.policies)
    for service in sorted(mine.services):
        label, resources = service_label(service), config.service(service_label(service)).resources
        for rivals in (resources.virtual_services, resources.destinations):
            _require_unique(mine, service, rivals, once=once)
        if service in mine.subsets:
            yield from _subset_conflicts(mine, service, resources.destinations)
        if service in mine.routes and resources.gateway_routes and not once:
            yield from (
                f"this resource overrides {other} for {display_name(label)}"
                for other in resources.gateway_routes.sources
            )
        if service in mine.tcp_routes:
            yield from _tcp_conflicts(mine, label, config, once=once)
        if service in mine.parts:
            public = (one.sources[0] for one in resources.virtual_services if one.export_to is None)
            yield from (
                f"this resource is ignored for {display_name(label)} because {other} overrides it" for other in public
            )
            yield from _route_kind_conflicts(mine, service, config, once=once)
    for service in (*mine.routes, *mine.parts):
        for kind in _ROUTE_KINDS:
            entry = config.entries.get((kind, fold(service_label(service))))
            if entry and _has_routes(entry):
                yield f"this resource overrides the routes in the {kind} of {service.name}"
    for label in sorted(map(service_label, mine.http)):
        protocol = config.service(label).protocol.value
        if not may_carry_http(protocol):
            raise ConfigError(
                f"{mine.source}: {label} has protocol {protocol}, so HTTP routing rules cannot apply; "
                "set Protocol to http in its service-defaults"
            )


def _has_routes(entry: ConfigEntry) -> bool:
    return entry.kind in _ROUTE_KINDS and (entry.kind != SERVICE_TRAFFIC or "hosts" in stored_routes(entry))


def is_overridable(entry: ConfigEntry) -> bool:
    """Return whether `entry_conflicts` can find anything for a config entry."""
    return entry.kind == "service-resolver" or _has_routes(entry)


def entry_conflicts(entry: ConfigEntry, config: EffectiveConfig) -> Iterator[str]:
    """Yield a sentence for each part of a config entry that is overridden. `config` must contain the entry.

    Raise ConfigError if the configuration of the entry's service is invalid.
    """
    callers: dict[str, list[str]] = {}
    for namespace in config.caller_namespaces((entry.name,)) if is_overridable(entry) else ():
        service = config.seen_from(namespace).service(entry.name)
        texts = (
            _overridden_resolver(service) if entry.kind == "service-resolver" else _overridden_routes(entry, service)
        )
        for text in dict.fromkeys(texts):
            callers.setdefault(text, []).append(namespace)
    for text, namespaces in callers.items():
        yield text if ANY_NAMESPACE in namespaces else f"for callers in {', '.join(namespaces)}, {text}"


def _overridden_routes(entry: ConfigEntry, service: ServiceConfig) -> Iterator[str]:
    sources = service.routes.sources
    is_used = entry_source(entry) in sources
    for source in sources:
        if not is_used:
            yield f"{source} overrides the routes of this entry"
        elif source.kind not in _ROUTE_KINDS:
            yield f"{source} overrides the routes of this entry for the callers and ports that it matches"


def _overridden_resolver(service: ServiceConfig) -> Iterator[str]:
    for name in service.resolver.subsets:
        if (source := service.subsets[name].source) and source.kind != "service-resolver":
            yield f"{source} overrides the subset {name} of this entry"
    balancers = {
        subset: policy.source
        for subset, policy in service.policies.items()
        if service.resolver.load_balancer.policy and policy.value.load_balancing and not policy.value.inherit_algorithm
    }
    for subset, source in balancers.items():
        scope = "" if source == balancers.get("") else f" for the subset {subset}"
        yield f"{source} overrides the LoadBalancer of this entry{scope}"


def _subset_conflicts(mine: Translation, service: ServiceRef, rules: tuple[DestinationSet, ...]) -> Iterator[str]:
    """Yield a sentence for each subset that an older DestinationRule defines. Raise ConfigError if merging fails."""
    rules = tuple(one for one in rules if one.source.namespace == mine.source.namespace)
    if problem := next((one.problem for one in rules if one.problem), ""):
        raise ConfigError(problem)
    for other in takewhile(lambda one: one.source != mine.source, rules):
        if _share_callers(mine.export_to, other.export_to):
            for name in sorted(other.subsets.keys() & mine.subsets[service].keys()):
                yield f"the subset {name} is ignored because {other.source} defines it too"


def _tcp_conflicts(mine: Translation, label: str, config: EffectiveConfig, *, once: bool) -> Iterator[str]:
    """Yield a sentence for each resource that takes all of this one's connections. `mesh analyze` checks each rule."""
    ordered = () if once else config.seen_from(mine.source.namespace).service(label).tcp_routes
    own = [one for one in ordered if one.source == mine.source]
    wanted = {name for one in own for rule in one.rules for name in rule.server_names or ("",)}
    for other in takewhile(lambda one: one.source != mine.source, ordered) if own else ():
        complete = (rule for rule in other.rules if not rule.matches or RouteMatch() in rule.matches)
        taken = {name for rule in complete for name in rule.server_names or ("",)}
        if wanted <= taken and all(other.export_to in (None, one.export_to) for one in own):
            yield f"its TCP and TLS rules are ignored for {display_name(label)} because {other.source} overrides them"


def _share_callers(one: ExportTo, other: ExportTo) -> bool:
    return one is None or other is None or not one.isdisjoint(other)


def _route_kind_conflicts(
    mine: Translation, service: ServiceRef, config: EffectiveConfig, *, once: bool
) -> Iterator[str]:
    """Yield a sentence for each route of the other kind on the same port: GRPCRoutes replace HTTPRoutes."""
    label, parts = service_label(service), mine.parts[service]
    routes = config.service(label).resources.gateway_routes
    for source in routes.sources if routes else ():
        if source.kind != mine.source.kind:
            others = config.translations[f"{source.kind}/{source.namespace}/{source.name}"].parts.get(service, ())
            if hides(others, parts):
                yield f"this resource is ignored for {display_name(label)} on the ports of {source}, which overrides it"
            elif hides(parts, others) and not once:
                yield f"this resource overrides {source} for {display_name(label)}"


def _require_unique(
    mine: Translation, service: ServiceRef, rivals: tuple[RouteSet | DestinationSet, ...], *, once: bool
) -> None:
    """Raise ConfigError if one of `rivals`, the oldest first, has the same precedence for one of the same callers."""
    for other in rivals:
        source = other.sources[0] if isinstance(other, RouteSet) else other.source
        if source == mine.source:
            if once:
                return  # the older of two duplicates wins
            continue
        if isinstance(other, RouteSet):
            mine_ranked = _ranked_callers(mine.source.namespace, mine.export_to)
            others_ranked = _ranked_callers(source.namespace, other.export_to)
            is_duplicate = service in mine.routes and not mine_ranked.isdisjoint(others_ranked)
        else:
            is_duplicate = (
                source.namespace == mine.source.namespace
                and not mine.selector
                and not other.policies.keys().isdisjoint(mine.policies.get(service, ()))
                and _share_callers(mine.export_to, other.export_to)
            )
        if is_duplicate:
            raise ConfigError(
                f"{mine.source}: {source} already configures this for {display_name(service_label(service))}; "
                "merge the two resources"
            )


def _ranked_callers(own: str, export_to: ExportTo) -> set[tuple[str, bool]]:
    """Return the namespaces that a VirtualService is exported to, and for each whether it is the resource's own."""
    return {("*", False)} if export_to is None else {(namespace, namespace == own) for namespace in export_to}


def undefined_hosts(mine: Translation, config: EffectiveConfig) -> Iterator[str]:
    """Yield a sentence for each external host in a resource that no ServiceEntry has."""
    for service in sorted(one for one in mine.services if is_external(one.name)):
        is_defined = any(one.is_named_by(service.name) for one in config.policies.outside)
        host = display_name(service.name)
        if not (is_defined or is_service_wildcard(host) or host in mine.published):
            yield f"no ServiceEntry defines {host}, and it is not the name of a mesh service"


def scope_notes(mine: Translation, config: EffectiveConfig) -> Iterator[str]:
    """Yield a note for each host that no ServiceEntry has, and if a DestinationRule misses some of the callers."""
    namespace = mine.source.namespace
    yield from undefined_hosts(mine, config)
    for service in mine.subsets if not mine.selector else ():
        own_namespace = service.namespace or config.homes.get(fold(service.name), DEFAULT_NAMESPACE)
        if is_service_wildcard(host := display_name(service.name)):
            if namespace != ROOT_NAMESPACE and host != f"*.{namespace}.svc.cluster.local":
                yield f"for the services of other namespaces, this resource applies only to callers in {namespace}"
            continue
        if is_external(service.name):
            definitions = config.service(service_label(service)).resources.definitions
            own_namespace = defining_namespace(definitions, ANY_NAMESPACE) or _entry_namespace(mine, service, config)
        if namespace not in (own_namespace, ROOT_NAMESPACE):
            yield (
                f"this resource applies only to callers in {namespace}: {display_name(service.name)} is in another "
                f"namespace"
            )


def _entry_namespace(rule: Translation, host: ServiceRef, config: EffectiveConfig) -> str:
    """Return the namespace of an entry that overlaps with a rule's host, preferring the rule's own."""
    found = {entry.namespace for entry in config.policies.outside if entry.is_named_by(host.name)}
    return rule.source.namespace if rule.source.namespace in found else min(found, default=rule.source.namespace)
