"""Every kind of finding, by its group. CONTRIBUTING.md has the steps for a new one.

A code is never renamed or reused. Two problems that can last concurrently have different codes, but a
problem keeps its code when it gets worse, or when its cause becomes known.
"""

from typing import Final

from mesh.diagnosis.declaration import SERVERS_TOPIC, Check, FindingKind, index_by_code

# Host

_HOST_CLOCK = Check(group="host", name="clock", is_advice=True, notifies="if strict")
HOST_CLOCK_OK = _HOST_CLOCK.passed("host-clock-ok")
HOST_CLOCK_UNSYNCHRONIZED = _HOST_CLOCK.kind(
    "host-clock-unsynchronized", "The system clock is not synchronized.", "warning"
)

_HOST_FILES = Check(group="host", name="files", title="open files")
HOST_FILES_OK = _HOST_FILES.passed("host-files-ok")
HOST_FILES_LOW = _HOST_FILES.kind("host-files-low", "The limit of open files is too low for an agent.", "warning")

_HOST_DISK = Check(group="host", name="disk")
HOST_DISK_OK = _HOST_DISK.passed("host-disk-ok")
HOST_DISK_LOW = _HOST_DISK.kind("host-disk-low", "The data directory has little free space.", "warning", "failure")
HOST_INODES_LOW = _HOST_DISK.kind("host-inodes-low", "The data directory has almost no free inodes.", "failure")
SERVER_SUSPENDED = _HOST_DISK.kind(
    "server-suspended", "The server has paused, because it cannot write to its disk.", "failure"
)

_PORTS = Check(group="host", name="ports")
PORTS_OK = _PORTS.passed("ports-ok")
AGENT_PORT_IN_USE = _PORTS.kind("agent-port-in-use", "Another process uses a port that an agent needs.", "failure")

_ADDRESS = Check(group="host", name="address")
ADDRESS_MISSING = _ADDRESS.kind("address-missing", "The host does not have its cluster address.", "failure")

_AGENT_CONFIG = Check(group="host", name="configuration")
AGENT_CONFIG_INVALID = _AGENT_CONFIG.kind(
    "agent-config-invalid", "The agent cannot start with its configuration.", "failure"
)

_UNIT = Check(group="host")
UNIT_OK = _UNIT.passed("unit-ok")
UNIT_DOWN = _UNIT.kind("unit-down", "One of Mesh's systemd units is stopped, masked or not responding.", "failure")
UNIT_DISABLED = _UNIT.kind("unit-disabled", "One of Mesh's systemd units will not start at boot.", "warning")
UNIT_RESTARTED = _UNIT.kind(
    "unit-restarted", "systemd has restarted one of Mesh's units within the last hour.", "warning"
)

_DOCKER = Check(group="host", name="Docker")
DOCKER_OK = _DOCKER.passed("docker-ok")
DOCKER_DOWN = _DOCKER.kind("docker-down", "Docker is not running.", "failure")
DOCKER_ERROR = _DOCKER.kind("docker-error", "Docker's state or settings cannot be read.", "failure")
DOCKER_RUNTIME_BYPASSED = _DOCKER.kind(
    "docker-runtime-bypassed", "The runtime `mesh` starts containers outside the mesh.", "failure"
)
DOCKER_RUNTIME_MISSING = _DOCKER.kind("docker-runtime-missing", "Docker has lost the runtime `mesh`.", "failure")
DOCKER_RUNTIME_UNSAVED = _DOCKER.kind(
    "docker-runtime-unsaved", "Docker will lose the runtime `mesh` at its next restart.", "failure"
)

_REDIRECTION = Check(group="host", name="redirection")
REDIRECTION_OK = _REDIRECTION.passed("redirection-ok")
REDIRECTION_NOT_CHECKED = _REDIRECTION.kind("redirection-not-checked", "The nftables rules cannot be read.", "unknown")
REDIRECTION_NO_LISTENER = _REDIRECTION.kind(
    "redirection-no-listener", "Connections are redirected to a port where nothing listens.", "failure"
)
REDIRECTION_OF_AGENT = _REDIRECTION.kind(
    "redirection-of-agent", "The agent's own connections are redirected to a sidecar.", "warning"
)
REDIRECTION_OUTDATED = _REDIRECTION.kind(
    "redirection-outdated", "The rules no longer match the sidecar's user or ports.", "warning"
)
REDIRECTION_MISSING = _REDIRECTION.kind(
    "redirection-missing", "No traffic is redirected to a transparent proxy.", "warning"
)

_FIREWALL = Check(group="host", name="firewall")
FIREWALL_HAS_MESH_RULES = _FIREWALL.kind(
    "firewall-has-mesh-rules", "The host's saved nftables ruleset contains Mesh's tables.", "warning", "failure"
)

_NOTIFICATIONS = Check(group="host", name="notifications", notifies="never")
NOTIFICATIONS_OK = _NOTIFICATIONS.passed("notifications-ok")
SCHEDULE_STOPPED = _NOTIFICATIONS.kind("schedule-stopped", "No scheduled check has finished recently.", "warning")
NOTIFICATION_UNDELIVERED = _NOTIFICATIONS.kind(
    "notification-undelivered", "A message cannot be delivered to the receiver.", "warning"
)

# Agent

_API = Check(group="agent", name="api")
AGENT_UNREACHABLE = _API.kind("agent-unreachable", "No agent responds at the API's address.", "failure")
API_CONNECTION_LIMIT = _API.kind(
    "api-connection-limit", "This address has reached the agent's limit of connections.", "failure"
)
API_RATE_LIMIT = _API.kind("api-rate-limit", "The agent limits the rate of requests.", "failure")

_COVERAGE = Check(group="agent", name="coverage")
TOO_LITTLE_CHECKED = _COVERAGE.kind("too-little-checked", "Half of the essential queries have failed.", "failure")

_RELOAD = Check(group="agent", name="reload")
RELOAD_FAILED = _RELOAD.kind(
    "reload-failed", "The latest reload failed, so the earlier configuration applies.", "failure"
)

