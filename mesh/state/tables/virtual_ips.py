"""Virtual IPs: one stable address per mesh service, the same on all servers.

A service has an address while it has sidecars, Connect-native instances, routing config entries or a link to a
terminating gateway, or while a peer exports it. Addresses are assigned in order and reused only after the range wraps
around, so that a client's cached address does not lead to another service. A service that returns gets its previous
address.
"""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network

from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.catalog import VIRTUAL_NETWORK, AddressedService, VirtualIp
from mesh.model.command import VirtualIpsAssign
from mesh.model.linked_services import Destination
from mesh.names import fold
from mesh.state.tables.tag_addresses import addressed_tags, free_address
from mesh.state.watch import VIRTUAL_IPS, WatchKey

# The number of removed services whose addresses stay reserved. Beyond it, the oldest reservation is dropped.
DEPARTED_MAX = 4096
UNKNOWN_MAX = 4096  # the addresses that a lost cluster may have assigned after its backup
MANUAL_MAX = 8  # manual addresses per service; Consul's limit


class VirtualIps:
    """Virtual IPs by case-folded service name, in order of assignment. None are assigned until `network` is set."""

    def __init__(self) -> None:
        self.network = ""
        self.index = 0
        self.last = 0  # the last assigned address, as an integer
        self.rows: dict[str, VirtualIp] = {}
        self.departed: dict[str, None] = {}  # the keys in `rows` of removed services, oldest first
        self._taken: set[str] = set()
        # The cache of `service_addresses`, by row, index of the instances, DialedDirectly, Destination and namespace.
        self.addressed: dict[tuple[VirtualIp, int, bool, Destination | None, str], AddressedService] = {}
        self.addressed_at: tuple[tuple[int, ...], tuple[AddressedService, ...]] = ((), ())  # indexes, last result

    def begin(self, network: str) -> None:
        """Set the CIDR range from which virtual IPs are assigned. A different range discards all assigned addresses.

        Raises Refused if the range is invalid or too small.
        """
        try:
            hosts = IPv4Network(network).num_addresses - 2
        except ValueError as error:
            raise Refused(f"virtual IPs need a network like {VIRTUAL_NETWORK}: {error}") from None
        if hosts < 1:
            raise Refused(f"the network {network} has no room for virtual IPs")
        if network != self.network:
            self.network, self.last = network, 0
            for table in (self.rows, self.departed, self._taken):
                table.clear()

    def excerpt(self, services: Iterable[str]) -> VirtualIps:
        """Return a copy of the table with only the virtual IPs of `services`, whose names must be case-folded."""
        other = VirtualIps()
        other.network, other.last = self.network, self.last
        other.restore((self.rows[key] for key in services if key in self.rows), ())
        return other

    def restore(self, rows: Iterable[VirtualIp], departed: Iterable[str]) -> None:
        """Load virtual IPs from a snapshot.

        `departed` is the list of removed services whose addresses are still reserved for them.
        """
        for row in rows:
            self.rows[fold(row.service)] = row
            self._taken.update((row.address, *row.tag_addresses))
        self.departed.update(dict.fromkeys(departed))

    def continue_from(self, current: VirtualIps, index: int) -> list[str]:
        """Give this table of a backup the current addresses, which callers have cached. Return the changed keys.

        A service that only the backup has keeps its addresses if they are free.
        """
        saved, present = self.rows, self.rows.keys() - self.departed.keys()
        is_same_range = self.network == current.network
        self.network, self.last, self.index = current.network, current.last, index
        self.rows, self._taken = dict(current.rows), set(current._taken)
        manual = {address for row in current.rows.values() for address in row.manual}
        for key, row in saved.items():
            free = tuple(address for address in row.manual if address not in manual)
            if now := current.rows.get(key):
                self.rows[key] = replace(now, manual=now.manual or free)
            elif is_same_range and self._taken.isdisjoint((row.address, *row.tag_addresses)):
                self.restore([replace(row, manual=free)], ())
        oldest_first = (*(key for key in self.rows if key not in current.rows), *current.departed, *current.rows)
        self.departed = dict.fromkeys(key for key in oldest_first if key not in present)
        for key in self.departed:
            self.rows[key] = replace(self.rows[key], manual=())
        while len(self.departed) > DEPARTED_MAX:
            self._forget_one()
        for key in sorted(present - self.rows.keys()):
            self.arrive(saved[key].service, index, set())
        return sorted(key for key in present if self.rows.get(key) != saved[key])

    def skip_unknown(self) -> None:
        """Pass over the addresses that the lost cluster of this backup may have assigned since."""
        if self.network:
            network = IPv4Network(self.network)
            self.last = max(self.last, int(network.network_address)) + min(UNKNOWN_MAX, network.num_addresses // 8)

    def get(self, service: str) -> VirtualIp | None:
        """Return a service's virtual IP, or None if it has none or was removed."""
        key = fold(service)
        return None if key in self.departed else self.rows.get(key)

    def present(self) -> tuple[VirtualIp, ...]:
        """Return the virtual IPs of all current services, sorted by name."""
        return tuple(row for key, row in sorted(self.rows.items()) if key not in self.departed)

    def arrive(self, service: str, index: int, changed: set[WatchKey]) -> str:
        """Return the virtual IP of a service that is in the mesh, assigning one if the service has none.

        A service that was removed earlier gets its reserved address back. Return "" if no address is available.
        """
        key = fold(service)
        row = self.rows.get(key)
        if row is None:
            address = self._next() if self.network else ""
            if not address:
                return ""
            row = self.rows[key] = VirtualIp(service, address)
            self._taken.add(address)
        elif key in self.departed:
            del self.departed[key]
        else:
            return row.address
        self._touch(index, changed)
        return row.address

    def follow_tags(self, key: str, held: set[str], index: int, changed: set[WatchKey]) -> None:
        """Give addresses to the tags that the instances of the service with the case-folded name `key` have now."""
        row = self.rows.get(key)
        if row is None or not (held or row.tags):
            return
        former, tags = dict(row.tags), []
        wanted = addressed_tags(list(former), held)
        for tag in wanted:
            if address := former.get(tag) or free_address(tag, key, self.network, self._taken):
                self._taken.add(address)
                tags.append((tag, address))
        self._taken.difference_update(address for tag, address in row.tags if tag not in wanted)
        if tuple(tags) != row.tags:
            self.rows[key] = replace(row, tags=tuple(tags))
            self._touch(index, changed)

    def assign(self, command: VirtualIpsAssign, index: int, changed: set[WatchKey]) -> bool:
        """Replace the virtual IPs that an operator has manually assigned to a service.

        Return False if the service is not in the mesh. Raises Refused if there are more than 8 addresses or one is
        invalid.
        """
        if len(command.addresses) > MANUAL_MAX:
            raise Refused(f"cannot associate more than {MANUAL_MAX} manual virtual IPs with the same service")
        for address in command.addresses:
            try:
                IPv4Address(address)
            except ValueError:
                raise Refused(f'"{address}" is not a valid IPv4 address') from None
        if self.get(command.service) is None:
            return False
        taken = set(command.addresses)
        for key, row in self.rows.items():
            if not taken.isdisjoint(row.manual):
                manual = tuple(address for address in row.manual if address not in command.addresses)
                self.rows[key] = replace(row, manual=manual)
        key = fold(command.service)
        self.rows[key] = replace(self.rows[key], manual=tuple(dict.fromkeys(command.addresses)))
        self._touch(index, changed)
        return True

    def depart(self, key: str, index: int, changed: set[WatchKey]) -> None:
        """Mark the service with the case-folded name `key` as no longer in the mesh.

        Its automatic virtual IP stays reserved in case it returns. Its manually assigned virtual IPs are removed.
        """
        if key in self.rows and key not in self.departed:
            self.departed[key] = None
            self.rows[key] = replace(self.rows[key], manual=())
            if len(self.departed) > DEPARTED_MAX:
                self._forget_one()
            self._touch(index, changed)

    def _forget_one(self) -> None:
        forgotten = next(iter(self.departed))
        del self.departed[forgotten]
        row = self.rows.pop(forgotten)
        self._taken.difference_update((row.address, *row.tag_addresses))

    def _next(self) -> str:
        """Return the next free virtual IP.

        If none is free, reuse the address of the service that was removed longest ago. Return "" if all addresses
        belong to current services.
        """
        network = IPv4Network(self.network)
        first, last = int(network.network_address) + 1, int(network.broadcast_address) - 1
        if len(self._taken) > last - first:
            if not self.departed:
                return ""
            self._forget_one()
        while True:
            self.last = self.last + 1 if first <= self.last < last else first
            address = str(IPv4Address(self.last))
            if address not in self._taken:
                return address

    def _touch(self, index: int, changed: set[WatchKey]) -> None:
        self.index = index
        changed.add(VIRTUAL_IPS)
