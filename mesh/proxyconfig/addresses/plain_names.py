"""The names by which a container or unit calls services, and their addresses.

An address derives from the service's name. An application can therefore resolve a name before the service exists, and
keep the result. A tenant can search for a name with the same hash, so on each host the first name keeps an address.
Servers assign virtual IPs from the start of the range, and those keep working unless they reach the part for names.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Network
from itertools import count
from typing import Final

from msgspec.structs import replace

from mesh.authz import callable_services
from mesh.model.catalog import VIRTUAL_NETWORK, AddressedService, ServiceAddresses, VirtualIp
from mesh.model.check import ServiceHealth
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.model.intentions.intention_authors import is_offer
from mesh.model.remote.destinations import is_local, split_label
from mesh.names import fold, is_mesh_name, short_name
from mesh.rules.resources.names import service_namespace

NAMES_MAX: Final = 8192  # on one host; beyond it, the least recently used name loses its address
DENIED_MAX: Final = 256  # services for each workload; each costs its host a DNS look-up now and then


@lru_cache(maxsize=4)
def name_network(virtual_network: str) -> IPv4Network:
    """Return the third quarter of the range of virtual IPs, which has the addresses of names."""
    return list(IPv4Network(virtual_network).subnets(2))[2]


@lru_cache(maxsize=4)
def name_prefixes(virtual_network: str) -> tuple[str, ...]:
    """Return the prefixes of those addresses with a dot appended. They spare parsing thousands of addresses."""
    network = name_network(virtual_network)
    octets = (network.prefixlen + 7) // 8
    return tuple(
        "".join(f"{byte}." for byte in one[0].packed[:octets]) for one in network.subnets(new_prefix=8 * octets)
    )


def addresses_of(row: VirtualIp) -> ServiceAddresses | None:
    """Return the other addresses of a service, or None if the row does not have them."""
    return row.addresses if isinstance(row, AddressedService) else None


def namespace_in(row: VirtualIp, otherwise: str) -> str:
    """Return the namespace of a service's instances, or `otherwise` if the row does not have it."""
    addresses = addresses_of(row)
    if addresses is None:
        return otherwise
    return service_namespace(row.service, ({"namespace": name} for name in addresses.namespaces))


@lru_cache(maxsize=4096)
def name_address(name: str, network: str = VIRTUAL_NETWORK) -> str:
    """Return the address that a service's name gets, unless another name has it."""
    number = int.from_bytes(hashlib.sha256(fold(name).encode()).digest()[:8])
    return str(name_network(network)[number % name_network(network).num_addresses])


class NameAddresses:
    """The addresses of names on one host. `assigned` is by folded name, and `version` counts its changes."""

    def __init__(self, assigned: Mapping[str, str], network: str = VIRTUAL_NETWORK) -> None:
        self.network = network
        self.assigned = dict(assigned)
        self.version = 0
        self._taken = set(assigned.values())

    @property
    def is_full(self) -> bool:
        """True if a small range has no address left. Reusing one would misdirect a caller that has cached it."""
        return len(self._taken) >= name_network(self.network).num_addresses

    def move_to(self, network: str) -> None:
        """Set the range of virtual IPs. Another range discards all addresses."""
        if network != self.network:
            self.network, self.assigned, self._taken = network, {}, set()
            self.version += 1

    def address_of(self, name: str) -> str:
        """Return the address that a name has, or would get now. That is "" once a small range is full."""
        if self.is_full:
            return self.assigned.get(fold(name), "")
        candidates = (name_address(f"{name}/{attempt}" if attempt else name, self.network) for attempt in count())
        return self.assigned.get(fold(name)) or next(one for one in candidates if one not in self._taken)

    def assign(self, name: str) -> str:
        """Return the address of a name, and reserve it."""
        if not (address := self.address_of(name)):
            return ""
        self.version += self.assigned.pop(fold(name), None) is None
        self.assigned[fold(name)] = address
        self._taken.add(address)
        if len(self.assigned) > NAMES_MAX:
            self._taken.discard(self.assigned.pop(next(iter(self.assigned))))
        return address


def awaited_services(rows: Iterable[VirtualIp], calls: Iterable[Intention]) -> tuple[VirtualIp, ...]:
    """Return a row for each destination of these intentions that is not among `rows`."""
    absent = {fold(one.destination) for one in calls} - {WILDCARD, *(fold(row.service) for row in rows)}
    absent = {name for name in absent if "." not in name}  # an external host, or a service that gets no name
    return tuple(AddressedService(name, name_address(name), addresses=ServiceAddresses()) for name in sorted(absent))


