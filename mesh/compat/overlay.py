"""Adapters for the released functions that represented resources as generated config entries."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import cast

import msgspec
from msgspec.structs import asdict, replace

from mesh.compat.chain import DESTINATION, NAMESPACED, SERVICE_PORTS, SHIFT
from mesh.compat.workload_entries import policy_entries
from mesh.effective import conflicts as current
from mesh.effective.compiler import ConfigCompiler, service_resources
from mesh.effective.config import EffectiveConfig
from mesh.model.config_entry import ConfigEntry
from mesh.model.match import RouteMatch
from mesh.names import fold
from mesh.resources.document import Document
from mesh.resources.gateway_api.http_route import Part
from mesh.resources.names import DEFAULT_NAMESPACE, Namespaces
from mesh.resources.translate import Translation, route_table, translate, translate_or_skip
from mesh.traffic.effective import PROXY_DEFAULTS, Entries, TrafficConfig, forward_all
from mesh.traffic.graph import by_name
from mesh.traffic.neutral import SERVICE_TRAFFIC, TargetPolicy
from mesh.traffic.route import RouteTable, Rule
from mesh.traffic.service_resources import parse_service, service_label
from mesh.traffic.shift import Shift
from mesh.traffic.sources import Source

OF_SERVICES = (SERVICE_TRAFFIC, "service-resolver", "service-defaults")
_TABLES = ("parts", "leads_to", "subsets", "policies", "shifts")


class Meaning(msgspec.Struct, frozen=True):
    """A `Translation` whose keys are strings and whose routes are JSON."""

    routes: Mapping[str, dict[str, object]] = {}
    parts: Mapping[str, tuple[Part, ...]] = {}
    leads_to: Mapping[str, tuple[str, ...]] = {}
    subsets: Mapping[str, Mapping[str, str]] = {}
    policies: Mapping[str, Mapping[str, TargetPolicy]] = {}
    shifts: Mapping[str, Shift] = {}
    http: frozenset[str] = frozenset()

    @property
    def services(self) -> Iterable[str]:
        return {name for table in asdict(self).values() for name in table}


About = Mapping[str, Sequence[tuple[str, Meaning]]]


def _meaning(found: Translation) -> Meaning:
    routes = {}
    for service, table in found.routes.items():
        label, rules = service_label(service), table.hosts[0].rules
        if found.export_to is not None:
            rules = (*only_from(sorted(found.export_to), rules), forward_all(label))
        routes[label] = routes_of(label, rules)
    tables = {name: {service_label(key): one for key, one in getattr(found, name).items()} for name in _TABLES}
    tables["subsets"] = {label: subsets for label, subsets in tables["subsets"].items() if subsets}
    return Meaning(routes, http=frozenset(map(service_label, found.http)), **tables)


def _translation(meaning: Meaning, source: Source) -> Translation:
    routes = {parse_service(label): msgspec.convert(table, RouteTable) for label, table in meaning.routes.items()}
    tables = {name: {parse_service(key): one for key, one in getattr(meaning, name).items()} for name in _TABLES}
    tables["subsets"] = {service: {} for service in tables["policies"]} | tables["subsets"]
    found = Translation(source, routes, http=frozenset(map(parse_service, meaning.http)))
    return replace(found, **tables)


def meaning_of(document: Document, homes: Namespaces | None = None) -> Meaning:
    return _meaning(translate(document, homes))


def sensible(document: Document, homes: Namespaces | None = None) -> Meaning:
    return _meaning(translate_or_skip(document, homes))


def routes_of(service: str, rules: tuple[Rule, ...]) -> dict[str, object]:
    return cast(dict[str, object], msgspec.to_builtins(route_table(parse_service(service), rules)))


def only_from(namespaces: Iterable[str], rules: Iterable[Rule]) -> Iterator[Rule]:
    """Yield the rules, restricted to callers in one of the namespaces."""
    places = [(("namespace", namespace),) for namespace in namespaces]
    for rule in rules if places else ():
        matches = rule.matches or (RouteMatch(),)
        limited = (replace(one, source_metadata=(*one.source_metadata, *place)) for one in matches for place in places)
        yield replace(rule, matches=tuple(limited))


def referred(reference: str) -> tuple[str, str]:
    service = parse_service(reference)
    return service.namespace, service.name


def stored_of(service: str, entries: Entries) -> dict[str, ConfigEntry]:
    keys = [*((kind, fold(parse_service(service).name)) for kind in OF_SERVICES), PROXY_DEFAULTS]
    return {key[0]: entries[key] for key in keys if key in entries}


def entries_of(service: str, meanings: Sequence[Meaning], stored: Mapping[str, ConfigEntry]) -> Iterator[ConfigEntry]:
    reference = parse_service(service)
    name, source = fold(reference.name), Source("", "", reference.namespace or DEFAULT_NAMESPACE)
    resources = service_resources(name, [_translation(one, source) for one in meanings], DEFAULT_NAMESPACE)
    return _generated(service, TrafficConfig(by_name(stored.values()), {name: resources}))


def _generated(label: str, config: TrafficConfig) -> Iterator[ConfigEntry]:
    """Yield the entries that have the effect of a service's resources."""
    service = config.service(label)

    def entry(kind: str, **fields: object) -> ConfigEntry:
        known = service.entry(kind) or ConfigEntry(kind, label)
        return replace(known, name=label, body={**known.body, **fields})

    if service.service.namespace:
        yield ConfigEntry(NAMESPACED, label, {"Namespace": service.service.namespace, "Service": service.service.name})
        yield from (entry(kind) for kind in ("service-resolver", "service-defaults") if service.entry(kind))
    if rules := _rules(label, config):
        traffic = {**service.body(SERVICE_TRAFFIC).table("Traffic").plain(), "routes": routes_of(label, rules)}
        yield entry(SERVICE_TRAFFIC, Traffic=traffic, **{SERVICE_PORTS: True})
    if subsets := {name: one for name, one in service.subsets.items() if one.source and one.source.namespace}:
        named = {name: {"Filter": one.value.filter} for name, one in subsets.items()}
        yield entry("service-resolver", Subsets=service.body("service-resolver").table("Subsets").plain() | named)
    if service.shift:
        yield ConfigEntry(SHIFT, label, {"Shift": service.shift.value})
    if service.policies:
        yield ConfigEntry(DESTINATION, label, {"Targets": {name: one.value for name, one in service.policies.items()}})
    if service.is_protocol_implied:
        yield entry("service-defaults", Protocol="http")


