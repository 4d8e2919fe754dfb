"""Discovered addresses: a node's address and an application's port, as the catalog and DNS return them.

Transparent callers send their connections to such an address through the mesh. An agent claims the port in the
sidecar's metadata while the kernel shows the instance listening there. An application cannot make that claim: agents
reject registrations with the prefix `consul-` in a key. `mesh.acl.host_addresses` protects the address.

A host can advertise an address outside the catalog. That is harmless while callers dial the same address, but a route
would divert them. Routes therefore apply only once the leader has reached the host there, which it notes in serfHealth.
"""

import hashlib
import zlib
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import msgspec

from mesh.model.addresses.port_lists import parse_port
from mesh.model.addresses.ports import served_ports
from mesh.model.catalog import Node, Service
from mesh.model.check import SERF_HEALTH_ID, Check

AUTO_SIDECAR_KEY: Final = "mesh-auto-sidecar"  # in the metadata of a sidecar from `connect.auto_sidecars`
# In the data directory: the ports of those services by name, and the file for which mesh-auto-sidecars.path waits.
CLOSED_PORTS_FILE: Final = "closed-ports.json"
CLOSED_PORTS_SIGNAL: Final = "closed-ports.changed"
DISCOVERED_KEY: Final = "consul-discovered"  # see `Claim`
APPLICATION_LABELS_KEY: Final = "consul-application-labels"  # see `application_labels`
LEAVING: Final = " leaving"
PROOF_PREFIX: Final = "The leader has reached this host at "  # stored, so it never changes

Address = tuple[str, int]


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """The value of `DISCOVERED_KEY`, such as `7002 +2222 127.0.0.1 leaving`."""

    port: int  # 0 if the value is missing or invalid
    more_ports: tuple[int, ...] = ()  # of its service
    former_port: int = 0  # written as `-7001`; see `PortHandover`
    loopbacks: tuple[str, ...] = ()  # the addresses that callers on its host may dial too
    is_leaving: bool = False  # callers still serve it, while their rules stop redirecting it

    def encode(self) -> str:
        former = (f"-{self.former_port}",) if self.former_port else ()
        words = str(self.port), *(f"+{port}" for port in self.more_ports), *former, *self.loopbacks
        return " ".join(words) + (LEAVING if self.is_leaving else "")


def claim_of(sidecar: Service) -> Claim:
    value = sidecar.meta.get(DISCOVERED_KEY, "")
    port, *words = value.removesuffix(LEAVING).split(" ")
    return Claim(
        port=parse_port(port),
        more_ports=tuple(parse_port(word[1:]) for word in words if word.startswith("+")),
        former_port=next((parse_port(word[1:]) for word in words if word.startswith("-")), 0),
        loopbacks=tuple(word for word in words if not word.startswith(("+", "-"))),
        is_leaving=value.endswith(LEAVING),
    )


def discovered_addresses(node: Node, sidecar: Service, *, is_on_host: bool = False) -> tuple[Address, ...]:
    """Return the addresses that a sidecar claims. Those on loopback count only for a caller that `is_on_host`."""
    claim, number = claim_of(sidecar), sidecar.proxy.local_service_port if sidecar.proxy else 0
    if not number or claim.port != number or number == sidecar.port:
        return ()
    served = {port.port for port in served_ports(sidecar.proxy)} - {sidecar.port} if claim.more_ports else ()
    ports = number, *(port for port in claim.more_ports if port in served)
    if claim.former_port not in (0, sidecar.port, *ports):
        ports += (claim.former_port,)
    return tuple((host, port) for host in claimed_hosts(node, sidecar, is_on_host=is_on_host) for port in ports)


def claimed_hosts(node: Node, sidecar: Service, *, is_on_host: bool = False) -> tuple[str, ...]:
    """Return the IP addresses at which a sidecar can claim ports."""
    if sidecar.address not in ("", node.address):
        return ()
    found = [_canonical(node.address, is_loopback=False)]
    if is_on_host:
        found += (_canonical(address, is_loopback=True) for address in (node.address, *claim_of(sidecar).loopbacks))
    return tuple(filter(None, dict.fromkeys(found)))


def application_labels(application: Service | None, sidecar: Service) -> str:
    """Return a digest of the tags and metadata that discovery shows, or "" if the sidecar has the same.

    Callers see only sidecars. Those lack a tag that was set through the catalog, and a `Connect` block can replace all.
    """
    if application is None or (
        {*application.tags} == {*sidecar.tags} and application.meta.items() <= sidecar.meta.items()
    ):
        return ""
    return hashlib.sha256(repr((sorted({*application.tags}), sorted(application.meta.items()))).encode()).hexdigest()[
        :16
    ]


def is_leaving(sidecar: Service) -> bool:
    return claim_of(sidecar).is_leaving


def proof_for(address: str) -> str:
    """Return the notes of serfHealth for a host that the leader has reached at an address."""
    return PROOF_PREFIX + address


def proof_in(check: Check) -> str:
    return check.notes if check.notes.startswith(PROOF_PREFIX) and check.check_id == SERF_HEALTH_ID else ""


def is_proven(node: Node, checks: Iterable[Check]) -> bool:
    return proof_for(node.address) in map(proof_in, checks)


@lru_cache(maxsize=16384)
def _canonical(address: str, *, is_loopback: bool) -> str:
    with suppress(ValueError):
        ip = ip_address(address)
        if ip.is_loopback == is_loopback and not (ip.is_link_local or ip.is_unspecified or "%" in address):
            return str(ip)
    return ""


def address_digest(addresses: Iterable[Address]) -> int:
    """Return the number with which root's process confirms the addresses that a workload's rules capture."""
    return zlib.crc32("".join(f"{address} {port}," for address, port in addresses).encode())
