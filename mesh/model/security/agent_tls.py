"""The replicated state of the agent CA, whose certificates identify the members of the cluster.

It is separate from the service CA (`mesh.model.security.ca`), so that changing that CA's provider cannot disconnect
agents.
"""

from enum import IntEnum
from typing import Literal

import msgspec

AgentRole = Literal["server", "client"]
CONTROLLER_NODES = "mesh-controller-*"  # the agents of a Kubernetes controller's pods
APPROVAL_S = 86400.0  # how long an approved host has to join, as with a client's join token


def datacenter_pattern(datacenter: str) -> str:
    """Return the node pattern of a server's join token that admits a whole datacenter. No node name matches it."""
    return f"{datacenter}/*"


class AgentRoot(msgspec.Struct, frozen=True):
    """A root of the agent CA. Only the active root has a private key."""

    certificate_pem: str
    private_key_pem: str = ""
    cross_pem: str = ""  # cross-signed by the previous root, for agents that missed the rotation
    retired_at_s: float = 0.0  # Unix seconds; 0 for the active root

    def __repr__(self) -> str:
        """Return a representation without the private key, which must not appear in logs or assertion messages."""
        return f"AgentRoot(retired_at_s={self.retired_at_s})"


class AgentKey(msgspec.Struct, frozen=True):
    """The public key in the latest certificate issued to a node. `pin` is the key's fingerprint."""

    node: str
    pin: str
    expires_at_s: float


class JoinToken(msgspec.Struct, frozen=True):
    """A join token as earlier format levels store it. `AdmissionEntry` describes the fields."""

    token_id: str
    role: AgentRole
    secret_hash: str
    created_at_s: float
    expires_at_s: float
    uses_left: int
    node: str = "*"
    replaces: bool = False
    recent: tuple[AgentKey, ...] = ()
    admitted: tuple[str, ...] = ()
    used_at_s: float = 0.0
    services: tuple[str, ...] = ()


class OtherDatacenter(msgspec.Struct, frozen=True):
    """The agent CA roots (PEM) of a remote datacenter.

    `is_mutual` is true if that datacenter also trusts our roots, so agents can present their certificates to it.
    """

    roots: tuple[str, ...]
    is_mutual: bool = False


class RecoveryKey(msgspec.Struct, frozen=True, kw_only=True):
    """The key that encrypts backups. It `is_confirmed` once an operator has stored a copy.

    It `is_printed` if the command that created it has shown it. Earlier releases did not record that, and created a key
    for `bootstrap_secure` without showing it.
    """

    secret: str
    is_confirmed: bool = False
    is_printed: bool = False

    def __repr__(self) -> str:  # omits the secret
        return f"RecoveryKey(is_confirmed={self.is_confirmed})"


class Stage(IntEnum):
    """The steps by which a cluster closes itself to hosts that are not admitted."""

    OPEN = 0
    ADMITTING = 1  # new hosts need a reason, and members obtain the gossip key
    ENCRYPTING = 2  # members send encrypted gossip, and still accept plaintext
    CLOSED = 3  # plaintext gossip and calls without a certificate are rejected


class Approval(msgspec.Struct, frozen=True, kw_only=True):
    """An approved host as earlier format levels store it."""

    node: str
    role: AgentRole
    pin: str
    expires_at_s: float


class Admission(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of closing a cluster to hosts that are not admitted."""

    stage: int = 0  # a `Stage`
    open_until_s: float = 0.0  # the end of the first hour
    gossip_key: bytes = b""  # as it was generated; a rotation changes only the members' keyrings
    approvals: tuple[Approval, ...] = ()
    kept_open_by: Literal["", "setting", "command"] = ""  # `open_admission`, or `mesh tls prefer`

    def __repr__(self) -> str:  # omits the key
        return f"Admission(stage={self.stage}, kept_open_by={self.kept_open_by!r})"


class AgentTls(msgspec.Struct, frozen=True):
    """The complete state of the CA that issues the agents' certificates.

    The first of `roots` is the active root. `roots` is empty until the CA is created. The join tokens, the approvals
    and the first hour move to the admission list at its first change (`mesh.state.tables.admissions`).
    """

    roots: tuple[AgentRoot, ...] = ()
    required: bool = False  # the operator requires certificates, and admits no host by its address
    servers_by_token: bool = False  # the gossip key is not enough to become a server
    join_tokens: tuple[JoinToken, ...] = ()
    revoked: dict[str, float] = {}  # node -> Unix seconds; certificates issued earlier are revoked
    datacenters: dict[str, OtherDatacenter] = {}
    create_index: int = 0
    modify_index: int = 0
    compromised: dict[str, str] = {}  # folded node -> the ID of the service CA's key when the node was revoked
    clients_by_token: bool = False  # the gossip key is not enough to become a client
    gossip_digests: dict[str, str] = {}  # folded node -> a digest of the gossip key when it was found compromised
    host_tokens: bool = False  # each agent obtains an ACL token for its host
    primary: str = ""  # the primary datacenter, if an operator has set it for all servers
    # The first revocation by servers that all record admissions (`mesh.ca.agents.AgentIdentity`), in Unix seconds.
    admissions_since_s: float = 0.0
    recovery_key: RecoveryKey | None = None  # here, because snapshots omit this state and their restore keeps it
    lost_servers: dict[str, str] = {}  # the RPC addresses of the servers that `mesh init -restore` revoked, by name
    admission: Admission = Admission()

    @property
    def is_closed(self) -> bool:
        """True if peers that present no certificate are rejected."""
        return self.required or (self.admission.stage == Stage.CLOSED and not self.admission.kept_open_by)

    @property
    def guards_servers(self) -> bool:
        """True if a machine needs a join token to become a server."""
        return self.required and self.servers_by_token


class AgentTrust(msgspec.Struct, frozen=True):
    """The part of the agent CA's state that agents need to verify each other's certificates.

    It has no secrets. `index` is the Raft index at which it was read.
    """

    cluster_id: str = ""
    roots: tuple[str, ...] = ()
    required: bool = False
    revoked: dict[str, float] = {}
    datacenters: dict[str, OtherDatacenter] = {}
    index: int = 0
    host_tokens: bool = False
    admissions_since_s: float = 0.0
    admits_by_address: bool = False  # the operator does not require certificates, although the cluster may
    stage: int = 0  # a `Stage`
    has_generated_key: bool = False

    @property
    def needs_tokens(self) -> bool:
        """True if a new host needs a join token or the operator's gossip key."""
        return self.required and not self.admits_by_address
