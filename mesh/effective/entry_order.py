"""The ServiceEntries in the order in which one namespace's callers use them. See `mesh.traffic.host_precedence`."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from mesh.effective.config import EffectiveConfig
from mesh.effective.external import entries_by_label, host_definitions
from mesh.resources.istio.service_entry import ExternalPort, label_of
from mesh.traffic.external_hosts import display_name, is_external
from mesh.traffic.host_precedence import definition_rank, tls_at
from mesh.traffic.service_resources import HostDefinition

Definitions = Sequence[tuple[HostDefinition, ExternalPort]]


def contested_hosts(config: EffectiveConfig) -> dict[str, Definitions]:
    """Return, by label, the definitions of the hosts that several namespaces have. Suggested entries do not count."""
    known = [entry for entry in config.policies.outside if not entry.caller]
    if len({entry.namespace for entry in known}) < 2:
        return {}
    entries, found = entries_by_label(known), dict[str, Definitions]()
    for label in entries:
        resources = config.service(label).resources
        definitions = host_definitions(label, entries, (resources, *resources.inherited))
        if len({entry.namespace for _definition, entry in definitions}) > 1:
            found[label] = definitions
    return found


def entries_seen_from(config: EffectiveConfig, namespace: str) -> Sequence[ExternalPort]:
    """Return all entries, so that the first one for a host and a port defines it for callers in a namespace."""
    if namespace not in config.entry_orders:
        contested = contested_hosts(config)
        config.entry_orders[namespace] = (
            _ordered(config, contested, namespace) if contested else config.policies.outside
        )
    return config.entry_orders[namespace]


def _ordered(config: EffectiveConfig, contested: Mapping[str, Definitions], namespace: str) -> tuple[ExternalPort, ...]:
    ranks: dict[ExternalPort, tuple[object, ...]] = {}
    rivals: dict[str, list[ExternalPort]] = {}  # by label
    replaced: dict[ExternalPort, ExternalPort] = {}
    for label, definitions in contested.items():
        visible = [pair for pair in definitions if pair[1].is_exported_to(namespace)]
        for definition, entry, listed in _candidates(label, visible, namespace):
            ranks.setdefault(listed, definition_rank(definition, namespace))
            rivals.setdefault(label, []).append(listed)
            former = _former_entry(visible, entry.port, namespace)
            if former.namespace != entry.namespace:
                replaced[listed] = _keeping_encryption(replaced.get(listed, listed), former, config, label, namespace)
    # Entries for different hosts may share an address, so all keep their positions unless a rival precedes them.
    ordered: dict[ExternalPort, None] = {}
    for entry in config.policies.outside:
        for label in (label_of(name, entry.namespace) for name in entry.names) if entry in ranks else ():
            ordered |= dict.fromkeys(sorted(rivals.pop(label, ()), key=ranks.__getitem__))
        ordered[entry] = None
    return tuple(replaced.get(entry, entry) for entry in ordered)


def _candidates(
    label: str, visible: Definitions, namespace: str
) -> Iterator[tuple[HostDefinition, ExternalPort, ExternalPort]]:
    """Yield the entries of a host, and a copy for this host of each wildcard that precedes one of them."""
    last_exact: dict[int, tuple[object, ...]] = {}  # by port
    for definition, entry in visible:
        rank = definition_rank(definition, namespace)
        if not definition.wildcard_level:
            last_exact[entry.port] = max(rank, last_exact.get(entry.port, rank))
            yield definition, entry, entry
        elif is_external(label) and rank < last_exact.get(entry.port, rank):
            yield definition, entry, replace(entry, names=(display_name(label),))


def _former_entry(visible: Definitions, port: int, namespace: str) -> ExternalPort:
    """Return the entry that 0.8.0 used: for the most specific host, the caller's own, or else the oldest."""
    at_port = (pair for pair in visible if pair[1].port == port)
    return min(at_port, key=lambda pair: (pair[0].wildcard_level, pair[0].namespace != namespace))[1]


def _keeping_encryption(
    entry: ExternalPort, former: ExternalPort, config: EffectiveConfig, label: str, namespace: str
) -> ExternalPort:
    """Return an entry whose calls are encrypted if those to the entry that it displaces were."""
    if entry.identities is None and former.identities is not None:
        entry = replace(entry, identities=former.identities)
    if entry.protocol == "tls" != former.protocol:  # the sidecar would leave the encryption to the application
        policies = config.seen_from(namespace).service(label).policies.values()
        settings = (tls_at(policy.value, entry.port) for policy in policies)
        if former.identities is not None or any(tls and tls.originates for tls in settings):
            entry = replace(entry, protocol=former.protocol)
    return entry
