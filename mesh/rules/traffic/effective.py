"""The effective configuration of a service: the precedence among resources and Consul's config entries.

| Value | First match wins |
|---|---|
| protocol | service-defaults; proxy-defaults, if `auto` or without service-defaults; http for resources; tcp |
| routes | VirtualService; HTTPRoute and GRPCRoute; service-traffic; service-router and service-splitter |
| TCP and TLS routes | those for some callers, then those for all. Of each, VirtualService; TCPRoute and TLSRoute |
| a subset | DestinationRule; service-resolver; the instances whose `version` is the subset's name |
| a target's policy | a DestinationRule with a selector; service-traffic; the DestinationRule's subset; its own |

The result depends on the caller's namespace, because a resource can be limited to some callers.
An external host without routes or a DestinationRule of its own has those of its ServiceEntry, or of a wildcard.
A DestinationRule is from the first namespace that has a matching one, and there for the most specific host.
`mesh.rules.traffic.host_precedence` orders the namespaces for an external host.
`mesh.rules.traffic.host_routes` limits its routes.
`mesh.rules.effective.workload` has the precedence for the settings of a workload.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

import msgspec

from mesh.model.addresses.ports import AUTO
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS, ConfigEntry
from mesh.model.patterns.match import RouteMatch
from mesh.model.security.workload_identity import DEFAULT_NAMESPACE
from mesh.names import ServiceRef, fold
from mesh.proxy_settings import ProxySettings, keeps_default
from mesh.rules.traffic.client_tls import BackendTls
from mesh.rules.traffic.entries.defaults import ClusterDefaults, ProxyDefaults, ServiceDefaults
from mesh.rules.traffic.entries.routing import ServiceResolver
from mesh.rules.traffic.external_hosts import ANY_HOST, display_name, is_external
from mesh.rules.traffic.fields import Table
from mesh.rules.traffic.host_precedence import defining_namespace, keeping_tls, verifying
from mesh.rules.traffic.neutral import SERVICE_TRAFFIC, ServiceTraffic, TargetPolicy, service_traffic
from mesh.rules.traffic.route import DirectResponse, Forward, RouteTable, Rule, VirtualHost, WeightedTarget
from mesh.rules.traffic.service_resources import (
    DestinationSet,
    ExportTo,
    RouteSet,
    SelectedPolicy,
    ServiceResources,
    Subset,
    TcpRouteSet,
    parse_service,
    service_label,
)
from mesh.rules.traffic.shift import Shift
from mesh.rules.traffic.sources import Source, Sourced, entry_source
lazy from mesh.rules.traffic.host_routes import AnyRoutes, HostCalls, sources_of

EntryKey = tuple[str, str]  # kind and case-folded name
Entries = Mapping[EntryKey, ConfigEntry]

ANY_NAMESPACE = ""  # the namespace of a caller that no resource singles out
_HTTP_LIKE = ("http", "http2", "grpc")


def is_http_like(protocol: str) -> bool:
    """Return whether every connection with this protocol carries HTTP."""
    return protocol in _HTTP_LIKE


def may_carry_http(protocol: str) -> bool:
    """Return whether the protocol supports routers, splitters and L7 intentions."""
    return protocol == AUTO or protocol in _HTTP_LIKE


@dataclass(frozen=True, eq=False)
class TrafficConfig:
    """The configuration of all services, as callers in `caller_namespace` see it.

    `entries` are Consul's config entries as they are stored. `resources` is by case-folded service name, with one item
    for each namespace in which resources refer to that name.
    """

    entries: Entries = field(default_factory=dict)
    resources: Mapping[str, tuple[ServiceResources, ...]] = field(default_factory=dict)
    caller_namespace: str = ANY_NAMESPACE

    def seen_from(self, namespace: str) -> Self:
        """Return the configuration for callers in a namespace."""
        return self if namespace == self.caller_namespace else replace(self, caller_namespace=namespace)

    def service(self, label: str) -> ServiceConfig:
        """Return the configuration of a service, given as `name` or as a target's `namespace/name`."""
        service = parse_service(label)
        for found in self.resources.get(fold(service.name), ()):
            if fold(found.service.namespace) == fold(service.namespace):
                return ServiceConfig(service, found, self)
        defaults = (
            () if is_external(label) else self.resources.get(ANY_HOST, ())
        )  # see `mesh.rules.effective.wildcards`
        by_namespace = {one.service.namespace: one.inherited for one in defaults}
        inherited = by_namespace.get(fold(service.namespace) or DEFAULT_NAMESPACE, by_namespace.get("", ()))
        return ServiceConfig(ServiceRef(label), ServiceResources(ServiceRef(label), inherited=inherited), self)

    def caller_namespaces(self, names: Iterable[str]) -> list[str]:
        """Return ANY_NAMESPACE and each namespace whose callers may see one of these services differently."""
        found = {ANY_NAMESPACE}
        for name in names:
            named = self.resources.get(fold(name), ())
            if any(one.is_shared for one in named):
                found.update(one.service.namespace for one in named)
            for one in named:
                found.update(namespace for routes in one.route_sets for namespace in routes.export_to or ())
                found.update(namespace for routes in one.tcp_routes for namespace in routes.export_to or ())
                for rule in one.destinations:
                    found.update(rule.export_to or ())
                    if rule.placement != "service":
                        found.add(rule.source.namespace)
                found.update(_host_callers(one))
        return sorted(found)

    def distinct_views(self, names: Collection[str]) -> Iterator[Self]:
        """Yield the configuration once for each group of namespaces whose callers see the same of these services."""
        named = [one for name in names for one in self.resources.get(fold(name), ())]
        sets: list[RouteSet | TcpRouteSet | DestinationSet] = [item for one in named for item in one.route_sets]
        sets += (item for one in named for item in one.tcp_routes)
        sets += (item for one in named for item in one.destinations)
        special = {one.service.namespace for one in named}
        special.update(one.sources[0].namespace if isinstance(one, RouteSet) else one.source.namespace for one in sets)
        special.update(namespace for one in named for namespace in _host_callers(one))
        groups: dict[object, str] = {}
        for namespace in self.caller_namespaces(names):
            group = namespace if namespace in special else tuple(_is_exported(one.export_to, namespace) for one in sets)
            groups.setdefault(group, namespace)
        return map(self.seen_from, groups.values())

    @cached_property
    def related_names(self) -> Mapping[str, frozenset[str]]:
        """`ServiceResources.related_names` for each service that has resources, by its case-folded label."""
        named = (one for same_name in self.resources.values() for one in same_name)
        return {fold(service_label(one.service)): one.related_names for one in named}


