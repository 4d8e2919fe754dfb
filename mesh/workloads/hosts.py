"""The names of services in a workload's hosts file."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Final

from mesh.errors import ProtocolError, format_list
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.host_workloads import OWN_ADDRESSES_MAX, OWN_NAMES_MAX
from mesh.names import is_mesh_name

RANGE_CHANGED: Final = "the range of virtual IPs has changed, so addresses that it has cached are invalid; restart it"
_MARK: Final = "# mesh"
_CONFLICTS_SHOWN: Final = 5


def add_names(
    text: str, names: Mapping[str, str], network: str = VIRTUAL_NETWORK, chosen: Collection[str] = ()
) -> tuple[str, set[str]]:
    """Return a hosts file with these names, and the names that are left out because it has its own entries for them."""
    result = with_names(text, names, yielding=names, network=network, chosen=chosen)
    return result, names.keys() - mesh_names(result)


def own_addresses(text: str, names: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Return a hosts file's addresses for these names. A name with too many, or with an invalid one, gets none."""
    found: dict[str, set[str]] = {name: set() for name in sorted(names)[:OWN_NAMES_MAX]}
    for line in text.splitlines() if found else ():
        address, *aliases = line.partition("#")[0].split() or [""]
        for name in found.keys() & map(str.lower, aliases):
            found[name].add(address)
    return {name: _canonical(addresses) for name, addresses in found.items()}


def _canonical(addresses: Collection[str]) -> tuple[str, ...]:
    if len(addresses) <= OWN_ADDRESSES_MAX and not any("%" in address for address in addresses):
        with suppress(ValueError):
            return tuple(sorted({str(ip_address(address)) for address in addresses}))
    return ()


def mesh_names(text: str) -> set[str]:
    """Return the names that Mesh has added to a hosts file."""
    return {line.split()[1] for line in text.splitlines() if line.endswith(f" {_MARK}")}


def conflict_warnings(names: Collection[str], holder: str) -> tuple[str, ...]:
    """Return the warning, if any, that `holder` keeps some names from leading to the services of those names."""
    listed = format_list(sorted(names), _CONFLICTS_SHOWN)
    text = f"its calls to {listed} go to {holder}, not to the service of that name; rename or remove one of the two"
    return (text,) if names else ()


def with_names(
    text: str,
    names: Mapping[str, str],
    yielding: Collection[str] = (),
    network: str = VIRTUAL_NETWORK,
    chosen: Collection[str] = (),
) -> str:
    """Return the text of a hosts file in which each name has only the given address.

    The other lines stay, but one that has such a name is commented out until the name leaves the mesh. A resolver
    would otherwise return both addresses, and prefer the nearer one. A name in `yielding` is left out instead.
    Raises ProtocolError for an invalid entry, since root does not trust the agent that has sent it. The
    `chosen` names come from valid labels instead, so they may be names that no service can have.
    """
    own = [line.removeprefix(f"{_MARK}: ") for line in text.splitlines() if not line.endswith(f" {_MARK}")]
    rows = [line.partition("#")[0].split() or [""] for line in own]
    taken = names.keys() - {alias.lower() for row in rows for alias in row[1:]}.intersection(yielding)
    lines = [_entry(name, names[name], network, is_chosen=name in chosen) for name in sorted(taken)]
    for line, (address, *aliases) in zip(own, rows, strict=True):
        others = [alias for alias in aliases if alias.lower() not in taken]
        if others == aliases:
            lines.append(line)
        else:
            lines += [f"{_MARK}: {line}", *([f"{address} {' '.join(others)} {_MARK}"] if others else [])]
    return "".join(f"{line}\n" for line in lines)


@lru_cache(maxsize=4096)  # a new container changes the file of each neighbour
def _entry(name: str, address: str, network: str, *, is_chosen: bool) -> str:
    try:
        if (is_chosen or is_mesh_name(name)) and IPv4Address(address) in IPv4Network(network):
            return f"{address} {name} {_MARK}"
    except ValueError:
        pass
    raise ProtocolError(f"invalid entry for a hosts file: {address!r} {name!r}")
