"""Validation of a change to config entries, resources or intentions against the rest of the configuration.

Two concurrent writes can still produce an invalid state together. Sidecars then keep their previous configuration.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import batched, chain

from agent.cluster.state.backend import Backend
from agent.system.net.addresses import LOOPBACK
from agent.system.tasks.thread_limit import ThreadLimit
from mesh.authz import rule_problems, source_rules
from mesh.errors import ConfigError, Refused, concerning
from mesh.model.catalog import Proxy, Service, Upstream
from mesh.model.config.config_entry import GENERAL_KINDS, RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.intentions.intention import OVERRULED_KEY, Intention
from mesh.model.query import (
    ENTRIES,
    ListConfigEntries,
    ListIntentions,
    ListOverriddenEntries,
    ListServiceHealth,
    ListVirtualIps,
    ReadOptions,
)
from mesh.model.security.ca import CaRoots
from mesh.names import fold
from mesh.proxy_settings import ProxySettings
from mesh.proxyconfig.inputs import HostInputs, SidecarInputs
from mesh.proxyconfig.proxy_defaults import with_defaults
from mesh.proxyconfig.render import render
from mesh.proxyconfig.telemetry.access_logs import log_format_problem
from mesh.proxyconfig.upstreams import CallerContext, UpstreamInputs, UpstreamRender
from mesh.proxyconfig.validation import check_inbound, check_outbound
from mesh.proxyconfig.virtual import namespaces_in
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.effective.config import EffectiveConfig, changes, require_permissive_allowed
from mesh.rules.effective.conflicts import conflicts, entry_conflicts, is_overridable, scope_notes
from mesh.rules.effective.host_conflicts import host_notes
from mesh.rules.effective.http_settings import HttpSetting, new_conflicts
from mesh.rules.resources.document import with_create_index
from mesh.rules.resources.names import Namespaces
from mesh.rules.resources.token_providers import JWT_PROVIDER, providers_in
from mesh.rules.resources.translate import Translation
from mesh.rules.traffic.chain import Chain, ChainTarget, Instances, compile_chain
from mesh.rules.traffic.consul import CHAIN_KINDS
from mesh.rules.traffic.effective import Entries, is_http_like
from mesh.rules.traffic.entries.defaults import ProxyDefaults, ServiceDefaults
from mesh.rules.traffic.expansion import check_chain_sizes
from mesh.rules.traffic.external_hosts import is_external, wildcards_over
from mesh.rules.traffic.gateways import INGRESS, TERMINATING
from mesh.rules.traffic.graph import by_name
from mesh.rules.traffic.graph_change import EXPORTED, ChangeCheck, Key, check_change
from mesh.rules.traffic.neutral import SERVICE_TRAFFIC
from mesh.rules.traffic.ports import PortLevelPolicy
from mesh.rules.traffic.rule_checks import reject_if
from mesh.rules.traffic.service_resources import service_label
from mesh.rules.traffic.sources import entry_source
from mesh.state.replication.overruled_entries import may_lift_restrictions
from mesh.state.validation import intentions_of

DESCRIPTION_MAX = 512  # maximum length of an intention's description
# More entries are processed in a thread: 10,000 take a second, during which a leader would appear to be down.
ENTRIES_AT_ONCE = 200


_LATEST = 2**63  # higher than the index of any stored entry
_compiler = ConfigCompiler()  # shared, so that each resource is translated once
# One thread at a time: several would leave the event loop too little CPU time.
_turn = ThreadLimit(1)
# The kinds that sidecars are rendered from. They are always validated in a thread: one entry can have thousands of
# rules.
_ROUTING = ("service-router", "service-splitter", "service-resolver", SERVICE_TRAFFIC)
_PROPOSED_MAX = 8  # entries in one query
_SERVED = (*_ROUTING, "service-defaults", *GENERAL_KINDS)
_HOST_KINDS = ("ServiceEntry", "DestinationRule")
_KINDS = (*CHAIN_KINDS, INGRESS, TERMINATING, EXPORTED)
_WITH_CONDITIONS = ListIntentions(without_plain=True)  # the others depend on no protocol and no JWT provider


async def offload[ResultT](entries: Entries, compute: Callable[[], ResultT], *, rows: int = 0) -> ResultT:
    """Run a computation over these entries and `rows` catalog rows, in a thread if there are many."""
    if len(entries) + rows <= ENTRIES_AT_ONCE:
        return compute()
    return await _turn.run(compute)


def _check_entry_served(key: Key, config: EffectiveConfig, datacenter: str) -> None:
    """Raise ConfigError if workers would reject a config entry, and with it every later change of endpoints."""
    kind, service = key
    overrides = ServiceDefaults.of(config.entries[key]).upstream_config.overrides if kind == "service-defaults" else ()
    called = (service, *(one.name for one in overrides))
    alone = EffectiveConfig({key: config.entries[key]})
    _check_served(service, called, alone, config if kind in _ROUTING else alone, datacenter)
    logs = ProxyDefaults.of(config.entries[key] if kind == "proxy-defaults" else None).access_logs
    problem = log_format_problem(logs.text_format, logs.json_format)
    reject_if(problem, f"{logs.where}: {problem}")


def _check_resources_served(
    names: Iterable[str], config: EffectiveConfig, change: ChangeCheck, datacenter: str
) -> None:
    """Raise ConfigError if workers would reject what resources specify for these services, for any caller."""
    here = _example_sidecar("example", {}, EffectiveConfig(), datacenter).surroundings
    checked: set[Hashable] = set()
    for name in sorted(names):
        for found in config.resources.get(name, ()):
            label = service_label(found.service)
            if (found.route_sets or found.destinations or found.shifts) and (
                key := change.chain_key(label)
            ) not in checked:
                checked.add(key)
                with concerning(name):
                    for view in config.distinct_views((name,)):
                        compiled = change.chain(label, view)
                        upstream = UpstreamRender(
                            _as_http(compiled.service), UpstreamInputs(compiled), compiled, here, []
                        )
                        check_outbound(upstream.listener(LOOPBACK, 1))


def _check_policies_served(rule: Translation, datacenter: str) -> None:
    """Raise ConfigError if workers would reject a DestinationRule's policy for any subset or port, used or not."""
    here = CallerContext(datacenter, "example", None)
    for service, by_subset in rule.policies.items():
        for subset, general in by_subset.items():
            target = ChainTarget(f"{subset}.{service.name}".lstrip("."), (Instances(service.name),))
            by_port = general.by_port if isinstance(general, PortLevelPolicy) else {}
            for port, policy in ((0, general), *by_port.items()):
                alone = Chain(service.name, "http", target, policies={fold(target.name): policy})
                upstream = UpstreamRender(Upstream(service.name), UpstreamInputs(alone), alone, here, [])
                try:
                    check_outbound(upstream.listener(LOOPBACK, 1))
                except ConfigError as error:
                    where = f"portLevelSettings of port {port}: " if port else ""
                    raise ConfigError(f"{rule.source}: {where}{error}") from None