_CLOCK = Check(group="agent", name="clock", topic="t")
CLOCK_OK = _CLOCK.passed("clock-ok")
CLOCK_OFFSET = _CLOCK.kind("clock-offset", "This host's clock differs from the servers' clock.", "failure")

_FILES = Check(group="agent", name="files", title="open files", is_advice=True, notifies="if strict")
FILES_OK = _FILES.passed("files-ok")
FILES_LOW = _FILES.kind("files-low", "The agent's limit of open files is low.", "warning")

_LEADER = Check(group="cluster", name="leader", topic=SERVERS_TOPIC)
# The gossip health score also rises when another member fails, so it is listed with the advice.
_GOSSIP = Check(
    group="agent", name="gossip", is_advice=True, notifies="if strict", topic="g", effect_of=(_ADDRESS, _LEADER)
)
GOSSIP_OK = _GOSSIP.passed("gossip-ok")
GOSSIP_UDP_BLOCKED = _GOSSIP.kind("gossip-udp-blocked", "Members respond only over TCP.", "warning")
GOSSIP_TIMEOUTS = _GOSSIP.kind("gossip-timeouts", "Gossip probes time out.", "warning")

_DATA_PLANE = Check(group="agent", name="data plane")
NOT_COMPILED = _DATA_PLANE.kind("not-compiled", "The data plane is not compiled, so it is slower.", "ok")

_DISK = Check(group="agent", name="disk", is_advice=True)
DISK_OK = _DISK.passed("disk-ok")
DISK_LOW = _DISK.kind("disk-low", "The agent's data directory has little free space.", "warning", "failure")
INODES_LOW = _DISK.kind("inodes-low", "The agent's data directory has almost no free inodes.", "failure")

_MEMORY = Check(group="agent", name="memory", is_advice=True, notifies="if strict")
MEMORY_OK = _MEMORY.passed("memory-ok")
MEMORY_LOW = _MEMORY.kind("memory-low", "The host has little available memory.", "warning")

_WORKERS = Check(group="agent", name="workers")
WORKER_PROBLEM = _WORKERS.kind(
    "worker-problem",
    "A proxy worker cannot use a listener.",
    "warning",
)
OLD_WORKERS = _WORKERS.kind("old-workers", "Replaced workers still carry connections.", "ok")

_SANDBOX = Check(group="agent", name="sandbox", is_advice=True, notifies="if strict")
SANDBOX_GAP = _SANDBOX.kind("sandbox-gap", "The proxy workers are not fully confined.", "warning")

_JWKS = Check(group="agent", name="jwks", topic="j")
JWKS_UNAVAILABLE = _JWKS.kind("jwks-unavailable", "The keys of a JWT issuer cannot be fetched.", "warning")

_LOOKUPS = Check(group="agent", name="lookups")
LOOKUP_CACHE_FULL = _LOOKUPS.kind(
    "lookup-cache-full", "The cache that answers lookups without a server is full, or nearly full.", "warning"
)

_SUBSCRIPTIONS = Check(group="agent", name="subscriptions", topic="u")
SUBSCRIPTIONS_OK = _SUBSCRIPTIONS.passed("subscriptions-ok")
SUBSCRIPTIONS_STALE = _SUBSCRIPTIONS.kind(
    "subscriptions-stale", "The stream of updates from the servers is down or stale.", "warning"
)

# Cluster

LEADER_OK = _LEADER.passed("leader-ok")
NO_LEADER = _LEADER.kind("no-leader", "The cluster has no leader, or this agent knows none.", "failure")
NO_SERVER = _LEADER.kind("no-server", "This agent cannot reach any server.", "failure")
AGENT_REJECTED = _LEADER.kind("agent-rejected", "The servers reject this agent's certificate.", "failure")

_SERVER_FIREWALL = Check(group="cluster", name="firewall", topic=SERVERS_TOPIC)
SERVER_PORT_BLOCKED = _SERVER_FIREWALL.kind(
    "server-port-blocked", "A firewall blocks one of a server's ports.", "failure"
)

_STATE = Check(group="cluster", name="state")
STATE_NOT_CHECKED = _STATE.kind("state-not-checked", "Without a leader, the stored state cannot be checked.", "unknown")

_SCOPE = Check(group="cluster", name="scope")
ONLY_AGENT_CHECKED = _SCOPE.kind(
    "only-agent-checked", "The servers do not know the token, as with a recovery token.", "unknown"
)

_REVOKED_SERVER = Check(group="cluster", name="revoked")
SERVER_REVOKED = _REVOKED_SERVER.kind("server-revoked", "The cluster has revoked this server.", "failure")

_JOIN = Check(group="cluster", name="join")
JOIN_FAILED = _JOIN.kind("join-failed", "This agent cannot join its cluster.", "failure", "warning")
JOIN_NEEDS_APPROVAL = _JOIN.kind("join-needs-approval", "This agent waits for an approval to join.", "failure")
AWAITS_CLUSTER = _JOIN.kind("awaits-cluster", "This server knows of a cluster, and founds no other.", "warning")
OTHER_CLUSTER = _JOIN.kind("other-cluster", "The servers belong to another cluster than this agent.", "failure")

_NEW_HOSTS = Check(group="cluster", name="new hosts", topic="new hosts")
HOST_WAITING = _NEW_HOSTS.kind("host-waiting", "A host waits for an approval to join.", "warning")

_NODE_NAME = Check(group="cluster", name="name")
NODE_NAME_TAKEN = _NODE_NAME.kind("node-name-taken", "Another node has this agent's name.", "failure")

_NODE_ID = Check(group="cluster", name="node ID", topic="i")
NODE_ID_SHARED = _NODE_ID.kind("node-id-shared", "Several nodes have the same ID.", "failure")

_NODE = Check(group="cluster")
NODE_ADDRESS_TAKEN = _NODE.kind(
    "node-address-taken", "A member advertises the address of another node or instance.", "warning"
)

_DATACENTER = Check(group="cluster", name="datacenter")
DATACENTER_NAME_TAKEN = _DATACENTER.kind(
    "datacenter-name-taken", "Another cluster has this datacenter's name.", "failure"
)