def _host_callers(host: ServiceResources) -> set[str]:
    """Return the namespaces for which another one may define an external host, or have its rule or its routes."""
    if not host.definitions:
        return set()
    rules = [rule for layer in (host, *host.inherited) for rule in layer.destinations]
    namespaces = {*(entry.namespace for entry in host.definitions), *(rule.source.namespace for rule in rules)}
    routes: list[AnyRoutes] = [item for layer in (host, *host.inherited) for item in layer.route_sets]
    routes += (item for layer in (host, *host.inherited) for item in layer.tcp_routes)
    namespaces.update(source.namespace for item in routes for source in sources_of(item))
    exported = [*(entry.export_to for entry in host.definitions), *(rule.export_to for rule in rules)]
    others = {namespace for export_to in exported for namespace in export_to or ()}
    return namespaces | others if len(namespaces | others) > 1 or any(map(_skips_verification, rules)) else set()


def _skips_verification(rule: DestinationSet) -> bool:
    return any(verifying(policy) != policy for policy in rule.policies.values())


def traffic_config(config: Entries | TrafficConfig) -> TrafficConfig:
    """Return the configuration itself, or the configuration that consists only of these config entries."""
    return config if isinstance(config, TrafficConfig) else TrafficConfig(config)


def general_settings(entries: Entries) -> dict[str, Sourced[object]]:
    """Return the proxy settings of the whole mesh: those of proxy-defaults, and otherwise those of cluster-defaults.

    A mesh-wide `tcp` declares no service's protocol, so a port's name or a rule that needs HTTP overrides it. It is
    left out here. Every cluster stores the built-in `auto`, so only a state that is not migrated yet has no protocol.
    """
    found: dict[str, Sourced[object]] = {}
    for entry in filter(None, (entries.get(CLUSTER_DEFAULTS), entries.get(PROXY_DEFAULTS))):
        given = general_config(entry).items()
        found |= {
            key: Sourced(x, entry_source(entry)) for key, x in given if key not in found or not keeps_default(key, x)
        }
    protocol = found.get(ProxySettings.protocol.key)
    if protocol and str(protocol.value).lower() == "tcp":
        del found[ProxySettings.protocol.key]
    return found


