"""The inputs of a dry run: the settings that each observed service's sidecars have, and would have after a change."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import offload, proposed_entries, stored_entries, uncovered_entries
from agent.diagnosis.explain.admission import InboundSidecar
from agent.diagnosis.explain.arrivals import deciding_settings, intentions_after
from agent.diagnosis.implied_intentions import with_implied_for
from agent.diagnosis.located import Located, shared_compiler
from agent.diagnosis.writes.cut_egress import EGRESS_KINDS
from mesh.authz.dry_run import (
    Enforcement,
    EvaluatedEdge,
    ListenerVerdicts,
    Transition,
    evaluate,
    stored_listeners,
)
from mesh.authz.edges import Edge, ObservedListener
from mesh.model.addresses.guarded_ports import guarded_ports
from mesh.model.addresses.workload_ports import direct_port_name, workload_ports
from mesh.model.catalog import Service
from mesh.model.config.config_entry import GENERAL_KINDS, PROXY_DEFAULTS, RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.intentions.intention import WILDCARD, Intention, is_audit, split_source
from mesh.model.intentions.pairs import PairRow
from mesh.model.query import GetConfigEntry, ListIntentions, ReadOptions
from mesh.model.security.workload_identity import caller_identity
from mesh.names import ServiceRef, fold
from mesh.rules.effective.config import EffectiveConfig
from mesh.rules.effective.workload import MESH_ENTRY
from mesh.rules.resources.document import MESH_CONFIG
from mesh.rules.resources.token_providers import JWT_PROVIDER
from mesh.rules.traffic.effective import Entries
from mesh.rules.traffic.entries.security import ServiceIntentions
from mesh.state.replication.overruled_intentions import under_primary
from mesh.state.tables.intentions import pair_key
from mesh.state.validation import intentions_of

_DEFAULTS_KINDS = ("service-defaults", *GENERAL_KINDS)
_EVALUATED_KINDS = (
    *_DEFAULTS_KINDS,
    SERVICE_INTENTIONS,
    "AuthorizationPolicy",
    "PeerAuthentication",
    "RequestAuthentication",
)
# The others define providers and the rules for paths, and have further effects that a dry run does not evaluate.
_DECIDING_KINDS = (*_EVALUATED_KINDS, MESH_CONFIG, JWT_PROVIDER, MESH_ENTRY[0])


class Proposal(NamedTuple):
    """The config entries and resources that would be written and deleted.

    With `enforce`, audit mode ends for the destinations of the proposed intentions, or for all if there are none.
    """

    written: Sequence[ConfigEntry] = ()
    deleted: Sequence[ConfigEntry] = ()
    enforce: bool = False
    keeps_labels: bool = True  # unlike `mesh apply`, /v1/config also replaces the intentions of containers' labels
    single: Intention | None = None  # written alone; without an action and permissions, it is deleted
    restored: Sequence[Intention] | None = None  # of a restore, which replaces all intentions

    @property
    def destinations(self) -> list[str]:
        """The services whose intentions are replaced or deleted."""
        return [one.name for one in (*self.written, *self.deleted) if one.kind == SERVICE_INTENTIONS]

    @property
    def intentions(self) -> list[Intention]:
        """The intentions that are written. Raises Refused if they are invalid."""
        return [
            replace(rule, audit=is_audit(entry.meta, rule.source))
            for entry in self.written
            if entry.kind == SERVICE_INTENTIONS and ServiceIntentions.of(entry).sources
            for rule in intentions_of(entry)
        ]

    @property
    def affected(self) -> list[str]:
        """The only services that the proposal can affect, or none if it can affect all."""
        if self.single:
            return [self.single.destination]
        return self.destinations if len(self.destinations) == len(self.written) + len(self.deleted) else []

    @property
    def may_deny(self) -> bool:
        """False if a dry run cannot find a call that the proposal denies."""
        if self.restored is not None:
            return True
        if self.single:
            return self.single.action != "allow"
        return any(_kind(entry) in _DECIDING_KINDS for entry in (*self.written, *self.deleted))

    @property
    def may_block_egress(self) -> bool:
        return any(_kind(entry) in EGRESS_KINDS for entry in (*self.written, *self.deleted))

    def gaps(self) -> Iterator[str]:
        """Yield a message if the proposal has effects that a dry run does not evaluate."""
        kinds = {_kind(one) for one in (*self.written, *self.deleted)}.difference(_EVALUATED_KINDS)
        if kinds:
            yield (
                f"only authorization and protocols were evaluated, and not the other effects of "
                f"{', '.join(sorted(kinds))}: check those with `mesh explain`"
            )

    def ends_audit(self, service: str) -> bool:
        """Return whether audit mode ends for a service."""
        named = set(map(fold, self.destinations))
        return self.enforce and (not named or not named.isdisjoint((fold(service), WILDCARD)))


def _kind(entry: ConfigEntry) -> str:
    return entry.name.partition("/")[0] if entry.kind == RESOURCE else entry.kind


async def dry_run(
    backend: Backend,
    listeners: Sequence[ObservedListener],
    current: Sequence[Intention],
    proposal: Proposal,
    *,
    pairs: Sequence[PairRow] = (),
    default_allow: bool,
    names_policies: bool,
) -> tuple[EvaluatedEdge, ...]:
    """Evaluate a proposal against recent calls and stored `pairs`. `current` are the stored intentions.

    `backend` must hide nothing, because a hidden policy could hide a denial. Without `names_policies`, the result has
    no names of authorization policies.
    """
    stored = await stored_entries(backend)
    called = {fold(one.service) for one in listeners} | {fold(pair.destination) for pair, _ in pairs if not pair.port}
    proposal, wanted, proposed = await state_after(
        backend, proposal, stored, current, default_allow=default_allow, destinations=called
    )
    current = await with_implied_for(backend, current, called)
    unaudited = {destination for _, destination in _audited_intentions(current) - _audited_intentions(proposed)}

    def is_enforced(service: str) -> bool:
        return proposal.ends_audit(service) or (_is_audited(stored, service) and not _is_audited(wanted, service))

    def ends_audit(service: str) -> bool:
        return is_enforced(service) or not unaudited.isdisjoint((service, WILDCARD))

    listeners = (*listeners, *stored_listeners(pairs, listeners, ends_audit))
    located = Located(backend)
    callers = {edge.source for one in listeners for edge in one.edges if not split_source(edge.source)[0]}
    await located.read({*(one.service for one in listeners if one.edges), *callers} - {"", WILDCARD})
    await located.read_remotes()

    def identities(edge: Edge) -> list[ServiceRef]:
        found = {caller_identity(edge.source, row.service.meta) for row in located.instances.get(edge.source, ())}
        return sorted(one for one in found if one.namespace == edge.namespace)

    def compute() -> tuple[EvaluatedEdge, ...]:
        rules = partial(Rules, located=located, default_allow=default_allow, names_policies=names_policies)
        before = rules(shared_compiler.compile(stored, located.homes), current)
        after = enforced = rules(shared_compiler.compile(wanted, located.homes), proposed)
        if proposal.enforce:
            config = shared_compiler.compile(_without_audit(wanted), located.homes)
            enforced = rules(config, (replace(one, audit=False) for one in proposed))

        def sidecars(listener: ObservedListener) -> list[Transition]:
            return _transitions(listener, located, before, enforced if proposal.ends_audit(listener.service) else after)

        return evaluate(
            listeners,
            current,
            proposed,
            default_allow=default_allow,
            audited=partial(_is_audited, stored),
            enforced=is_enforced,
            sidecars=sidecars,
            identities=identities,
        )

    return await offload(wanted, compute, rows=sum(map(len, located.instances.values())))


def _audited_intentions(intentions: Iterable[Intention]) -> set[tuple[str, str]]:
    return {(fold(one.source), fold(one.destination)) for one in intentions if one.audit}


async def entries_after(
    backend: Backend, proposal: Proposal, stored: Entries
) -> tuple[Proposal, dict[tuple[str, str], ConfigEntry]]:
    """Return a proposal with the entries that it uncovers, and all entries after it."""
    deleted = {one.key for one in proposal.deleted}
    proposal = proposal._replace(written=(*proposal.written, *(await uncovered_entries(backend, deleted)).values()))
    wanted = {key: one for key, one in stored.items() if key not in deleted}
    wanted |= proposed_entries((one for one in proposal.written if one.kind != SERVICE_INTENTIONS), stored)
    return proposal, wanted


async def state_after(
    backend: Backend,
    proposal: Proposal,
    stored: Entries,
    current: Sequence[Intention],
    *,
    default_allow: bool,
    destinations: Collection[str] = (),
) -> tuple[Proposal, dict[tuple[str, str], ConfigEntry], Sequence[Intention]]:
    """Return a proposal with the entries that it uncovers, and all entries and intentions after it.

    With `destinations`, the implied intentions of other services may be missing.
    """
    proposal, wanted = await entries_after(backend, proposal, stored)
    if proposal.restored is not None:
        return proposal, wanted, await with_implied_for(backend, proposal.restored, destinations)
    primarys, current = await _primarys_and_written(backend, proposal, current)
    if not proposal.keeps_labels:
        current = [replace(rule, label_hosts=()) for rule in current]
    entries = (*(replace(entry, body={}) for entry in proposal.deleted), *proposal.written)
    proposed = [*await offload({}, partial(intentions_after, current, entries), rows=len(entries))]
    if single := proposal.single:
        proposed = [rule for rule in proposed if pair_key(rule) != pair_key(single)]
        if single.action or single.permissions:
            entry = (await backend.read(GetConfigEntry(SERVICE_INTENTIONS, single.destination), ReadOptions())).value
            audit = is_audit(single.meta) or is_audit(entry.meta if entry else {}, single.source)
            proposed.append(replace(single, audit=audit))
    if primarys:
        restricted = partial(under_primary, proposed, primarys, default_allow=default_allow)
        proposed = [*await offload({}, restricted, rows=len(proposed) + len(primarys))]
    return proposal, wanted, await with_implied_for(backend, proposed, destinations)


async def _primarys_and_written(
    backend: Backend, proposal: Proposal, current: Sequence[Intention]
) -> tuple[Sequence[Intention], Sequence[Intention]]:
    """Return the primary's intentions, and the `current` ones without its restrictions, for the same destinations."""
    listed = (await backend.read(ListIntentions(of_primary=True), ReadOptions())).value
    visible = {
        WILDCARD,
        *map(fold, (*proposal.destinations, *proposal.affected, *(rule.destination for rule in current))),
    }
    primarys = [rule for rule in listed if fold(rule.destination) in visible]
    if not primarys:
        return (), current
    written = (await backend.read(ListIntentions(as_written=True), ReadOptions())).value
    return primarys, [rule for rule in written if fold(rule.destination) in visible]