_POD_NETWORK = Check(group="cluster", name="pod network")
POD_NETWORK_UNREACHABLE = _POD_NETWORK.kind(
    "pod-network-unreachable", "This host cannot reach the agents in pods.", "failure"
)

_SERVERS = Check(group="cluster", name="servers")
SERVERS_UNHEALTHY = _SERVERS.kind("servers-unhealthy", "A server is down, or too far behind the leader.", "failure")
TOKEN_UNVERIFIED = _SERVERS.kind("token-unverified", "No server could verify the ACL token.", "failure")

_TOLERANCE = Check(group="cluster", name="losses", title="failure tolerance", is_advice=True, notifies="if strict")
FAILURE_TOLERANCE_OK = _TOLERANCE.passed("failure-tolerance-ok")
SINGLE_SERVER = _TOLERANCE.kind("single-server", "The cluster has only one server.", "ok")
NO_FAILURE_TOLERANCE = _TOLERANCE.kind(
    "no-failure-tolerance", "The cluster loses quorum if one more server fails.", "warning"
)

_REPLICAS = Check(group="cluster", name="replicas")
REPLICAS_OK = _REPLICAS.passed("replicas-ok")
REPLICA_VOTES = _REPLICAS.kind("replica-votes", "A read replica is still needed as a voter.", "warning")
REPLICAS_UNHEALTHY = _REPLICAS.kind(
    "replicas-unhealthy", "A read replica is down, or too far behind the leader.", "warning"
)

_RAFT = Check(group="cluster", name="raft")
SERVER_NOT_IN_RAFT = _RAFT.kind("server-not-in-raft", "The leader has not added a running server to Raft.", "warning")

_CLOCKS = Check(group="cluster", name="clocks")
MEMBER_CLOCK_OFFSET = _CLOCKS.kind(
    "member-clock-offset", "A member's clock differs from the cluster's time.", "warning"
)

_MEMBERS = Check(group="cluster", name="members", effect_of=(_ADDRESS,))
MEMBERS_OK = _MEMBERS.passed("members-ok")
MEMBERS_FAILED = _MEMBERS.kind(
    "members-failed", "Members have failed. It is a failure if services are down with them.", "warning", "failure"
)

_LEFT = Check(group="cluster", notifies="if strict")
HOST_LEFT = _LEFT.kind("host-left", "A host has left within the hour, with the last instance of a service.", "warning")

_VERSIONS = Check(group="cluster", name="versions", is_advice=True, notifies="if strict")
VERSIONS_OK = _VERSIONS.passed("versions-ok")
MIXED_VERSIONS = _VERSIONS.kind("mixed-versions", "The agents run different versions.", "warning")

_UPDATES = Check(group="cluster", name="updates")
UPDATES_OK = _UPDATES.passed("updates-ok")
AGENTS_STALE = _UPDATES.kind("agents-stale", "Agents are alive in gossip, but get no updates.", "warning", "failure")

_REMOVALS = Check(group="cluster", name="removals")
REMOVALS_PENDING = _REMOVALS.kind(
    "removals-pending", "The servers have not stored the removal of a workload yet.", "warning"
)

_OVERLOAD = Check(group="cluster", name="overload")
OVERLOAD_OK = _OVERLOAD.passed("overload-ok")
OVERLOAD_NOT_CHECKED = _OVERLOAD.kind(
    "overload-not-checked", "An agent did not report its throttled callers.", "unknown"
)
READS_THROTTLED = _OVERLOAD.kind("reads-throttled", "Overload protection has throttled a caller's reads.", "warning")

_BACKUPS = Check(group="cluster", name="backups")
BACKUPS_OK = _BACKUPS.passed("backups-ok")
BACKUPS_NOT_CHECKED = _BACKUPS.kind("backups-not-checked", "A server did not report its backups.", "unknown")
BACKUP_FAILED = _BACKUPS.kind("backup-failed", "Scheduled backups fail on a server.", "warning", "failure")
BACKUP_PENDING = _BACKUPS.kind("backup-pending", "The leader has not finished its first backup.", "ok")
BACKUP_OVERDUE = _BACKUPS.kind("backup-overdue", "The latest backup is older than two intervals.", "failure")
BACKUPS_UNSCHEDULED = _BACKUPS.kind(
    "backups-unscheduled", "Some servers have no scheduled backups.", "ok", "warning", "failure"
)

_BACKUP_COPIES = Check(group="cluster", name="backup copies")
BACKUP_COPIES_OK = _BACKUP_COPIES.passed("backup-copies-ok")
BACKUP_COPY_PENDING = _BACKUP_COPIES.kind(
    "backup-copy-pending", "The leader has finished no copy since its start.", "unknown"
)
BACKUP_COPY_FAILED = _BACKUP_COPIES.kind(
    "backup-copy-failed", "The command that copies backups fails.", "warning", "failure"
)
BACKUPS_NOT_COPIED = _BACKUP_COPIES.kind(
    "backups-not-copied", "A server's backups are not copied to another machine.", "ok", "warning"
)

_RECOVERY_KEY = Check(group="cluster", name="recovery key", is_advice=True, notifies="if strict")
NO_RECOVERY_KEY = _RECOVERY_KEY.kind("no-recovery-key", "Backups are not encrypted.", "ok")
RECOVERY_KEY_UNCONFIRMED = _RECOVERY_KEY.kind(
    "recovery-key-unconfirmed", "Nobody has confirmed that the recovery key is stored.", "warning"
)

_REPLICATION = Check(group="cluster", name="replication")
REPLICATION_OK = _REPLICATION.passed("replication-ok")
REPLICATION_PAUSED = _REPLICATION.kind(
    "replication-paused", "Replication from the primary datacenter is paused.", "failure"
)
REPLICATION_NO_PRIMARY = _REPLICATION.kind(
    "replication-no-primary", "Replication is on, but the leader has no `primary_datacenter`.", "warning"
)
REPLICATION_NOT_ENABLED = _REPLICATION.kind(
    "replication-not-enabled", "The primary's config entries and intentions do not apply here.", "warning"
)
REPLICATION_LAG = _REPLICATION.kind(
    "replication-lag", "Replicated config entries and intentions are out of date.", "warning", "failure"
)
SECONDARY_BEHIND = _REPLICATION.kind(
    "secondary-behind", "New denies do not reach a secondary datacenter.", "warning", "failure"
)