def general_config(entry: ConfigEntry) -> Mapping[str, object]:
    """Return the `Config` of a proxy-defaults or cluster-defaults entry."""
    return (ClusterDefaults if entry.key == CLUSTER_DEFAULTS else ProxyDefaults).of(entry).config


def changed_keys[KeyT](before: Mapping[KeyT, object], after: Mapping[KeyT, object]) -> frozenset[KeyT]:
    """Return the keys that were added, changed or removed."""
    changed = (key for key, value in after.items() if (former := before.get(key)) is not value and former != value)
    return frozenset((*changed, *(before.keys() - after.keys())))


class Routes(msgspec.Struct, frozen=True):
    """The routes of a service. `service_ports` is true if their ports are the service's, not the listener's.

    If `uses_router` is true, the rules compiled from the service-router and service-splitter follow those in `table`.
    The first rules of each virtual host come from resources: `origins` has the route set of each.
    """

    table: RouteTable
    sources: tuple[Source, ...]
    service_ports: bool
    uses_router: bool
    origins: tuple[RouteSet, ...] = ()


class ServiceConfig:
    """The effective configuration of one service. A value raises ConfigError if its config entry is invalid."""

    def __init__(self, service: ServiceRef, resources: ServiceResources, config: TrafficConfig) -> None:
        self.service = service
        self.resources = resources
        self._config = config

    def entry(self, kind: str) -> ConfigEntry | None:
        """Return the service's stored config entry of this kind."""
        if self.service.namespace and kind in ("service-router", "service-splitter"):
            return None  # they route to the instances of all namespaces
        return self._config.entries.get((kind, fold(self.service.name)))

    def body(self, kind: str) -> Table:
        """Return the body of the service's config entry of this kind, which is empty if there is none."""
        entry = self.entry(kind)
        return Table(entry.body if entry else None, f"{kind} {entry.name if entry else self.service.name}")

    @property
    def defaults(self) -> ServiceDefaults:
        """The service's service-defaults."""
        return ServiceDefaults.of(self.entry("service-defaults"))

    @property
    def resolver(self) -> ServiceResolver:
        """The service's service-resolver."""
        return ServiceResolver.of(self.entry("service-resolver")).checked(deep=False)

    @cached_property
    def protocol(self) -> Sourced[str]:
        """The protocol of calls to the service."""
        own = self.entry("service-defaults")
        if own and (declared := ServiceDefaults.of(own).protocol):
            return Sourced(declared.lower(), entry_source(own))
        general = general_settings(self._config.entries).get(ProxySettings.protocol.key)
        if (
            general
            and isinstance(general.value, str)
            and (declared := general.value.lower())
            and (not own or declared == AUTO)
        ):
            return Sourced(declared, general.source)
        return Sourced("http", self.resources.needs_http) if self.resources.needs_http else Sourced("tcp")

    @property
    def is_protocol_implied(self) -> bool:
        """True if the protocol is http only because a resource needs that."""
        return self.resources.needs_http is not None and self.protocol.source == self.resources.needs_http

    @cached_property
    def routes(self) -> Routes:
        """The routes that apply to the caller's requests."""
        chosen: list[RouteSet] = []
        rules: list[Rule] = []
        origins: list[RouteSet] = []
        for one in self._route_sets():
            chosen.append(one)
            rules += (rule for host in one.table.hosts for rule in host.rules)
            guard = _end_of_routes(one.table)
            rules += guard or ()
            origins += [one] * (len(rules) - len(origins))
            if guard is None:
                host = msgspec.structs.replace(one.table.hosts[0], rules=tuple(rules))
                table = msgspec.structs.replace(one.table, hosts=(host,))
                return Routes(table, _sources(chosen), service_ports=True, uses_router=False, origins=tuple(origins))
        table = self._traffic.routes
        uses_router = not table.hosts
        kinds = ("service-router", "service-splitter") if uses_router else (SERVICE_TRAFFIC,)
        sources = (*_sources(chosen), *(entry_source(entry) for kind in kinds if (entry := self.entry(kind))))
        if rules:
            table = prepend_rules(table, rules, service_label(self.service))
        return Routes(table, sources, service_ports=bool(chosen), uses_router=uses_router, origins=tuple(origins))

    @cached_property
    def tcp_routes(self) -> tuple[TcpRouteSet, ...]:
        """The TCP and TLS routes that the caller can see, in order of precedence. Private routes come first."""
        caller = self._config.caller_namespace
        layers = (layer.tcp_routes for layer in self._route_layers)
        found = next((routes for routes in layers if any(_is_exported(x.export_to, caller) for x in routes)), ())
        if self.resources.is_shared:
            local = self._config.service(service_label(ServiceRef(self.service.name, caller)))
            found = local.resources.tcp_routes

        def rank(one: TcpRouteSet) -> tuple[bool, ...]:
            is_public = one.export_to is None
            return is_public, one.source.kind != "VirtualService", not is_public and one.source.namespace != caller

        return tuple(sorted((one for one in found if _is_exported(one.export_to, caller)), key=rank))

    @cached_property
    def subsets(self) -> dict[str, Sourced[Subset]]:
        """The subsets by name."""
        found = dict(self.resources.version_subsets)
        if resolver := self.entry("service-resolver"):
            for name, one in self.resolver.subsets.items():
                found[name] = Sourced(Subset(one.checked().filter, one.only_passing), entry_source(resolver))
        for rule in reversed((*self.destination_rules, *self.displaced_rules)):  # routes may name the latter's subsets
            found.update((name, Sourced(subset, rule.source)) for name, subset in rule.subsets.items())
        return found

    @cached_property
    def policies(self) -> dict[str, Sourced[TargetPolicy]]:
        """The policies for calls to the service on any route, by subset. "" is for the whole service."""
        found = _policies_of(self.destination_rules)
        if self._placed_rules != self.destination_rules:
            found = keeping_tls(found, _policies_of(self._placed_rules))
        if not self.resources.definitions:
            return found
        return {
            subset: Sourced(verifying(policy.value), policy.source) if self._is_foreign(policy.source) else policy
            for subset, policy in found.items()
        }

    @property
    def unverifying_rules(self) -> list[Source]:
        """The other teams' rules that set an external host's TLS, except for their `insecureSkipVerify`."""
        in_effect = {policy.source for policy in self.policies.values()}
        rules = (*self.destination_rules, *self._placed_rules) if self.resources.definitions else ()
        found = (rule.source for rule in rules if rule.source in in_effect and _skips_verification(rule))
        return [*filter(self._is_foreign, dict.fromkeys(found))]

    def _is_foreign(self, source: Source | None) -> bool:
        trusted = self._config.caller_namespace, *self.resources.operator_namespaces
        return source is not None and source.namespace not in trusted

    @property
    def inherits_policies(self) -> bool:
        """True if `policies` come from a rule that does not name the service, such as a wildcard's."""
        return bool(self.resources.inherited) and any(
            rule not in self.resources.destinations for rule in self.destination_rules
        )

    def target_policy(self, name: str, destination: ServiceConfig | None, subset: str) -> Sourced[TargetPolicy] | None:
        """Return the policy for the target `name` of this service's routes, which resolves to a destination's subset.

        `destination` is None for a peer's service.
        """
        own = self.target_overrides.get(fold(name))
        if own is not None or destination is None:
            return own
        return destination.policies.get(subset, destination.policies.get(""))

    @cached_property
    def target_overrides(self) -> dict[str, Sourced[TargetPolicy]]:
        """The policies that the service-traffic entry sets for this service's routes, by case-folded target name."""
        source = Source(SERVICE_TRAFFIC, self.service.name)
        return {fold(name): Sourced(policy, source) for name, policy in self._traffic.targets.items()}

    @property
    def shift(self) -> Sourced[Shift] | None:
        """The traffic shift of the oldest canary."""
        return next(iter(self.resources.shifts), None)

    @property
    def sources(self) -> tuple[Source, ...]:
        """The sources of the routes, the canary, the subsets and the policies."""
        values = (self.shift, *self.subsets.values(), *self.policies.values(), *self.target_overrides.values())
        found = [*self.routes.sources, *(one.source for one in (*self.tcp_routes, *values) if one and one.source)]
        if resolver := self.entry("service-resolver"):
            found.append(entry_source(resolver))
        return tuple(dict.fromkeys(found))

    @cached_property
    def _traffic(self) -> ServiceTraffic:
        entry = self.entry(SERVICE_TRAFFIC)
        if entry is None:
            return ServiceTraffic()
        traffic = service_traffic(entry)
        return ServiceTraffic(targets=traffic.targets) if self.service.namespace else traffic

    def _route_sets(self) -> Iterator[RouteSet]:
        """Yield the routes that the caller can see. VirtualServices come first: private, exported by name, public."""
        caller = self._config.caller_namespace
        if self.resources.is_shared:
            yield from self._routes_in_own_namespace()
        for layer in self._route_layers:
            visible = (one for one in layer.virtual_services if _is_exported(one.export_to, caller))
            yield from sorted(visible, key=lambda x: 2 if x.export_to is None else x.sources[0].namespace != caller)
            if (gateway := layer.gateway_routes) and _is_exported(gateway.export_to, caller):
                yield gateway

    @property
    def _layers(self) -> tuple[ServiceResources, ...]:
        return (self.resources, *self.resources.inherited)

    @cached_property
    def _route_layers(self) -> Sequence[ServiceResources]:
        """The layers with only the routes that may apply. A newer entry's are for the callers that use that entry."""
        if not self.resources.definitions:
            return self._layers
        layers = [layer for layer in self._layers if layer.newer_entry_in in ("", self._definer)]
        calls = self.host_calls
        return layers if calls is None else [*map(calls.with_own_routes, layers)]

    @property
    def host_calls(self) -> HostCalls | None:
        """The caller's calls to an external host that has routes."""
        if not self._definer or not any(layer.route_sets or layer.tcp_routes for layer in self._layers):
            return None
        caller = self._config.caller_namespace
        own = (selected for selected in self.selected_policies if selected.source.namespace == caller)
        views = self.policies, *({"": Sourced(selected.policy, selected.source)} for selected in own)
        return HostCalls(host=self.resources, caller=caller, definer=self._definer, views=views)

    @property
    def backend_tls(self) -> tuple[BackendTls, ...]:
        """The settings of the BackendTLSPolicies, which only gateways use."""
        return tuple(one for layer in self._layers for one in layer.backend_tls)

    @property
    def selected_policies(self) -> tuple[SelectedPolicy, ...]:
        """The policies for callers with certain labels. The first that selects a caller replaces all others."""
        found: list[SelectedPolicy] = []
        hiding: set[str] = set()  # the namespaces that have a rule for a more specific host of a mesh service
        for layer in self._layers:
            visible = (policy for policy in layer.selected if policy.source.namespace not in hiding)
            found += (msgspec.structs.replace(policy, is_inherited=layer is not self.resources) for policy in visible)
            if not is_external(self.service.name):
                hiding.update(one.source.namespace for one in layer.destinations)
        return tuple(found)

    def _routes_in_own_namespace(self) -> Iterator[RouteSet]:
        """For a name in several namespaces, route to the service in the caller's namespace if that has resources."""
        label = service_label(ServiceRef(self.service.name, self._config.caller_namespace))
        local = self._config.service(label)
        if local.service.namespace and may_carry_http(self.protocol.value):
            yield from local._route_sets()
            yield RouteSet(prepend_rules(RouteTable(), (forward_all(label),), label), ())

    @cached_property
    def destination_rules(self) -> list[DestinationSet]:
        """The DestinationRules of the first namespace that has any: the caller's, the service's, the root namespace.

        For an external host, the root namespace precedes a team's that defines it, except with its rule for `*`.
        """
        if not self.resources.definitions:
            return self._placed_rules
        is_operators = any(
            entry.is_operators for entry in self.resources.definitions if entry.namespace == self._definer
        )
        specific = [layer for layer in self._layers if layer.service.name != ANY_HOST]
        return (
            self._first_rules(self._is_callers_rule, self._layers)
            or (self._definers_rules if is_operators else [])
            or self._first_rules(self._is_root_rule, specific)
            or self._definers_rules
            or self._first_rules(self._is_root_rule, self._layers)
        )

    @cached_property
    def displaced_rules(self) -> list[DestinationSet]:
        """The rules beside an external host's entries over which another namespace takes precedence."""
        if not self.resources.definitions or self._first_rules(self._is_callers_rule, self._layers):
            return []
        found = {rule.source: rule for rule in (*self._definers_rules, *self._placed_rules)}
        return [rule for rule in found.values() if rule not in self.destination_rules]

    @cached_property
    def _definer(self) -> str:
        return defining_namespace(self.resources.definitions, self._config.caller_namespace)

    @property
    def _definers_rules(self) -> list[DestinationSet]:
        return self._first_rules(lambda rule: rule.source.namespace == self._definer, self._layers)

    @cached_property
    def _placed_rules(self) -> list[DestinationSet]:
        """The rules by `placement`. They apply to a mesh service. An external host keeps only their TLS settings."""
        return (
            self._first_rules(self._is_callers_rule, self._layers)
            or self._first_rules(lambda rule: rule.placement == "service", self._layers)
            or self._first_rules(lambda rule: rule.placement == "root", self._layers)
        )

    def _first_rules(
        self, test: Callable[[DestinationSet], bool], layers: Iterable[ServiceResources]
    ) -> list[DestinationSet]:
        """Return the visible rules that pass a test, from the first layer that has any."""
        caller = self._config.caller_namespace
        for layer in layers:
            if found := [rule for rule in layer.destinations if _is_exported(rule.export_to, caller) and test(rule)]:
                return found
        return []

    def _is_callers_rule(self, rule: DestinationSet) -> bool:
        # A caller in the root namespace does not prefer the rules that are there for the whole mesh.
        caller = self._config.caller_namespace
        return rule.source.namespace == caller and (rule.placement != "root" or rule.export_to == frozenset((caller,)))

    def _is_root_rule(self, rule: DestinationSet) -> bool:
        namespace = rule.source.namespace
        return rule.placement == "root" or any(
            entry.is_root and entry.namespace == namespace for entry in self.resources.definitions
        )


