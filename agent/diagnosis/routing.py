"""A service's effective routes, subsets and policies for display, each with the source that set it."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, TypedDict

import msgspec
from msgspec.structs import replace

from mesh.errors import ConfigError
from mesh.model.catalog import TERMINATING_KIND
from mesh.model.check import ServiceHealth
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.patterns.match import RouteMatch
from mesh.names import fold
from mesh.proxy.workers.description import (
    describe_action,
    describe_extras,
    describe_match,
    describe_rewrites,
    describe_tcp_action,
)
from mesh.proxy_settings import ProxySettings
from mesh.proxyconfig.port_routes import called_protocol
from mesh.proxyconfig.targets.endpoints import matching_instances
from mesh.rules.resources.names import labels_in_filter, spellings
from mesh.rules.traffic.chain import Chain, ChainTarget, Instances, TracedChain, trace_chain
from mesh.rules.traffic.effective import ServiceConfig, TrafficConfig, forward_all, general_config, may_carry_http
from mesh.rules.traffic.neutral import TargetPolicy, target_names
from mesh.rules.traffic.ports import PortLevelPolicy, ServicePorts
from mesh.rules.traffic.route import Forward, Rule, WeightedTarget
from mesh.rules.traffic.service_resources import parse_target
from mesh.rules.traffic.sources import Source, entry_source
from mesh.rules.traffic.tcp_route import TcpRule, tcp_target_names


class ConfigSource(TypedDict):
    """The resource or config entry that set a value."""

    Kind: Annotated[str, "The kind of the resource or config entry"]
    Namespace: Annotated[str, "The resource's namespace; empty for a config entry"]
    Name: str


class RouteShare(TypedDict):
    """A target's share of a route's traffic."""

    Target: Annotated[str, "The target: `service` or `subset.service`"]
    Port: Annotated[int, "The port of the target; 0 for the port that corresponds to the one that was called"]
    Percent: Annotated[float, "The configured share of the route's traffic"]


class EffectiveRoute(TypedDict):
    """A routing rule in effect."""

    Name: str
    Matches: Annotated[
        list[str], "The conditions in words, of which one must match; empty if the route matches everything"
    ]
    Action: Annotated[str, "The route's action in words"]
    Destinations: Annotated[
        list[RouteShare], "The targets that the route forwards to; empty for a redirect or a direct response"
    ]
    Settings: Annotated[list[str], "The settings in words; defaults are omitted"]
    Sources: Annotated[list[ConfigSource], "The resources and config entries that set this; empty for a default"]


class EffectiveSubset(TypedDict):
    """A subset of the service's instances."""

    Name: str
    Filter: Annotated[str, "The filter expression that selects the instances"]
    Labels: Annotated[dict[str, str], "The labels that `Filter` stands for; empty if it was written as an expression"]
    OnlyPassing: Annotated[bool, "True if instances with a warning are excluded"]
    Sources: Annotated[list[ConfigSource], "The resources and config entries that set this; empty for a default"]


class EffectivePolicy(TypedDict):
    """The settings that one source specifies for calls to some targets."""

    Targets: Annotated[list[str], "The names of the targets"]
    Settings: Annotated[list[str], "The settings in words; defaults are omitted"]
    Sources: Annotated[list[ConfigSource], "The resources and config entries that set this; empty for a default"]


class EffectivePort(TypedDict):
    """A named port of a service that has several."""

    Name: str
    Numbers: Annotated[list[int], "The port numbers on the instances"]
    Protocol: Annotated[str, "The protocol of the port"]


class Routing(TypedDict):
    """The effective routing configuration of a service."""

    Service: str
    Protocol: Annotated[str, "The protocol of calls to the service"]
    ProtocolSources: Annotated[list[ConfigSource], "The source of the protocol; empty for the default"]
    CallerNamespaces: Annotated[list[str], "The namespaces whose callers may have other routes or policies"]
    Ports: Annotated[list[EffectivePort], "The ports of a service that has several; otherwise empty"]
    Routes: Annotated[
        list[EffectiveRoute], "The routes, in the order of evaluation; empty if only TCP and TLS routes apply"
    ]
    TcpRoutes: Annotated[list[EffectiveRoute], "The TCP and TLS routes, for the ports whose protocol is not HTTP"]
    Subsets: Annotated[list[EffectiveSubset], "The subsets of the service"]
    Policies: Annotated[list[EffectivePolicy], "The settings for calls to the routes' targets"]
    Problems: Annotated[list[str], "The service's subsets that get traffic but have no instances, in words"]