def _is_audited(entries: Entries, service: str) -> bool:
    found = (entries.get(key) for key in (PROXY_DEFAULTS, ("service-defaults", fold(service))))
    return is_audit({name: value for entry in found if entry for name, value in entry.meta.items()})


def _without_audit(entries: Entries) -> Entries:
    return {key: replace(one, meta={}) if one.kind in _DEFAULTS_KINDS else one for key, one in entries.items()}


class Rules:
    """The current or the proposed configuration."""

    def __init__(
        self,
        config: EffectiveConfig,
        intentions: Iterable[Intention],
        *,
        located: Located,
        default_allow: bool,
        names_policies: bool,
    ) -> None:
        self._config, self._remotes = config, located.remotes.clusters
        self._default_allow, self._names_policies = default_allow, names_policies
        self._intentions: dict[str, list[Intention]] = {}
        for one in intentions:
            self._intentions.setdefault(fold(one.destination), []).append(one)

    def sidecars(self, service: str, located: Located) -> list[list[ListenerVerdicts]]:
        """Return the listeners of each distinct sidecar of a service, or those that a first instance would have."""
        halves = [ObservedListener(service, http, 0.0, ()) for http in (True, False)]

        def listeners(registered: Service | None, ports: list[str]) -> list[ListenerVerdicts]:
            found = (self.enforcement(half, registered, port) for port in ports for half in halves)
            return [ListenerVerdicts(service, settings) for settings in found if settings]

        found = (
            listeners(sidecar, [*ports, *map(direct_port_name, guarded_ports(sidecar))])
            for sidecar, ports in _ports(service, located)
        )
        return [*filter(None, found)] or [listeners(None, [""])]

    def enforcement(self, listener: ObservedListener, registered: Service | None, port_name: str) -> Enforcement | None:
        """Return how one port of a sidecar handles a listener's calls, or None if it has no inbound listener."""
        found = InboundSidecar(
            listener.service,
            registered,
            config=self._config,
            intentions=[one for name in (fold(listener.service), WILDCARD) for one in self._intentions.get(name, ())],
            default_allow=self._default_allow,
            port_name=port_name,
            remotes=self._remotes,
            is_opaque=not listener.http,
            port_intentions=self._intentions,
        ).enforcement
        if found is None or self._names_policies:
            return found
        rules = (replace(rule, policies=tuple(replace(one, name="") for one in rule.policies)) for rule in found.rules)
        return replace(found, rules=tuple(rules))


def _ports(service: str, located: Located) -> Iterator[tuple[Service, list[str]]]:
    """Yield each distinct sidecar of a service with the names of its ports, the default port first."""
    rows = (row for row in located.instances.get(service, ()) if not row.service.connect_native)
    for row in {deciding_settings(service, row): row for row in rows}.values():
        proxy = row.service.proxy
        ports = sorted(proxy.local_service_ports if proxy else (), key=lambda port: not port.default)
        yield row.service, [*([port.name for port in ports] or [""]), *workload_ports(proxy).names]


def _transitions(listener: ObservedListener, located: Located, before: Rules, after: Rules) -> list[Transition]:
    """Return the settings of each distinct sidecar and port that may have received the listener's calls."""
    found: list[Transition] = []
    for registered, port_names in _ports(listener.service, located):
        for port_name in port_names:
            now, then = (rules.enforcement(listener, registered, port_name) for rules in (before, after))
            if now is not None and then is not None:
                found.append((now, then))
    return [one for one in found if one[0].http == listener.http] or found