_REMOTE_CLUSTER = Check(group="cluster")
DATACENTER_OK = _REMOTE_CLUSTER.passed("datacenter-ok")
DATACENTER_UNREACHABLE = _REMOTE_CLUSTER.kind(
    "datacenter-unreachable", "The servers of another datacenter do not respond.", "failure"
)
DATACENTER_SPLIT = _REMOTE_CLUSTER.kind(
    "datacenter-split", "Two clusters have the name of another datacenter.", "failure"
)
DATACENTER_UNTRUSTED = _REMOTE_CLUSTER.kind(
    "datacenter-untrusted", "The CA roots of another datacenter have not arrived.", "warning"
)
PEERING_OK = _REMOTE_CLUSTER.passed("peering-ok")
PEERING_FAILED = _REMOTE_CLUSTER.kind("peering-failed", "The connection to a peer fails.", "failure")
PEERING_PENDING = _REMOTE_CLUSTER.kind("peering-pending", "A peering token has not been used.", "warning")
PEERING_CONNECTING = _REMOTE_CLUSTER.kind("peering-connecting", "A peering is not connected yet.", "warning")
PEERING_TERMINATED = _REMOTE_CLUSTER.kind("peering-terminated", "The peer has deleted the peering.", "warning")
PEERING_PROBLEM = _REMOTE_CLUSTER.kind("peering-problem", "A peering reports another problem.", "warning")

# Access

_TOKEN = Check(group="access", name="token")
TOKEN_UNKNOWN = _TOKEN.kind("token-unknown", "The ACL token is mistyped, expired or deleted.", "failure")

_DEV_MODE = Check(group="access", name="everybody", title="dev mode")
DEV_MODE_OK = _DEV_MODE.passed("dev-mode-ok")

_AGENT_TLS = Check(group="access", name="machines", title="agent TLS", is_advice=True, notifies="if strict")
AGENT_TLS_OK = _AGENT_TLS.passed("agent-tls-ok")
AGENT_TLS_OPTIONAL = _AGENT_TLS.kind(
    "agent-tls-optional", "Agents need no certificate to join or to query the servers.", "warning"
)
SERVERS_UNGUARDED = _AGENT_TLS.kind("servers-unguarded", "The gossip key is enough to add a server.", "warning")

_GOSSIP_KEY = Check(group="access", name="gossip", is_advice=True, notifies="if strict")
GOSSIP_ENCRYPTION_OK = _GOSSIP_KEY.passed("gossip-encryption-ok")
GOSSIP_UNENCRYPTED = _GOSSIP_KEY.kind("gossip-unencrypted", "Gossip is not encrypted.", "warning")

_REVOKED_NODES = Check(group="access", name="revoked", title="revoked nodes")
REVOKED_NODE_RUNNING = _REVOKED_NODES.kind("revoked-node-running", "A revoked node is still a live member.", "warning")

_COMPROMISED = Check(group="access", name="compromised")
COMPROMISED_ACTIVE_CA = _COMPROMISED.kind(
    "compromised-active-ca", "A compromised host has certificates from the active CA.", "warning"
)
COMPROMISED_OLD_CA = _COMPROMISED.kind(
    "compromised-old-ca", "A compromised host has certificates from a trusted old CA.", "warning"
)
COMPROMISED_GOSSIP_KEY = _COMPROMISED.kind(
    "compromised-gossip-key", "A compromised host has a gossip key that is in use.", "warning"
)

_REVOCATIONS = Check(group="access", name="revocations")
REVOCATIONS_INCOMPLETE = _REVOCATIONS.kind(
    "revocations-incomplete", "Some service certificates could not be revoked.", "warning"
)

_JOIN_TOKENS = Check(group="access", name="join tokens", is_advice=True, notifies="if strict")
JOIN_TOKEN_IDLE = _JOIN_TOKENS.kind(
    "join-token-idle", "A join token still admits hosts long after its last use.", "warning"
)

_ACLS = Check(group="access", name="callers", title="ACLs", is_advice=True, notifies="if strict")
ACLS_OK = _ACLS.passed("acls-ok")
ACLS_OFF = _ACLS.kind("acls-off", "ACLs are off.", "warning")
ACLS_WARN_MODE = _ACLS.kind("acls-warn-mode", "ACLs are in warn mode, and not enforced.", "warning")
ACLS_DEFAULT_ALLOW = _ACLS.kind("acls-default-allow", "The default ACL policy is allow.", "warning")

_ACL_REPLICATION = Check(group="access", name="tokens", title="ACL replication")
ACL_REPLICATION_OK = _ACL_REPLICATION.passed("acl-replication-ok")
ACL_REPLICATION_FAILED = _ACL_REPLICATION.kind(
    "acl-replication-failed", "Tokens are not replicated from the primary datacenter.", "warning"
)

_CREDENTIAL = Check(group="access", name="credential", is_advice=True, notifies="if strict")
SHARED_CREDENTIAL = _CREDENTIAL.kind("shared-credential", "Joined hosts share one credential.", "warning")

_INTENTIONS = Check(group="access", name="services", title="intentions", is_advice=True, notifies="if strict")
INTENTIONS_OK = _INTENTIONS.passed("intentions-ok")
INTENTIONS_DEFAULT_ALLOW = _INTENTIONS.kind(
    "intentions-default-allow", "Calls that match no intention are allowed.", "warning"
)

_DEFAULT_POLICY = Check(group="access", name="default policy")
DEFAULT_DENY_PARTIAL = _DEFAULT_POLICY.kind(
    "default-deny-partial", "Some agents set deny, but the cluster's default is allow.", "warning"
)

_LOGINS = Check(group="access", name="logins")
LOGIN_LIMIT = _LOGINS.kind("login-limit", "A user is at the limit of logins.", "warning")
LOGIN_META_TOO_LARGE = _LOGINS.kind("login-meta-too-large", "A login has more metadata than servers accept.", "warning")
LOGIN_WITHOUT_USER = _LOGINS.kind("login-without-user", "Logins name no user, so the users' gateway denies them.", "ok")

