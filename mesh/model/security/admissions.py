"""The entries of the admission list, which decides whether a host without a certificate may join."""

from typing import Final, Literal

import msgspec

from mesh.model.security.agent_tls import AgentKey, AgentRole
from mesh.names import fold

EntryKind = Literal["host", "network", "token", "key"]

# The networks that have a name instead of a CIDR.
PRIVATE: Final = "private"  # every network that the internet does not route
MACHINE: Final = "machine"  # a server's own machine
LOOPBACK: Final = "loopback"  # the same, while the servers bind a loopback address
MANY: Final = "*"  # in `admitted`: too many hosts to record


class AdmissionEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One way to join the cluster in a role.

    | Kind | Admits |
    |---|---|
    | host | The name `node`, from the IP address `address`. An approval has the fingerprint `pin` instead. |
    | network | Any host in the network `address` |
    | token | The holder of a join token, whose secret has the hex SHA-256 `secret_hash`. `node` is a shell pattern. |
    | key | The holder of the gossip key |
    """

    kind: EntryKind
    role: AgentRole
    node: str = "*"
    address: str = ""
    pin: str = ""
    expires_at_s: float = 0.0  # 0 if it lasts
    admitted: tuple[str, ...] = ()  # the folded names of the hosts that have joined by a shared entry
    # The remaining fields are those of a token.
    token_id: str = ""
    secret_hash: str = ""
    created_at_s: float = 0.0
    used_at_s: float = 0.0
    uses_left: int = 0
    replaces: bool = False  # the host may take a name that is in use, with the services registered under it
    services: tuple[str, ...] = ()  # the names and patterns that each host is granted (see `mesh.acl.owners`)
    recent: tuple[AgentKey, ...] = ()  # the latest uses, each until it may no longer be repeated

    @property
    def entry_id(self) -> str:
        """The name by which an operator ends the entry. A new entry replaces the one with the same ID."""
        match self.kind:
            case "host":
                return f"approval:{self.pin}" if self.pin else host_id(self.node)
            case "network":
                return f"network:{self.address}"
            case "key":
                return f"key:{self.role}"
            case "token":
                return self.token_id

    def has_ended(self, now_s: float) -> bool:
        """Return whether the entry has expired, or is a used-up token whose last use can no longer be repeated."""
        is_used_up = self.kind == "token" and not self.uses_left
        return 0 < self.expires_at_s <= now_s or (is_used_up and all(use.expires_at_s <= now_s for use in self.recent))


def host_id(node: str) -> str:
    """Return the ID of the entry with a member's name and address."""
    return f"host:{fold(node)}"