def remote_choice(candidates: Iterable[tuple[str, Sequence[ServiceHealth]]]) -> str:
    """Return the first label that has instances, or "". Health does not count, since failover must be configured."""
    return next((label for label, instances in candidates if instances), "")


def with_name_addresses(rows: Sequence[VirtualIp], addresses: NameAddresses) -> tuple[VirtualIp, ...]:
    """Return the rows with the addresses of their names first. A peer's service has only its virtual IP."""
    found, of_names = [], name_prefixes(addresses.network)
    for row in rows:
        name, origin = split_label(row.service)
        is_usable = row.address != name_address(name) and not f"{row.address}.".startswith(of_names)
        if address := "" if origin.peer and is_usable else addresses.assign(row.service if origin.peer else name):
            found.append(replace(row, address=address, manual=(row.address, *row.manual) if is_usable else row.manual))
        elif is_usable:
            found.append(row)
    return tuple(found)


def denied_services(
    rows: Sequence[VirtualIp], calls: Iterable[Intention], addresses: NameAddresses, *, source: str, default_allow: bool
) -> tuple[VirtualIp, ...]:
    """Return those of the services that `source` may not call, with the addresses of their names.

    The names that this host has used most recently are preferred. No other name displaces one, or fills the range.
    """
    recency = {name: place for place, name in enumerate(addresses.assigned, 1)}
    likely = sorted(rows, key=lambda row: -recency.get(fold(row.service), 0))[:DENIED_MAX]
    allowed = callable_services(
        calls, source=source, services=[row.service for row in likely], default_allow=default_allow
    )
    room, found = min(NAMES_MAX, name_network(addresses.network).num_addresses) // 2, []
    for row in sorted((one for one in likely if one.service not in allowed), key=lambda one: one.service):
        if address := addresses.assigned.get(fold(row.service)):
            found.append(replace(row, address=address, tags=()))
        elif len(addresses.assigned) < room:
            found.append(replace(row, address=addresses.assign(row.service), tags=()))
    return tuple(found)


def host_names(rows: Iterable[VirtualIp], omitted: Collection[str]) -> dict[str, str]:
    """Return the address of each name for a hosts file, except for the `omitted` services."""
    names: dict[str, str] = {}
    short: dict[str, list[str]] = {}
    for row in rows:
        label, origin = split_label(fold(row.service))
        if origin.peer and "." not in label:
            names[f"{label}.virtual.{origin.peer}.consul"] = row.address
        if origin.peer or "." in label or label in omitted:
            continue
        names[label] = row.address
        names.update((f"{tag}.{label}.virtual.consul", address) for tag, address in row.tags)
        namespace = namespace_in(row, "") if is_local(row.service) else ""
        if namespace and "." not in namespace:
            name = short_name(label, namespace)
            short.setdefault(name, []).append(row.address)
            if name != label:
                names |= dict.fromkeys(
                    (f"{name}.{namespace}.svc", f"{name}.{namespace}.svc.cluster.local"), row.address
                )
    found = {name: addresses[0] for name, addresses in short.items() if len(addresses) == 1} | names
    return {name: found[name] for name in sorted(found) if is_mesh_name(name) and name not in omitted}


def wildcard_names(names: Mapping[str, str], rows: Iterable[VirtualIp], named: Collection[str]) -> tuple[str, ...]:
    """Return those of `names` that lead to none of the `named` services, so that only a rule for `*` allows them."""
    chosen = {row.address for row in rows if split_label(fold(row.service))[0] in named}
    return tuple(name for name, address in names.items() if "." not in name and address not in chosen)


def offered_names(
    names: Iterable[str], calls: Sequence[Intention], *, source: str, default_allow: bool
) -> tuple[str, ...]:
    """Return those of `names` that only their own services' labels allow. Another tenant may have chosen these."""
    offered = {fold(rule.destination) for rule in calls if is_offer(rule) and not rule.is_implied}.intersection(names)
    others = (rule for rule in calls if rule.is_implied or not is_offer(rule))
    allowed = callable_services(others, source=source, services=offered, default_allow=default_allow) if offered else ()
    return tuple(sorted(offered.difference(allowed)))