_POLICIES = Check(group="access", name="policies")
POLICIES_OK = _POLICIES.passed("policies-ok")

_ACCESS = Check(group="access")
API_REQUESTS_DENIED = _ACCESS.kind(
    "api-requests-denied",
    "An agent keeps [denying a service's requests](../how-to/incidents.md#denied-requests-to-the-agent).",
    "failure",
    "warning",
    "ok",
)
SERVER_SETTINGS_DIFFER = _ACCESS.kind(
    "server-settings-differ", "A security setting differs between the servers.", "warning"
)
AUTH_METHOD_INVALID = _ACCESS.kind(
    "auth-method-invalid", "An auth method's configuration denies every login.", "failure"
)
AUTH_METHOD_EMAIL = _ACCESS.kind(
    "auth-method-email", "An auth method maps email addresses, which must be verified.", "ok", "warning"
)
GATEWAY_OWNED_BY_CLIENT = _ACCESS.kind(
    "gateway-owned-by-client", "A gateway belongs to a client, which can obtain its keys.", "warning"
)
NO_CALLER = _ACCESS.kind("no-caller", "The service in a `Sidecar`'s annotation `mesh/caller` is not running.", "ok")
NO_WORKLOAD = _ACCESS.kind("no-workload", "A policy selects no proxy.", "warning")
UNKNOWN_PRINCIPAL = _ACCESS.kind(
    "unknown-principal", "No service has a principal's namespace and service account.", "warning"
)
UNMATCHED_SOURCE = _ACCESS.kind(
    "unmatched-source", "An intention's source [misses the pods](../kubernetes/identity.md) that it names.", "warning"
)
UNCOVERED_PORT = _ACCESS.kind(
    "uncovered-port", "An intention does not cover all ports of the pods that it names.", "warning"
)
ORIGINAL_POLICY_BYPASSED = _ACCESS.kind(
    "original-policy-bypassed",
    "A policy for [Flagger's Services](../kubernetes/canaries.md#access-to-the-generated-services) admits a caller "
    "that the original Service denies.",
    "warning",
)
NO_INTENTION = _ACCESS.kind(
    "no-intention", "Intentions deny a caller that an `ALLOW` policy admits, or the gateway of a route.", "warning"
)
GATEWAY_DENIED = _ACCESS.kind(
    "gateway-denied", "Authorization policies deny every call of a gateway to a route's backend.", "warning"
)
NOT_ENFORCED = _ACCESS.kind(
    "not-enforced", "Callers can [bypass the sidecar](intentions.md#rules-that-are-not-enforced).", "warning"
)
NEVER_MATCHES = _ACCESS.kind("never-matches", "A name, path, host, method or port looks mistyped.", "warning")
NO_REQUEST_AUTHENTICATION = _ACCESS.kind(
    "no-request-authentication", "A policy tests claims that nothing verifies.", "warning"
)
PROTOCOL_ASSUMED = _ACCESS.kind(
    "protocol-assumed", "A selected service declares no protocol, so its sidecar assumes `http`.", "warning"
)
JWT_SKIPPED = _ACCESS.kind("jwt-skipped", "A port skips JWT verification only because of its name.", "warning")
NO_RULES = _ACCESS.kind("no-rules", "A `DENY` policy has no rules.", "warning")
NEEDS_HTTP = _ACCESS.kind("needs-http", "HTTP conditions or JWT rules fail closed on a `tcp` service.", "failure")
NO_PROVIDER = _ACCESS.kind(
    "no-provider",
    "An [authorization provider](../how-to/external-authorization.md) is missing or cannot be called.",
    "failure",
)
SHARED_NAME = _ACCESS.kind("shared-name", "Callers from other namespaces bypass a resource.", "warning")
NAMESPACE_IGNORED = _ACCESS.kind("namespace-ignored", "A stored policy excludes a name in every namespace.", "warning")
DRY_RUN_ENFORCED = _ACCESS.kind(
    "dry-run-enforced", "A policy is stored without its annotation `istio.io/dry-run`.", "warning"
)
CHANGED_MEANING = _ACCESS.kind(
    "changed-meaning",
    "A selector reaches more namespaces than in Istio, or a login denies users whose email address is not verified.",
    "warning",
)
OUTDATED_RESOURCE = _ACCESS.kind(
    "outdated-resource", "`mesh apply` would reject a stored resource, or give it another effect.", "warning"
)
INVALID_RESOURCE = _ACCESS.kind("invalid-resource", "A stored resource is now invalid.", "failure")
EGRESS_DENIED = _ACCESS.kind("egress-denied", "Intentions deny every call through an egress gateway.", "failure")
EGRESS_UNAUTHENTICATED = _ACCESS.kind(
    "egress-unauthenticated", "An egress listener cannot enforce a host's intentions.", "warning"
)
NOT_EXPORTED = _ACCESS.kind(
    "not-exported", "An intention allows a peer to which the destination is not exported.", "warning"
)
NOT_CHECKED = _ACCESS.kind("not-checked", "The ACL token cannot read all services and nodes.", "unknown")
UNREGISTERED_SERVICE = _ACCESS.kind(
    "unregistered-service",
    "A rule names a service that is not registered. Only in notes, and in a status in Kubernetes.",
    "warning",
)

# Certificates

_SERVICE_CA = Check(group="certificates", name="services")
CA_OK = _SERVICE_CA.passed("ca-ok")
NO_CA = _SERVICE_CA.kind("no-ca", "The cluster has no CA yet.", "failure")
CA_EXPIRY = _SERVICE_CA.kind(
    "ca-expiry", "The certificate of the service CA expires soon, or has expired.", "warning", "failure"
)

_AGENT_CERTIFICATE = Check(group="certificates", name="agent", topic="r")
AGENT_CERTIFICATE_OK = _AGENT_CERTIFICATE.passed("agent-certificate-ok")
AGENT_CERTIFICATE_EXPIRY = _AGENT_CERTIFICATE.kind(
    "agent-certificate-expiry", "The agent's certificate expires soon, or has expired.", "warning", "failure"
)