def _check_served(
    service: str, called: Sequence[str], own: EffectiveConfig, known: EffectiveConfig, datacenter: str
) -> None:
    """Render and validate a sidecar of `service` that has the settings in `own` and the chains in `known`."""
    upstreams = {name: UpstreamInputs(compile_chain(name, known, datacenter=datacenter)) for name in called}
    config = render(_example_sidecar(service, upstreams, own, datacenter)).config
    if config.inbound is not None:
        check_inbound(config.inbound)
    for listener in config.outbound:
        check_outbound(listener)


def _example_sidecar(
    service: str, upstreams: Mapping[str, UpstreamInputs], own: EffectiveConfig, datacenter: str
) -> SidecarInputs:
    proxy = Proxy(service, upstreams=tuple(map(_as_http, upstreams)))
    return SidecarInputs(
        host=HostInputs(datacenter, LOOPBACK, default_allow=False),
        service=Service("sidecar", "sidecar", port=1, proxy=with_defaults(proxy, own)),
        application_port=1,
        roots=CaRoots(),
        certificate_chain_pem="",
        private_key_pem="",
        intentions=(),
        config=own,
        upstreams=upstreams,
    )


def _as_http(service: str) -> Upstream:
    """Return an upstream whose routes are validated regardless of the service's current protocol."""
    return Upstream(service, local_bind_port=1, config={ProxySettings.protocol.key: "http"})