def describe_routing(
    service: str, rows: Sequence[ServiceHealth], config: TrafficConfig, *, caller_namespace: str, datacenter: str
) -> Routing:
    """Describe the routing of calls from a namespace to a service. Raise ConfigError if it does not compile.

    `rows` are the service's instances in the mesh.
    """
    ports = ServicePorts(row.service for row in rows)
    config = config.seen_from(caller_namespace)
    traced, own = trace_chain(service, config, datacenter=datacenter), config.service(service)
    chain = traced.chain
    names = {parse_target(name)[0].name for name in (*target_names(chain.routes), *tcp_target_names(chain.tcp_routes))}
    named = [
        EffectivePort(
            Name=name,
            Numbers=list(port.numbers),
            Protocol=called_protocol(chain, ports, port),
        )
        for name in (ports.names if ports.has_several else ())
        for port in (ports.named(name),)
    ]
    tcp_sources: list[Source | None] = [one.source for one in own.tcp_routes for _rule in one.rules]
    if not tcp_sources and chain.tcp_routes and traced.rule_sources:  # a splitter also divides connections
        tcp_sources += (one for one in traced.rule_sources[0][-1] if one.kind == "service-splitter")
    tcp_sources.append(own.shift.source if own.shift else None)  # a canary can add a last rule
    protocol = called_protocol(chain, ports, ports.default)
    has_http = any(map(may_carry_http, [one["Protocol"] for one in named] or [protocol]))
    routes = list(_routes(traced, own)) if has_http or not chain.tcp_routes else []
    tcp_routes = [describe_tcp_route(rule, source) for rule, source in zip(chain.tcp_routes, tcp_sources, strict=False)]
    return {
        "Service": service,
        "Protocol": protocol,
        "ProtocolSources": _sources((own.protocol.source,)),
        "CallerNamespaces": [one for one in config.caller_namespaces({service, *names}) if one],
        "Ports": named,
        "Routes": routes,
        "TcpRoutes": tcp_routes,
        "Subsets": [
            {
                "Name": name,
                "Filter": one.value.filter,
                "Labels": labels_in_filter(one.value.filter),
                "OnlyPassing": one.value.only_passing,
                "Sources": _sources((one.source,)),
            }
            for name, one in sorted(own.subsets.items())
        ],
        "Policies": _policies(traced, config),
        "Problems": list(_empty_subsets(chain, (*routes, *tcp_routes), rows, datacenter)),
    }


def _empty_subsets(
    chain: Chain, routes: Iterable[EffectiveRoute], rows: Sequence[ServiceHealth], datacenter: str
) -> Iterator[str]:
    """Describe the service's subsets that get traffic, but have neither an instance nor a failover elsewhere."""
    if not rows or any(row.service.kind == TERMINATING_KIND for row in rows):  # a gateway applies the filter itself
        return

    def is_empty(group: Instances) -> bool:
        if group.elsewhere or group.rival_filter is not None or fold(group.service) != fold(chain.service):
            return False
        try:
            return not matching_instances(rows, group.filter, datacenter)
        except ConfigError:
            return True  # as in the proxies

    used = {one["Target"] for route in routes for one in route["Destinations"] if one["Percent"]}
    for target in (chain.target, *chain.targets):
        if target.name in used and (subset := parse_target(target.name)[1]) and all(map(is_empty, target.instances)):
            yield f"the subset {subset} of {chain.service} has no instances"


def destination_services(found: Routing) -> list[str]:
    """Return the names of the services that the routes forward to, or that they may mean."""
    targets = (one["Target"] for route in (*found["Routes"], *found["TcpRoutes"]) for one in route["Destinations"])
    return list(dict.fromkeys(name for target in targets for name in spellings(parse_target(target)[0])))


def _routes(traced: TracedChain, own: ServiceConfig) -> Iterator[EffectiveRoute]:
    """Yield the rules of each virtual host in order, up to the first one that matches every request."""
    chain = traced.chain
    resolver = (
        _resolver(own) if fold(chain.target.name) != fold(chain.service) else None
    )  # it redirects, or has a default subset
    if not chain.routes.hosts:
        yield describe_route(forward_all(chain.target.name), "", (resolver,))
    for host, sources in zip(chain.routes.hosts, traced.rule_sources, strict=True):
        domains = "" if host.domains == ("*",) else f"host {','.join(host.domains)}"
        for rule, found in zip(host.rules, sources, strict=True):
            yield describe_route(rule, domains, found or (resolver,))
            if not rule.matches or RouteMatch() in rule.matches:
                break


def describe_route(rule: Rule, host_match: str, sources: Iterable[Source | None]) -> EffectiveRoute:
    """Describe an HTTP rule. `host_match` is a condition that applies to all of its matches, or empty."""
    return {
        "Name": rule.name,
        "Matches": _matches(rule.matches, host_match),
        "Action": describe_action(rule),
        "Destinations": _shares(rule.action.targets if isinstance(rule.action, Forward) else ()),
        "Settings": [*describe_rewrites(rule), *describe_extras(rule)],
        "Sources": _sources(sources),
    }


