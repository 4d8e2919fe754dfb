"""The decision whether a host without a certificate may join the cluster.

A host joins by an entry of the admission list (`mesh.model.security.admissions`). The cluster's settings can only take
entries out of effect. A server needs more than a client, because it receives the CA's key.
"""

import ipaddress
from collections.abc import Collection, Iterable
from enum import Enum, auto
from fnmatch import fnmatchcase
from typing import Literal

import msgspec

from mesh.model.security.admissions import LOOPBACK, MACHINE, MANY, PRIVATE, AdmissionEntry
from mesh.model.security.agent_tls import AgentRole
from mesh.names import fold

Place = Literal["machine", "private", "elsewhere"]
"""The origin of a connection: the machine that received it, a private network, or any other."""

_PLACES: dict[str, Place] = {PRIVATE: "private", MACHINE: "machine", LOOPBACK: "machine"}


class JoinDecision(Enum):
    """The result for a host that no entry admits."""

    OPEN = auto()  # the cluster admits every host
    NEEDS_APPROVAL = auto()
    NEEDS_KEY = auto()
    NEEDS_TOKEN = auto()
    REVOKED = auto()


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A host that asks to join, with everything that it has proved."""

    role: AgentRole
    node: str = ""
    pin: str = ""
    address: str = ""
    place: Place = "elsewhere"
    proves_key: bool = False  # it has the gossip key, or a member has vouched for it with that key
    is_revoked: bool = False
    fills_vacancy: bool = False  # a voter is missing, and `retry_join` yields the host's address


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a cluster that limit its entries."""

    key_source: Literal["none", "generated", "operator"] = "generated"  # of the gossip key
    is_key_exposed: bool = False  # a compromised host has it
    token_roles: tuple[AgentRole, ...] = ()  # the roles for which not even the operator's key is enough
    is_restricted: bool = False  # the operator requires a join token or the operator's key
    certifies_clients: bool = False  # `auto_encrypt.allow_tls`, which is an exception to that
    is_open: bool = False
    enforces_acls: bool = False
    is_on_loopback: bool = False  # the servers are; elsewhere, port forwarding can make any caller seem local


def is_in_effect(entry: AdmissionEntry, policy: Policy, now_s: float) -> bool:
    """Return whether an entry admits hosts."""
    is_client, has_operators_key = entry.role == "client", policy.key_source == "operator"
    if entry.has_ended(now_s):
        return False
    if entry.kind == "token":
        return entry.uses_left > 0
    if entry.role in policy.token_roles:
        return False
    if entry.kind == "key":
        admits_client = policy.key_source == "generated" and is_client and not policy.is_restricted
        return (has_operators_key or admits_client) and not policy.is_key_exposed
    if policy.is_restricted:
        return False
    if has_operators_key:  # this key admits servers, so no address is enough to obtain it
        return bool(entry.pin) and is_client and not policy.is_open
    if entry.pin or is_client:
        return True
    # Without ACLs, every process on a server's machine could also approve a server.
    return not policy.enforces_acls and (entry.kind == "host" or policy.is_on_loopback)


def _matches(entry: AdmissionEntry, candidate: Candidate) -> bool:
    if entry.role != candidate.role or entry.kind == "token":
        return False
    if entry.kind == "host" and not entry.pin:  # a revocation ends it, so it is newer than any
        has_place = entry.role == "client" or (candidate.place == "private" and candidate.fills_vacancy)
        return fold(entry.node) == fold(candidate.node) and _is_in(candidate.address, entry.address) and has_place
    if candidate.is_revoked:
        return False
    if entry.pin:
        return (entry.node, entry.pin) == (candidate.node, candidate.pin)
    return candidate.proves_key if entry.kind == "key" else _has_host(entry, candidate.address, candidate.place)


def decide(
    candidate: Candidate, entries: Iterable[AdmissionEntry], policy: Policy, now_s: float
) -> AdmissionEntry | JoinDecision:
    """Return the first entry that admits a host without a join token, or else what the host lacks."""
    valid = [entry for entry in entries if entry.role == candidate.role and is_in_effect(entry, policy, now_s)]
    if found := next((entry for entry in valid if _matches(entry, candidate)), None):
        return found
    if candidate.is_revoked:
        return JoinDecision.REVOKED
    has_operators_key = policy.key_source == "operator"
    is_exempt = policy.certifies_clients and candidate.role == "client" if policy.is_restricted else policy.is_open
    if is_exempt and not has_operators_key and candidate.role not in policy.token_roles:
        return JoinDecision.OPEN
    if is_in_effect(AdmissionEntry(kind="host", role=candidate.role, pin="any"), policy, now_s):
        return JoinDecision.NEEDS_APPROVAL
    return JoinDecision.NEEDS_KEY if any(entry.kind == "key" for entry in valid) else JoinDecision.NEEDS_TOKEN


def is_own(entry: AdmissionEntry, node: str) -> bool:
    """Return whether an entry is for this host alone."""
    return fold(entry.node) == fold(node) and (entry.kind == "host" or _has_admitted(entry, node))


def can_use(entry: AdmissionEntry, node: str, address: str, place: Place) -> bool:
    """Return whether a member could join by an entry again, under any name. Its `address` is "" if it is unknown."""
    match entry.kind:
        case "host":
            return is_own(entry, node) or _is_in(address, entry.address)
        case "network":
            may_reach = entry.address == PRIVATE or (not address and entry.address not in _PLACES)
            return may_reach or _has_host(entry, address, place) or _has_admitted(entry, node)
        case "token":
            return _has_admitted(entry, node)
        case "key":
            return True


def _has_admitted(entry: AdmissionEntry, node: str) -> bool:
    """Return whether the node has used a shared entry, or may have."""
    if MANY in entry.admitted:
        return fnmatchcase(fold(node), fold(entry.node))
    return fold(node) in (*entry.admitted, *(fold(use.node) for use in entry.recent))


def _has_host(network: AdmissionEntry, address: str, place: Place) -> bool:
    return _PLACES[network.address] == place if network.address in _PLACES else _is_in(address, network.address)


def _is_in(host: str, network: str) -> bool:
    address = _parsed(host)
    return address is not None and bool(network) and address in ipaddress.ip_network(network)


def _parsed(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def place_of(host: str, own_addresses: Collection[str]) -> Place:
    """Classify the IP address of a peer. A network is private if the internet does not route it."""
    if (address := _parsed(host)) is None:
        return "elsewhere"
    if address.is_loopback or str(address) in own_addresses:
        return "machine"
    is_tunnelled = getattr(address, "teredo", None) or getattr(address, "sixtofour", None)
    return "elsewhere" if address.is_global or is_tunnelled else "private"


def approval_command(node: str, role: AgentRole, pin: str) -> str:
    """Return the command that admits the host whose public key has the fingerprint `pin`."""
    command = f"mesh join-token approve -node={node} -key={pin}"
    return f"{command} -role=server" if role == "server" else command