async def check_chains(backend: Backend, key: Key, entry: ConfigEntry | None, *, datacenter: str) -> None:
    """Raise Refused if writing `entry`, or deleting `key` if it is None, breaks a chain, a gateway or an intention."""
    if entry is None:
        entry = (await uncovered_entries(backend, {(key[0], fold(key[1]))})).get((key[0], fold(key[1])))
    if key[0] == JWT_PROVIDER and entry is None:
        _check_unused((await backend.read(_WITH_CONDITIONS, ReadOptions())).value, key[1])
    if key[0] not in _KINDS:
        return
    key = key[0], fold(key[1])
    stored = await stored_entries(backend)
    wanted = {other: one for other, one in stored.items() if other != key}
    if entry is not None:
        wanted[key] = entry
        _require_small_chains((key,), stored, wanted)
    rules = (await backend.read(_WITH_CONDITIONS, ReadOptions())).value
    await _check(backend, key, stored, wanted, rules, datacenter)


async def override_notices(backend: Backend, entry: ConfigEntry) -> list[str]:
    """Return a notice for each part of a config entry that the stored configuration would override."""
    if not is_overridable(entry):
        return []
    wanted = await stored_entries(backend) | {entry.key: entry}
    namespaces = await read_qualified_namespaces(backend)
    with suppress(ConfigError):  # `check_chains` reports it
        return await _turn.run(lambda: [*entry_conflicts(entry, _compiler.compile(wanted, namespaces))])
    return []


async def uncovered_entries(backend: Backend, deleted: Set[Key]) -> dict[Key, ConfigEntry]:
    """Return the primary datacenter's entries that take effect again when these local ones are deleted."""
    overridden = (await backend.read(ListOverriddenEntries(), ReadOptions())).value if deleted else ()
    return {entry.key: entry for entry in overridden if entry.key in deleted}


async def _require_no_weaker(backend: Backend, written: Iterable[ConfigEntry]) -> None:
    """Raise Refused if the servers of a secondary datacenter would, so that a dry run shows it too."""
    for batch in batched(filter(may_lift_restrictions, written), _PROPOSED_MAX, strict=False):
        query = ListOverriddenEntries(proposed=ENTRIES.encode(batch))
        for entry in (await backend.read(query, ReadOptions())).value:
            if reason := entry.meta.get(OVERRULED_KEY):
                raise Refused(reason)


def _needing_http(rules: Iterable[Intention], config: EffectiveConfig) -> list[str]:
    """Return the destinations of L7 intentions, except for the hosts of ServiceEntries that have an HTTP port."""
    hosts = {fold(name) for one in config.policies.outside if is_http_like(one.protocol) for name in one.names}
    named = {rule.destination for rule in rules if rule.permissions}
    return sorted(name for name in named if hosts.isdisjoint((fold(name), *wildcards_over(fold(name)))))


def _check_unused(rules: Iterable[Intention], provider: str) -> None:
    """Raise Refused if an intention requires JWTs from this provider."""
    for rule in rules:
        if fold(provider) in map(fold, providers_in(source_rules((rule,)))):
            raise Refused(
                f"{JWT_PROVIDER} {provider} cannot be deleted: the intentions of {rule.destination} require its JWTs"
            )


def _concerns_hosts(resource: Translation) -> bool:
    return resource.source.kind in _HOST_KINDS or any(is_external(service.name) for service in resource.services)