def _policies_of(rules: list[DestinationSet]) -> dict[str, Sourced[TargetPolicy]]:
    found: dict[str, Sourced[TargetPolicy]] = {}
    for rule in reversed(rules):
        for name in rule.subsets:
            found.pop(name, None)  # a newer rule's subset of the same name is ignored, and so is its policy
        found.update((name, Sourced(policy, rule.source)) for name, policy in rule.policies.items())
    return found


def forward_all(target: str) -> Rule:
    """Return the rule that forwards every request to a target."""
    return Rule(Forward((WeightedTarget(target),)), name=display_name(target.rpartition(".")[2]))


def prepend_rules(table: RouteTable, rules: Iterable[Rule], name: str) -> RouteTable:
    """Insert rules at the start of every virtual host. An empty table gets one virtual host, called `name`."""
    first = tuple(rules)
    hosts = table.hosts or (VirtualHost((), name=name),)
    extended = tuple(msgspec.structs.replace(host, rules=(*first, *host.rules)) for host in hosts)
    return msgspec.structs.replace(table, hosts=extended, name=table.name or name)


def _is_exported(export_to: ExportTo, namespace: str) -> bool:
    return export_to is None or namespace in export_to


def _sources(route_sets: Iterable[RouteSet]) -> tuple[Source, ...]:
    return tuple(source for one in route_sets for source in one.sources)


def _end_of_routes(table: RouteTable) -> tuple[Rule, ...] | None:
    """Return the rules to put after a table that names callers or ports in every match, or None for any other table.

    As in Istio, such a table does not exist for other callers and ports, which continue with the next source of routes.
    Those that it names get 404 for a request that matches no rule.
    """
    matches = [match for host in table.hosts for rule in host.rules for match in rule.matches or (RouteMatch(),)]
    callers = dict.fromkeys(
        RouteMatch(ports=one.ports, sources=one.sources, source_metadata=one.source_metadata) for one in matches
    )
    if RouteMatch() in callers:
        return None
    complete = set(matches)
    unmatched = tuple(one for one in callers if one not in complete)
    return (Rule(DirectResponse(404), name=f"{table.name}-no-route", matches=unmatched),) if unmatched else ()