def describe_tcp_route(rule: TcpRule, source: Source | None) -> EffectiveRoute:
    """Describe a TCP or TLS rule."""
    return {
        "Name": rule.name,
        "Matches": _matches(rule.matches, f"SNI {','.join(rule.server_names)}" if rule.server_names else ""),
        "Action": describe_tcp_action(rule),
        "Destinations": _shares(rule.targets),
        "Settings": [],
        "Sources": _sources((source,)),
    }


def _matches(matches: tuple[RouteMatch, ...], common: str) -> list[str]:
    """Describe a rule's alternative matches. `common` is a condition that applies to all of them, or empty."""
    found = [] if RouteMatch() in matches else [describe_match(one) for one in matches]
    return ([f"{common}, {one}" for one in found] or [common]) if common else found


def _shares(targets: tuple[WeightedTarget, ...]) -> list[RouteShare]:
    total = sum(one.weight for one in targets) or 1
    return [{"Target": one.target, "Port": one.port, "Percent": round(100 * one.weight / total, 2)} for one in targets]


def _policies(traced: TracedChain, config: TrafficConfig) -> list[EffectivePolicy]:
    """Return the settings of the targets that get traffic. Targets with the same settings and source share an item."""
    chain = traced.chain
    used = {*(target_names(chain.routes) or (chain.target.name,)), *tcp_target_names(chain.tcp_routes)}
    found: dict[tuple[Source | None, tuple[str, ...]], list[str]] = {}
    for target in (one for one in (chain.target, *chain.targets) if one.name in used):
        if policy := traced.policies.get(fold(target.name)):
            value = _without_connect_timeout(policy.value) if target.connect_timeout_s else policy.value
            found.setdefault((policy.source, tuple(_settings(value))), []).append(target.name)
        if settings := tuple(_resolver_settings(target, policy.value if policy else None)):
            resolver = _resolver(config.service(target.instances[0].service))
            found.setdefault((resolver, settings), []).append(target.name)
    return [
        {"Targets": targets, "Settings": list(settings), "Sources": _sources((source,))}
        for (source, settings), targets in found.items()
        if settings
    ]


def _without_connect_timeout(policy: TargetPolicy) -> TargetPolicy:
    """Return a policy without the one setting that a service-resolver overrides."""
    if isinstance(policy, PortLevelPolicy):
        policy = replace(policy, by_port={port: _without_connect_timeout(one) for port, one in policy.by_port.items()})
    return replace(policy, connect_timeout_s=0.0)


def _resolver_settings(target: ChainTarget, policy: TargetPolicy | None) -> Iterator[str]:
    """Yield the settings from the target's service-resolver that its policy does not override."""
    if target.connect_timeout_s:
        yield f"connect_timeout_s {target.connect_timeout_s:g}"
    if target.request_timeout_s:
        yield f"request_timeout_s {target.request_timeout_s:g}"
    if target.load_balancing is not None and not (policy and policy.load_balancing):
        yield from _settings(target.load_balancing, "load_balancing.")
    for group in target.instances[1:]:
        yield f"failover to {group.label}" + (f" where {group.filter}" if group.filter else "")


def _settings(value: msgspec.Struct, prefix: str = "") -> Iterator[str]:
    """Yield the fields that differ from their defaults, named as in a service-traffic entry."""
    for field in msgspec.structs.fields(value):
        one, name = getattr(value, field.name), prefix + field.name
        if field.name != "kind" and one == field.default:
            continue
        if isinstance(one, msgspec.Struct):
            yield from tuple(_settings(one, f"{name}.")) or (f"{name} on",)
        elif isinstance(one, tuple) and one and isinstance(one[0], msgspec.Struct):
            for position, item in enumerate(one):
                yield from _settings(item, f"{name}[{position}].")
        elif isinstance(one, dict):  # the policies for single ports
            for port, policy in one.items():
                yield from tuple(_settings(policy, f"port {port}: ")) or (f"port {port}: defaults",)
        else:
            yield f"{name} {_text(one)}"


def _text(value: object) -> str:
    if isinstance(value, tuple):
        return ",".join(map(_text, value))
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _resolver(service: ServiceConfig) -> Source | None:
    entry = service.entry("service-resolver")
    return entry_source(entry) if entry else None


def with_tcp_source(routing: Routing, proxy_defaults: ConfigEntry | None) -> Routing:
    """Name a stored proxy-defaults as the source of the protocol if it sets `tcp`. Proxies get it without that key."""
    if proxy_defaults and ProxySettings(general_config(proxy_defaults)).protocol.lower() == "tcp":
        return routing | {"ProtocolSources": _sources((entry_source(proxy_defaults),))}
    return routing


def _sources(sources: Iterable[Source | None]) -> list[ConfigSource]:
    return [{"Kind": one.kind, "Namespace": one.namespace, "Name": one.name} for one in dict.fromkeys(sources) if one]
