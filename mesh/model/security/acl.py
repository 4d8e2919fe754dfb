"""The stored ACL objects: policies, roles, tokens, auth methods and binding rules."""

import hashlib
from typing import Literal, NamedTuple, assert_never

import msgspec

from mesh.model.catalog import Service
from mesh.model.security.users import User
from mesh.names import fold

Resource = Literal[
    "acl", "agent", "event", "intention", "key", "keyring", "mesh", "node", "operator", "peering", "query", "service",
    "session",
]  # fmt: skip
Level = Literal["deny", "read", "list", "write"]
Default = Literal["allow", "deny"]
Mode = Literal["off", "warn", "deny"]

ANONYMOUS_SECRET = "anonymous"  # as in Consul, sending it is the same as sending no token
ANONYMOUS_ACCESSOR = "00000000-0000-0000-0000-000000000002"
GLOBAL_MANAGEMENT = "00000000-0000-0000-0000-000000000001"  # a policy ID
GLOBAL_READ_ONLY = "00000000-0000-0000-0000-000000000002"
BUILTIN_POLICIES = (GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY)


class Rule(NamedTuple):
    """One ACL rule, which sets the access level for a resource name or name prefix.

    `name` is empty for resources that have no names, such as `operator`.
    """

    resource: Resource
    name: str
    is_prefix: bool
    level: Level


class ServiceIdentity(msgspec.Struct, frozen=True):
    """An ACL service identity, which grants the permissions that a service and its sidecar need.

    It applies in the listed `datacenters`, or in all datacenters if the list is empty.
    """

    service: str
    datacenters: tuple[str, ...] = ()


class NodeIdentity(msgspec.Struct, frozen=True):
    """An ACL node identity: the permissions that an agent needs for its node."""

    node: str
    datacenter: str


class TemplatedPolicy(msgspec.Struct, frozen=True):
    """A reference to a built-in ACL policy template. `name` is the value to fill in, if the template needs one."""

    template: str
    name: str = ""
    datacenters: tuple[str, ...] = ()


class Grants(msgspec.Struct, frozen=True):
    """The policy IDs, identities and templated policies that are attached to a role or token."""

    policies: tuple[str, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicy, ...] = ()


class AclPolicy(msgspec.Struct, frozen=True, tag=True):
    """An ACL policy. `text` is the source as written, and `rules` is the parsed form."""

    policy_id: str
    name: str
    description: str = ""
    text: str = ""
    rules: tuple[Rule, ...] = ()
    datacenters: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class AclRole(msgspec.Struct, frozen=True, tag=True):
    """An ACL role: a named set of policies and identities."""

    role_id: str
    name: str
    description: str = ""
    grants: Grants = Grants()
    create_index: int = 0
    modify_index: int = 0


class GatewayScope(msgspec.Struct, frozen=True):
    """The gateway to whose needs a token is limited. `parent` is the accessor ID of the token that it follows.

    A token that a host has created with its own `is_of_host`. It works only while the host owns the service.
    """

    node: str
    service: str
    kind: str
    service_account: str = ""
    parent: str = ""
    is_of_host: bool = False


class HostScope(msgspec.Struct, frozen=True, kw_only=True):
    """The host to which a token belongs."""

    node: str
    is_server: bool = False


class Invitation(msgspec.Struct, frozen=True, kw_only=True):
    """The token that one login will get: either a user's, or one with policies and roles."""

    life_s: float
    user: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()


class AclToken(msgspec.Struct, frozen=True, tag=True):
    """An ACL token. It has the permissions in `grants` and those of the roles whose IDs are in `roles`.

    `accessor` is the token's public ID. In a token replicated from another datacenter, `secret` is empty and `digest`
    holds the SHA-256 digest of the secret.
    """

    accessor: str
    secret: str
    description: str = ""
    grants: Grants = Grants()
    roles: tuple[str, ...] = ()
    is_local: bool = False  # valid only in this datacenter
    auth_method: str = ""  # the auth method, if a login created the token
    created_at_s: float = 0.0  # Unix time
    expires_at_s: float = 0.0  # 0: never
    create_index: int = 0
    modify_index: int = 0
    digest: bytes = b""
    gateway: GatewayScope | None = None  # see `mesh.acl.gateway_tokens`
    addresses: tuple[str, ...] = ()  # see `mesh.acl.addresses`
    host: HostScope | None = None  # see `mesh.acl.host_tokens`
    user: User | None = None  # only a login sets it
    invitation: Invitation | None = None  # see `agent.server.leader.invitations`

    def __repr__(self) -> str:
        return f"AclToken(accessor={self.accessor!r})"