_HTTPS = Check(group="certificates", name="https")
HTTPS_CERTIFICATE_OK = _HTTPS.passed("https-certificate-ok")
HTTPS_NOT_CHECKED = _HTTPS.kind("https-not-checked", "The certificate of the HTTPS API cannot be read.", "unknown")
HTTPS_CERTIFICATE_EXPIRY = _HTTPS.kind(
    "https-certificate-expiry", "The certificate of the HTTPS API expires soon, or has expired.", "warning", "failure"
)

_RENEWAL = Check(group="certificates", name="renewal", topic="r")
RENEWAL_OK = _RENEWAL.passed("renewal-ok")
RENEWAL_STOPPED = _RENEWAL.kind(
    "renewal-stopped", "This host's service certificates are not being renewed.", "warning", "failure"
)

_PUBLIC = Check(group="certificates", name="public")
PUBLIC_CERTIFICATE_OK = _PUBLIC.passed("public-certificate-ok")
PUBLIC_CERTIFICATE_EXPIRY = _PUBLIC.kind(
    "public-certificate-expiry", "A public certificate expires while no server can renew it.", "warning", "failure"
)

_CERTIFICATE = Check(group="certificates")
CHALLENGE_MISDIRECTED = _CERTIFICATE.kind(
    "challenge-misdirected", "A host name leads to a gateway that does not respond to its ACME challenges.", "warning"
)
CERTIFICATE_VALIDITY = _CERTIFICATE.kind(
    "certificate-validity", "A stored certificate is not valid or expires soon. Only in notes.", "warning"
)
CRL_EXPIRED = _CERTIFICATE.kind(
    "crl-expired", "A stored certificate revocation list has expired. Only in notes.", "warning"
)

# Gateways

_GATEWAY = Check(group="gateways")
GATEWAY_STATUS = _GATEWAY.kind(
    "gateway-status", "A gateway, a route or a certificate has a failed condition.", "failure"
)
HOST_CONFLICT = _GATEWAY.kind(
    "host-conflict",
    "Routes of several namespaces have a host name that is not [shared](../how-to/acl-tokens.md#host-names).",
    "warning",
)
MESH_GATEWAYS_DOWN = _GATEWAY.kind("mesh-gateways-down", "No mesh gateway of a remote cluster is healthy.", "warning")

# Services

_HEALTH = Check(group="services", name="health")
SERVICES_OK = _HEALTH.passed("services-ok")

_CATALOG = Check(group="services", name="catalog")
NOT_IN_CATALOG = _CATALOG.kind("not-in-catalog", "Services of this agent are missing from the catalog.", "warning")

_SIDECAR_FIREWALL = Check(group="services", name="firewall")
SIDECAR_PORT_BLOCKED = _SIDECAR_FIREWALL.kind(
    "sidecar-port-blocked", "A firewall blocks the port of a sidecar.", "failure"
)
LOOPBACK_BLOCKED = _SIDECAR_FIREWALL.kind(
    "loopback-blocked", "The host's firewall drops a sidecar's packets on the interface `lo`.", "warning"
)

_PROXIES = Check(group="services", name="proxies")
PROXIES_DENIED = _PROXIES.kind("proxies-denied", "The ACL token of Envoys on other hosts is denied.", "failure")
PROXIES_REJECTED = _PROXIES.kind(
    "proxies-rejected", "Proxies on other hosts have rejected their latest configuration.", "failure"
)
PROXIES_DISCONNECTED = _PROXIES.kind("proxies-disconnected", "Envoys on other hosts have no xDS stream.", "warning")
PROXIES_PENDING = _PROXIES.kind(
    "proxies-pending", "The configuration of proxies on other hosts has not arrived.", "warning"
)

_WORKLOADS = Check(group="services", name="workloads")
WORKLOADS_OK = _WORKLOADS.passed("workloads-ok")


_TRAFFIC = Check(group="services", name="traffic")
TRAFFIC_OK = _TRAFFIC.passed("traffic-ok")
TRAFFIC_NOT_CHECKED = _TRAFFIC.kind("traffic-not-checked", "Some hosts have sent no traffic metrics.", "unknown")
TRAFFIC_UNEXPLAINED = _TRAFFIC.kind(
    "traffic-unexplained", "Services fail or are slow, and neither a suspect nor an outage explains it.", "ok"
)
TRAFFIC_STOPPED = _TRAFFIC.kind("traffic-stopped", "Steady calls have stopped abruptly.", "ok")
CONNECTIONS_CLOSED = _TRAFFIC.kind("connections-closed", "A service's own sidecar has reset open connections.", "ok")

_TELEMETRY = Check(group="services", name="telemetry")
EXPORT_FAILED = _TELEMETRY.kind(
    "export-failed",
    "Spans or access logs do not reach their collector or file. For this host's files and its "
    "`OTEL_EXPORTER_OTLP_ENDPOINT`, the title is `workers`.",
    "warning",
)
TRACE_FORMAT_UNREAD = _TELEMETRY.kind(
    "trace-format-unread", "Calls get no spans, because Mesh does not read the format of their trace header.", "ok"
)