async def check_apply(
    backend: Backend, written: Iterable[ConfigEntry], deleted: Iterable[Key], *, datacenter: str
) -> dict[str, tuple[str, ...]]:
    """Validate changes that are applied together, as `check_chains` does.

    Return the notes by a resource's key, or by a config entry's kind and name.
    """
    stored, written = await stored_entries(backend), tuple(written)
    gone = {(kind, fold(name)) for kind, name in deleted}
    new = await uncovered_entries(backend, gone) | proposed_entries(written, stored)
    gone -= new.keys()
    wanted = {key: entry for key, entry in stored.items() if key not in gone} | new
    stored_rules = (await backend.read(_WITH_CONDITIONS, ReadOptions())).value
    if any(entry.is_replicated for entry in stored.values()) or any(rule.is_replicated for rule in stored_rules):
        await _require_no_weaker(backend, written)
    entries = [key for key in (*gone, *new) if key[0] in _KINDS]
    namespaces = await read_qualified_namespaces(backend)

    replaced = {name for kind, name in (*gone, *new) if kind == SERVICE_INTENTIONS}

    def check() -> tuple[dict[str, tuple[str, ...]], EffectiveConfig, list[HttpSetting]]:
        written_rules = [intentions_of(entry) for entry in new.values() if entry.kind == SERVICE_INTENTIONS]
        rules = [*(rule for rule in stored_rules if fold(rule.destination) not in replaced), *chain(*written_rules)]
        before, after = _compiler.compile(stored, namespaces), _compiler.compile(wanted, namespaces)
        require_permissive_allowed(before, after)
        applied = {entry.name: after.translations[entry.name] for entry in new.values() if entry.kind == RESOURCE}
        notes: dict[str, tuple[str, ...]] = {}
        of_hosts = host_notes(after) if any(map(_concerns_hosts, applied.values())) else {}
        for name, one in applied.items():
            with concerning(fold(name)):
                notes[name] = (*conflicts(one, after), *scope_notes(one, after), *of_hosts.get(one.source, ()))
        http_rules, change = _needing_http(rules, after), ChangeCheck(before, after, datacenter)
        for key in entries:
            with concerning(key[1]):
                change.check_entry(key, http_rules)
        for of_service in filter(None, written_rules):
            with concerning(fold(of_service[0].destination)):
                for service in _needing_http(of_service, after):
                    change.check_entry((SERVICE_INTENTIONS, fold(service)), (service,))
                _check_descriptions(of_service)
                _check_permissions(of_service, wanted)
        for kind, name in gone:
            if kind == JWT_PROVIDER:
                _check_unused(rules, name)
        change.check_effects(http_rules)
        for key in entries:
            if key[0] in _SERVED and key in after.entries:
                with concerning(key[1]):
                    _check_entry_served(key, after, datacenter)
                    if overridden := tuple(entry_conflicts(after.entries[key], after)):
                        notes[str(entry_source(after.entries[key]))] = overridden
        for name, one in applied.items():
            with concerning(fold(name)):
                _check_policies_served(one, datacenter)
        _check_resources_served(changes(before, after).services, after, change, datacenter)
        return notes, after, new_conflicts(before, after)

    try:
        notes, after, needing_http = await _turn.run(check)
    except ConfigError as error:
        with concerning(*error.subjects):
            raise Refused(str(error)) from error
    await _require_http_ports(backend, needing_http, after)
    return notes


async def _require_http_ports(backend: Backend, settings: Iterable[HttpSetting], config: EffectiveConfig) -> None:
    """Raise Refused unless the `tcp` service of each setting has registered a port that is HTTP."""
    for setting in settings:
        rows = (await backend.read(ListServiceHealth(setting.service, connect=True), ReadOptions())).value
        if problem := setting.rejection(config, (row.service for row in rows)):
            with concerning(fold(setting.name), fold(setting.service)):
                raise Refused(problem)