class AclAuthMethod(msgspec.Struct, frozen=True, tag=True):
    """An ACL auth method, which exchanges external credentials for a token. `config` has CamelCase keys."""

    name: str
    kind: str
    display_name: str = ""
    description: str = ""
    max_token_ttl_s: float = 0.0  # 0: tokens last until logout
    token_locality: Literal["", "local", "global"] = ""  # empty: local
    config: dict[str, object] = {}
    create_index: int = 0
    modify_index: int = 0

    def __repr__(self) -> str:  # omits `config`, which may contain credentials
        return f"AclAuthMethod(name={self.name!r}, kind={self.kind!r})"


class AclBindingRule(msgspec.Struct, frozen=True, tag=True):
    """An ACL binding rule: grants a role, policy or identity to the logins that match `selector`."""

    rule_id: str
    auth_method: str
    bind_type: str
    bind_name: str
    bind_vars: dict[str, str] = {}
    selector: str = ""
    description: str = ""
    create_index: int = 0
    modify_index: int = 0


class AclOwner(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The names that a host has `claimed`, and the names and patterns that were `granted` to it.

    All are case-folded, like `node`. The object is local to its datacenter. See `mesh.acl.owners`.
    """

    node: str
    claimed: tuple[str, ...] = ()
    granted: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0
    lost: tuple[str, ...] = ()  # the names that were revoked from a server, which may use any other
    projects: dict[str, str] = {}  # the Compose project from which each name is derived
    upstreams: dict[str, tuple[str, ...]] = {}  # the targets in each service's label `mesh.upstreams`
    adopted: dict[str, Service] = {}  # by folded ID: the instances that its agent may register again without a token


class Registrants(msgspec.Struct, frozen=True, kw_only=True):
    """The secrets of the tokens that registered the instances which share a leaf.

    `had_namespace` is true if their last leaf stated a namespace, which deleting its token must not shed.
    """

    secrets: tuple[str, ...]
    had_namespace: bool = False

    def __repr__(self) -> str:
        return "Registrants(...)"


class AclMode(msgspec.Struct, frozen=True, tag=True):
    """The cluster's ACL enforcement mode (off, warn or deny) and default policy.

    In warn mode, requests are allowed and missing permissions are reported. `default` is the policy for requests that
    match no ACL rule. If `is_of_file` is true, the mode came from a server's configuration file, and that file may
    change it again.
    """

    mode: Mode = "off"
    default: Default = "allow"
    is_of_file: bool = False
    create_index: int = 0
    modify_index: int = 0


class AclSource(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position in ACL replication: the ID of the source cluster and a Raft index in that cluster.

    `restore_id` identifies the source's last restore. A stored position may lack it and the source's name. `index`
    is 0 in a datacenter that does not replicate.
    """

    # Fields with a factory are never omitted, so a stored position keeps its encoding.
    cluster_id: str = msgspec.field(default_factory=str)
    index: int = msgspec.field(default_factory=int)
    datacenter: str = ""
    restore_id: str = ""


AclRow = AclPolicy | AclRole | AclToken | AclAuthMethod | AclBindingRule | AclOwner
AclKind = Literal["policy", "role", "token", "auth-method", "binding-rule", "owner"]
AclKey = tuple[AclKind, str]


def key_of(row: AclRow) -> AclKey:
    """Return the key of an ACL object: its kind and its ID."""
    match row:
        case AclPolicy():
            return "policy", row.policy_id
        case AclRole():
            return "role", row.role_id
        case AclToken():
            return "token", row.accessor
        case AclAuthMethod():
            return "auth-method", fold(row.name)
        case AclBindingRule():
            return "binding-rule", row.rule_id
        case AclOwner():
            return "owner", row.node
        case _:
            assert_never(row)


class AclUpdates(msgspec.Struct, frozen=True):
    """A batch of ACL changes that the source datacenter sends to a replicating datacenter.

    `rows` holds the new and changed ACL objects, and `gone` the keys of deleted ones. `source` is the source cluster's
    ID and the Raft index that the batch reflects.

    If `is_whole` is true, the batch is one page of a listing of all objects. `last` is then the last key on the page,
    or None on the final page.
    """

    source: AclSource
    rows: tuple[AclRow, ...] = ()
    gone: tuple[AclKey, ...] = ()
    is_whole: bool = False
    last: AclKey | None = None


def secret_digest(secret: str) -> bytes:
    """Return the SHA-256 digest of a token's secret.

    Secrets are random, so a slow hash is unnecessary. The result is not cached, because callers can send arbitrary
    secrets.
    """
    return hashlib.sha256(secret.encode(errors="surrogatepass")).digest()