_SERVICE = Check(group="services")
SUSPECT = _SERVICE.kind(
    "suspect",
    "The service is the [likely cause of an incident](../how-to/incidents.md), and has no other finding "
    "about its calls.",
    "ok",
    "warning",
    "failure",
)
SUSPECT_HOST = _SERVICE.kind(
    "suspect-host", "Calls of several services fail or are slow on one host.", "ok", "warning", "failure"
)
SUSPECT_LINK = _SERVICE.kind(
    "suspect-link", "Calls of several services fail or are slow between two hosts.", "ok", "warning", "failure"
)
SERVICE_STARTING = _SERVICE.kind("service-starting", "A container's health check has not passed yet.", "ok")
SERVICE_DEPLOYING = _SERVICE.kind("service-deploying", "Instances start or stop, and others are healthy.", "ok")
INSTANCES_CRITICAL = _SERVICE.kind(
    "instances-critical", "Some or all instances fail a health check.", "warning", "failure"
)
NOT_LISTENING = _SERVICE.kind("not-listening", "Nothing listens at the application's port.", "warning", "failure")
CALLS_FAIL = _SERVICE.kind(
    "calls-fail", "Calls to the service fail, for any reason that no other finding reports.", "warning", "failure"
)
INSTANCE_FAILING = _SERVICE.kind(
    "instance-failing", "One instance fails, and retries or ejection hide that.", "warning", "failure"
)
CALLS_HANG = _SERVICE.kind("calls-hang", "Calls get no response.", "warning", "failure")
INSTANCES_SLOW = _SERVICE.kind("instances-slow", "Some instances are slower than the others.", "ok")
CALLS_DENIED = _SERVICE.kind("calls-denied", "An intention or a policy denies a caller.", "warning", "failure")
EXTERNAL_CALLS_DENIED = _SERVICE.kind(
    "external-calls-denied", "An intention denies the service's connections to external hosts.", "warning"
)
EXTERNAL_CALLS_BLOCKED = _SERVICE.kind(
    "external-calls-blocked", "Egress rules block the service's connections.", "warning"
)
RETRIES_MULTIPLY_LOAD = _SERVICE.kind("retries-multiply-load", "Retries multiply the service's load.", "warning")
RETRY_BUDGET_EXHAUSTED = _SERVICE.kind(
    "retry-budget-exhausted", "The callers' retry budget prevents retries.", "warning"
)
CONCURRENCY_LIMIT = _SERVICE.kind(
    "concurrency-limit", "Instances reject requests at their limit of concurrent requests.", "warning"
)
MAYBE_OVERLOADED = _SERVICE.kind(
    "maybe-overloaded", "The service seems overloaded, and has no limit that rejects the excess.", "ok"
)
OUTDATED_CONNECTIONS = _SERVICE.kind(
    "outdated-connections", "Open connections still use an old protocol or route.", "warning"
)
NOT_RELAYED = _SERVICE.kind("not-relayed", "The users' gateway does not relay to an instance's address.", "warning")
REPLICATION_CONFLICT = _SERVICE.kind(
    "replication-conflict", "Local and replicated entries together are invalid.", "failure"
)
INTERNAL_ERROR = _SERVICE.kind("internal-error", "Mesh has survived an unexpected error.", "warning")
WORKLOAD_NOT_ENROLLED = _SERVICE.kind("workload-not-enrolled", "A container or a unit is not in the mesh.", "failure")
WORKLOAD_PROBLEM = _SERVICE.kind("workload-problem", "A container or a unit in the mesh has a problem.", "warning")
PROJECT_PROBLEM = _SERVICE.kind("project-problem", "A Compose project has a problem.", "warning")
WORKLOAD_HINT = _SERVICE.kind("workload-hint", "A container or a unit may need another setting.", "ok")
PROXY_PORT_IN_USE = _SERVICE.kind("proxy-port-in-use", "Another program uses a port of the proxy.", "failure")
PROXY_NAMESPACE_UNKNOWN = _SERVICE.kind(
    "proxy-namespace-unknown", "The network namespace of the proxy's container or pod is unknown.", "warning"
)
PROXY_STARTING = _SERVICE.kind("proxy-starting", "The proxy has not started yet.", "warning")
PROXY_PROBLEM = _SERVICE.kind(
    "proxy-problem", "The proxy does not run as it was registered, for another reason.", "warning"
)
SERVICE_REVOKED = _SERVICE.kind("service-revoked", "This host may no longer run the service.", "warning")
CERTIFICATE_DENIED = _SERVICE.kind("certificate-denied", "The proxy's request for a certificate is denied.", "warning")
UNDECLARED_PROTOCOL = _SERVICE.kind(
    "undeclared-protocol", "An `h2UpgradePolicy` has no effect on an upstream with the protocol `auto`.", "warning"
)
REMOTE_UPSTREAM = _SERVICE.kind(
    "remote-upstream", "An upstream in another cluster is unreachable or out of date.", "warning"
)
NO_VIRTUAL_IP = _SERVICE.kind("no-virtual-ip", "Some upstreams have no virtual IP.", "warning")
NO_ENVOY = _SERVICE.kind("no-envoy", "No Envoy is connected for an external proxy.", "warning")
SEVERAL_ENVOYS = _SERVICE.kind("several-envoys", "Several Envoys share one registration.", "warning")
ENVOY_REJECTED = _SERVICE.kind("envoy-rejected", "Envoy has rejected its configuration.", "failure")
ENVOY_TOKEN_DENIED = _SERVICE.kind("envoy-token-denied", "Envoy's ACL token is denied.", "failure")
ENVOY_APPROXIMATION = _SERVICE.kind("envoy-approximation", "Envoy only approximates a setting.", "warning")
HOST_PORT_CUT_OFF = _SERVICE.kind("host-port-cut-off", "Callers of a pod's `hostPort` are cut off by mTLS.", "warning")
SERVICE_PORT_CUT_OFF = _SERVICE.kind(
    "service-port-cut-off", "Callers of a NodePort, a load balancer or an external IP are cut off.", "warning"
)
API_SERVER_CUT_OFF = _SERVICE.kind("api-server-cut-off", "The API server's calls to a Service are cut off.", "warning")
SCRAPE_CUT_OFF = _SERVICE.kind("scrape-cut-off", "A Prometheus outside the mesh cannot scrape a pod.", "warning")
CALLER_CUT_OFF = _SERVICE.kind(
    "caller-cut-off", "A known caller outside the mesh is cut off from a Service.", "warning"
)
POD_RULES_OUTDATED = _SERVICE.kind(
    "pod-rules-outdated", "A pod must be recreated before its sidecar can open ports.", "warning"
)
WEBHOOK_DEADLOCK = _SERVICE.kind(
    "webhook-deadlock", "A webhook in the mesh can keep Mesh's own pods from starting.", "warning"
)
OPEN_PORTS_INVALID = _SERVICE.kind(
    "open-ports-invalid", "An item of the annotation that opens ports is invalid.", "warning"
)
NETWORK_POLICY_BLOCKS_PROXY = _SERVICE.kind(
    "network-policy-blocks-proxy", "A NetworkPolicy allows an application's port, but not its proxy's.", "warning"
)
NETWORK_POLICY_BLOCKS_AGENT = _SERVICE.kind(
    "network-policy-blocks-agent", "A NetworkPolicy lacks ports that a sidecar needs to join.", "warning"
)
NETWORK_POLICY_BLOCKS_PROBES = _SERVICE.kind(
    "network-policy-blocks-probes", "A NetworkPolicy may block kubelet's probes in node mode.", "warning"
)
POD_REJECTED = _SERVICE.kind(
    "pod-rejected", "A pod could not start in the mesh. Only in `mesh k8s preview`.", "warning"
)
POD_PORT_CONFLICT = _SERVICE.kind(
    "pod-port-conflict", "A pod's ports would conflict. Only in `mesh k8s preview`.", "warning"
)
POD_SECURITY_REJECTS = _SERVICE.kind(
    "pod-security-rejects", "Pod Security would reject new pods. Only in `mesh k8s preview`.", "warning"
)
KUBERNETES_PROBLEM = _SERVICE.kind(
    "kubernetes-problem", "A controller's finding is stored without its code.", "warning"
)