async def check_rules(backend: Backend, rules: Iterable[Intention], *, datacenter: str) -> None:
    """Raise Refused if the intentions of one service are invalid, or need a protocol that it lacks."""
    rules = tuple(rules)
    _check_descriptions(rules)
    about_requests = [rule for rule in rules if rule.permissions]
    if not about_requests:
        return
    stored = await stored_entries(backend)
    key = SERVICE_INTENTIONS, fold(about_requests[0].destination)
    await _check(backend, key, stored, stored, about_requests, datacenter)
    await offload({}, partial(_check_permissions, about_requests, stored), rows=len(about_requests))


def _check_descriptions(rules: Iterable[Intention]) -> None:
    for position, rule in enumerate(rules):
        if len(rule.description) > DESCRIPTION_MAX:
            raise Refused(f"Sources[{position}].Description exceeds maximum length {DESCRIPTION_MAX}")


def _check_permissions(rules: Iterable[Intention], stored: Entries) -> None:
    for rule in rules:
        parsed = source_rules((rule,))
        for problem in rule_problems(parsed, http=True, service=rule.destination):
            raise Refused(problem)
        for name in providers_in(parsed):
            if (JWT_PROVIDER, fold(name)) not in stored:
                raise Refused(
                    f"provider specified in intention does not exist. Provider name: {name}; write its {JWT_PROVIDER} "
                    "entry first"
                )


def proposed_entries(written: Iterable[ConfigEntry], stored: Entries) -> dict[Key, ConfigEntry]:
    """Return the entries as they would be stored. A new one is newer than all others, which matters for precedence.

    Raise Refused if they would make a discovery chain too large to compile.
    """
    new = by_name(written)
    _require_small_chains(new, stored, {**stored, **new})
    for key, entry in new.items():
        known = stored.get(key)
        new[key] = with_create_index(entry, _LATEST if known is None or known.is_replicated else known.create_index)
    return new


def _require_small_chains(written: Iterable[Key], stored: Entries, wanted: Entries) -> None:
    try:
        check_chain_sizes(written, stored, wanted)
    except ConfigError as error:
        raise Refused(str(error)) from error


async def stored_entries(backend: Backend, options: ReadOptions | None = None) -> dict[Key, ConfigEntry]:
    """Read all config entries and resources that affect traffic."""
    options = options or ReadOptions()
    entries = await entries_of_kinds(backend, (*_KINDS, "mesh", JWT_PROVIDER), options)
    return entries | by_name((await backend.read(ListConfigEntries(RESOURCE), options)).value)


async def entries_of_kinds(backend: Backend, kinds: tuple[str, ...], options: ReadOptions) -> dict[Key, ConfigEntry]:
    """Read the config entries of several kinds, other than intentions."""
    return by_name((await backend.read(ListConfigEntries("", kinds), options)).value)


async def read_qualified_namespaces(backend: Backend) -> Namespaces:
    """Read the namespaces of the mesh services that have qualified names."""
    return namespaces_in((await backend.read(ListVirtualIps(with_addresses=True), ReadOptions())).value)


async def _check(
    backend: Backend, key: Key, stored: Entries, wanted: Entries, rules: Iterable[Intention], datacenter: str
) -> None:
    homes = await read_qualified_namespaces(backend)

    def check() -> tuple[EffectiveConfig, list[HttpSetting]]:
        before, after = _compiler.compile(stored, homes), _compiler.compile(wanted, homes)
        check_change(key, before, after, http_rules=_needing_http(rules, after), datacenter=datacenter)
        if key[0] in _SERVED and key in after.entries:
            _check_entry_served(key, after, datacenter)
        return after, new_conflicts(before, after)

    try:
        if len(wanted) <= ENTRIES_AT_ONCE and key[0] not in _SERVED:
            async with _turn.limiter:
                after, needing_http = check()
        else:
            after, needing_http = await _turn.run(check)
    except ConfigError as error:
        raise Refused(str(error)) from error
    await _require_http_ports(backend, needing_http, after)