def _rules(label: str, config: TrafficConfig) -> tuple[Rule, ...]:
    """Return one list of rules for the callers of all namespaces, or none if no resource has routes."""
    by_namespace = {}
    for namespace in config.caller_namespaces((parse_service(label).name,)):
        routes = config.seen_from(namespace).service(label).routes
        last = (forward_all(label),) if routes.uses_router else ()
        by_namespace[namespace] = (*routes.table.hosts[0].rules, *last) if routes.service_ports else ()
    general = by_namespace.pop("")
    own = [rule for name, rules in by_namespace.items() if rules != general for rule in only_from((name,), rules)]
    return (*own, *(general or (forward_all(label),))) if own else general


def scattered_entries(references: Mapping[str, Entries], stored: Entries) -> Iterator[ConfigEntry]:
    name = parse_service(next(iter(references))).name
    services = [TrafficConfig(_unqualified(made, name)).service(name) for made in references.values()]
    if all(one.protocol.value != "http" for one in services):
        return
    rules: list[Rule] = []
    for label, one in zip(references, services, strict=True):
        hosts = one.routes.table.hosts
        rules += only_from((parse_service(label).namespace,), hosts[0].rules if hosts else (forward_all(label),))
    traffic = {"routes": routes_of(name, (*rules, forward_all(name)))}
    yield ConfigEntry(SERVICE_TRAFFIC, name, {"Traffic": traffic, SERVICE_PORTS: True})
    known = stored_of(name, stored).get("service-defaults") or ConfigEntry("service-defaults", name)
    yield replace(known, body={**known.body, "Protocol": "http"})


def _unqualified(entries: Entries, name: str) -> Entries:
    return {(kind, fold(name)): entry for (kind, _label), entry in entries.items()}


class Overlay:
    """A `ConfigCompiler` whose result is a set of config entries."""

    def __init__(self) -> None:
        self._compiler = ConfigCompiler()
        self._config = EffectiveConfig()

    def over(self, entries: Entries, resources: Iterable[ConfigEntry], homes: Namespaces | None = None) -> Entries:
        return self.effective({**entries, **by_name(resources)}, homes)

    def effective(self, stored: Entries, homes: Namespaces | None = None) -> Entries:
        config = self._config = self._compiler.compile(stored, homes)
        labels = (service_label(one.service) for named in config.resources.values() for one in named)
        generated = by_name(entry for label in labels for entry in _generated(label, config))
        return {**config.entries, **by_name(policy_entries(config.policies, config.entries)), **generated}

    def unread(self, resources: Iterable[ConfigEntry]) -> int:
        return self._compiler.count_new(resources)

    @property
    def meanings(self) -> dict[str, Meaning]:
        return {key: _meaning(one) for key, one in self._config.translations.items()}


def by_service(meanings: Mapping[str, Meaning]) -> About:
    about: dict[str, list[tuple[str, Meaning]]] = {}
    for key, meaning in meanings.items():
        for service in meaning.services:
            about.setdefault(service, []).append((key, meaning))
    return about


def conflicts(key: str, mine: Meaning, about: About, stored: Entries, effective: Entries) -> Iterator[str]:
    def translated(name: str, meaning: Meaning) -> Translation:
        kind, namespace, own = name.split("/", 2)
        return _translation(meaning, Source(kind, own, namespace))

    others = {name: translated(name, one) for service in mine.services for name, one in about[service]}
    names = {fold(parse_service(service).name) for service in mine.services}
    resources = {name: service_resources(name, list(others.values()), DEFAULT_NAMESPACE) for name in names}
    defaults = {name: entry for name, entry in effective.items() if name[0] == "service-defaults"}
    return current.conflicts(translated(key, mine), EffectiveConfig({**stored, **defaults}, resources))