# Configuration

_CONFIGURATION = Check(group="configuration")
NEVER_REACHED = _CONFIGURATION.kind("never-reached", "An earlier match takes all requests of a later one.", "warning")
NO_DEFAULT_ROUTE = _CONFIGURATION.kind("no-default-route", "Requests that match no rule get 404.", "warning")
WRONG_PATH = _CONFIGURATION.kind("wrong-path", "A rewrite doubles or drops a slash, or a redirect loops.", "warning")
TLS_REJECTED = _CONFIGURATION.kind(
    "tls-rejected", "Callers originate TLS to a pod's port that requires mTLS.", "warning"
)
TLS_MISSING = _CONFIGURATION.kind("tls-missing", "A gateway sends plaintext to a port that declares TLS.", "warning")
NO_PORT = _CONFIGURATION.kind("no-port", "No instance has the named port.", "warning")
UNDECLARED_PORT = _CONFIGURATION.kind(
    "undeclared-port", "Routes or calls by name miss a container that declares no port.", "warning"
)
NO_INSTANCE = _CONFIGURATION.kind("no-instance", "A route's destination has no instances.", "warning")
NO_SECRET = _CONFIGURATION.kind(
    "no-secret", "Proxies cannot use the Secret of a `DestinationRule`. Only in a status in Kubernetes.", "warning"
)
NO_EJECTION = _CONFIGURATION.kind("no-ejection", "`maxEjectionPercent` is less than one instance.", "warning")
NO_HASH = _CONFIGURATION.kind("no-hash", "A TCP port is hashed by an HTTP attribute.", "warning")
DOES_NOT_COUNT = _CONFIGURATION.kind(
    "does-not-count", "Another resource takes precedence, or no `ServiceEntry` has the host.", "warning"
)
HOST_DEFINED_TWICE = _CONFIGURATION.kind(
    "host-defined-twice", "Several namespaces have a `ServiceEntry` for one external host.", "warning"
)
HOST_RULE_OVERRIDDEN = _CONFIGURATION.kind(
    "host-rule-overridden", "Another namespace overrides a `DestinationRule` for an external host.", "warning"
)
HOST_TLS_KEPT = _CONFIGURATION.kind(
    "host-tls-kept", "An overridden `DestinationRule` still decides the TLS to an external host.", "warning"
)
HOST_ROUTE_IGNORED = _CONFIGURATION.kind(
    "host-route-ignored",
    "A route for an external host is ignored, because it is another team's or could remove TLS.",
    "warning",
)
HIDDEN_INTENTION = _CONFIGURATION.kind("hidden-intention", "Another intention always takes precedence.", "warning")
UNKNOWN_CLUSTER = _CONFIGURATION.kind("unknown-cluster", "A named datacenter or peer is not known.", "warning")
NOT_IMPORTED = _CONFIGURATION.kind("not-imported", "The peer does not export the service.", "warning")
NO_EFFECT = _CONFIGURATION.kind("no-effect", "A setting is stored and ignored.", "warning")
PERMISSIVE_MTLS = _CONFIGURATION.kind(
    "permissive-mtls", "Sidecars accept connections without a certificate.", "warning"
)
NO_COLLECTOR = _CONFIGURATION.kind(
    "no-collector",
    "A provider of [traces or logs](../how-to/logs-and-traces.md#where-the-collector-runs) is missing "
    "or cannot be called.",
    "warning",
)
ENVOY_DENIES = _CONFIGURATION.kind("envoy-denies", "Envoy denies calls that the built-in proxy allows.", "warning")
SECRET_VARIABLE = _CONFIGURATION.kind(
    "secret-variable", "An access log's format prints a variable that is named like a secret.", "warning"
)
WRONG_NAMESPACE = _CONFIGURATION.kind(
    "wrong-namespace", "A resource names a service in another namespace. Only in notes.", "warning"
)
UNDEFINED_SUBSET = _CONFIGURATION.kind(
    "undefined-subset", "A route leads to a subset that nothing defines. Only in notes.", "warning"
)
REDIRECTED = _CONFIGURATION.kind(
    "redirected", "Connections to an external host's port now pass the sidecar. Only in notes.", "warning"
)
PLAIN_CALLER = _CONFIGURATION.kind(
    "plain-caller", "Callers without redirection bypass a host's rules. Only in notes.", "warning"
)
COLLECTOR = _CONFIGURATION.kind(
    "collector", "A collector's rules apply to exports, but not to applications. Only in notes.", "warning"
)
MESH_WIDE = _CONFIGURATION.kind("mesh-wide", "A rule for `*` redirects no port. Only in notes.", "warning")

# Any group

_QUERY = Check(group=None)
QUERY_FAILED = _QUERY.kind("query-failed", "A query was denied, or has failed.", "unknown")
QUERY_FILTERED = _QUERY.kind("query-filtered", "ACLs have filtered a query's results.", "unknown")

KINDS: Final = index_by_code(value for value in globals().values() if isinstance(value, FindingKind))
