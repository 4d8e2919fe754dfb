"""The checks of `mesh check` that evaluate an agent's API responses."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.cluster.gossip.servers import SERVER_ROLE
from agent.diagnosis.node_states import Nodes
from agent.diagnosis.traffic_metrics import Traffic
from agent.system.compile_advice import GAIN
from mesh.diagnosis import kinds
from mesh.diagnosis.causes import Cause
from mesh.diagnosis.declaration import FindingKind, Level
from mesh.diagnosis.finding import Finding, received_finding
from mesh.diagnosis.objects import ObjectRef, node_ref, node_refs, service_ref, service_refs
from mesh.errors import format_count, format_list
from mesh.model import check
from mesh.model.duration import format_duration
from mesh.model.host_workloads import CRASH_CHECK_NAME
from mesh.model.security.agent_tls import AgentRole
from mesh.names import fold

FILES_FEW: Final = 8192  # each connection uses a file descriptor, and a sidecar has thousands
DISK_SHARE_LOW, DISK_SHARE_LAST = 0.1, 0.02
DISK_LOW, DISK_LAST = 2 * 2**30, 200 * 2**20  # bytes; a large disk can be nearly full and still have enough space
MEMORY_SHARE_LOW: Final = 0.05
ROOT_DAYS_LOW: Final = 30
GIVEN_DAYS_LOW: Final = 30  # for certificate files that an operator replaces manually
RENEWED_DAYS_LOW: Final = 10  # an agent renews its certificate 12 days before it expires
NAMES_MAX: Final = 10
_ALIVE, _FAILED = 1, 4
_ENVOY_TOKEN_FIX: Final = "restart Envoy with a token that has service:write on its service; in Nomad, restart the job"
_REGISTRATION_FIX: Final = "correct the registration; `mesh proxy-config listeners` shows the active listeners"
# The kind of a proxy's problem and its fix, by its cause.
_PROXY_PROBLEMS: Final[dict[str, tuple[FindingKind, str]]] = {
    Cause.PORT_IN_USE: (
        kinds.PROXY_PORT_IN_USE,
        "stop the program that uses the port (see `ss -ltnp`), or register the service with another port",
    ),
    Cause.UNKNOWN_NAMESPACE: (
        kinds.PROXY_NAMESPACE_UNKNOWN,
        "start the container or pod if it has stopped; otherwise restart it",
    ),
    Cause.ENVOY_REJECTED: (
        kinds.ENVOY_REJECTED,
        "correct the proxy's `envoy_*_json` override if it has one; otherwise upgrade Envoy",
    ),
    Cause.REVOKED: (
        kinds.SERVICE_REVOKED,
        "remove the service from this host, or run `mesh service grant` on a server and add it again",
    ),
    Cause.ENVOY_DENIED: (kinds.ENVOY_TOKEN_DENIED, _ENVOY_TOKEN_FIX),
    Cause.NO_ENVOY: (kinds.NO_ENVOY, ""),  # see `_envoy_fix`
    Cause.SEVERAL_ENVOYS: (
        kinds.SEVERAL_ENVOYS,
        "give each Envoy a registration of its own; `mesh proxy-config envoy` lists the connected ones",
    ),
    Cause.UNDECLARED_PROTOCOL: (
        kinds.UNDECLARED_PROTOCOL,
        "set Protocol in the upstream's service-defaults, or remove its h2UpgradePolicy",
    ),
    Cause.CERTIFICATE_DENIED: (
        kinds.CERTIFICATE_DENIED,
        "grant the permission to the service's token, or correct its metadata",
    ),
    Cause.REMOTE_UPSTREAM: (kinds.REMOTE_UPSTREAM, "see the hop that fails: mesh explain -from SERVICE -to "),
    Cause.NO_VIRTUAL_IP: (
        kinds.NO_VIRTUAL_IP,
        "call the others through upstreams with a local_bind_port, or have peers export fewer services",
    ),
    Cause.STARTING: (
        kinds.PROXY_STARTING,
        "a sidecar starts within seconds; if this lasts, look for the cause in the agent's log: mesh monitor",
    ),
}


class AgentSelf(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/agent/self."""

    debug_config: dict[str, Any]
    stats: dict[str, dict[str, str]]

    @property
    def is_installed(self) -> bool:
        """False for an agent that root's commands, such as `mesh join TOKEN`, cannot manage."""
        return bool(self.debug_config.get("Installed", True))


class Usage(msgspec.Struct, frozen=True):
    """Disk or memory usage."""

    total: int
    free: int
    path: str = ""
    inodes_total: int = msgspec.field(name="inodesTotal", default=0)
    inodes_free: int = msgspec.field(name="inodesFree", default=0)
    available: int = 0


class HostResponse(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/agent/host."""

    memory: Usage | None
    disk: Usage | None


class Member(msgspec.Struct, rename="pascal", frozen=True):
    """An item of /v1/agent/members."""

    name: str
    status: int
    tags: dict[str, str]
    addr: str = ""
    port: int = 0


class Server(msgspec.Struct, rename="pascal", frozen=True):
    """A server in the autopilot health response."""

    name: str
    healthy: bool
    voter: bool
    serf_status: str
    read_replica: bool = False
    address: str = ""

    @property
    def label(self) -> str:
        """The name, or the address of a server that gossip has forgotten, as after a restart of all others."""
        return self.address if self.serf_status == "none" and self.address else self.name


class Health(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/operator/autopilot/health."""

    failure_tolerance: int
    servers: tuple[Server, ...]


class Certified(msgspec.Struct, rename="pascal", frozen=True):
    """An agent's certificate status in /v1/operator/tls."""

    node: str
    status: str
    speaks: str


class WaitingHost(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A host that waits for an approval."""

    node: str
    role: AgentRole
    key: str
    address: str


class AgentsTls(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/operator/tls."""

    required: bool
    gossip_encrypted: bool
    members: tuple[Certified, ...]
    guards_servers: bool = msgspec.field(name="ServersByToken", default=True)
    revoked: tuple[str, ...] = ()
    signed_by_active_ca: tuple[str, ...] = msgspec.field(name="SignedByActiveCA", default=())
    signed_by_old_ca: tuple[str, ...] = msgspec.field(name="SignedByOldCA", default=())
    knows_gossip_key: tuple[str, ...] = ()
    revocation_gaps: tuple[str, ...] = ()
    has_generated_key: bool = msgspec.field(name="GeneratedGossipKey", default=False)
    waiting: tuple[WaitingHost, ...] = ()
    members_to_upgrade: tuple[str, ...] = ()


class Mode(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/acl/mode."""

    mode: str
    default_policy: str = "deny"


class Replication(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/acl/replication."""

    enabled: bool
    source_datacenter: str
    last_success: datetime
    last_error: datetime
    last_error_message: str = ""


class Root(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A root certificate of the service CA."""

    active: bool
    not_after: datetime
    issuer_chain: tuple[str, ...] = ()
    outage_tolerance_seconds: int = 0


class Roots(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/connect/ca/roots."""

    roots: tuple[Root, ...] | None


class OtherFailing(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A further check that makes instances of a service critical."""

    name: str
    node: str


class Service(msgspec.Struct, rename="pascal", frozen=True):
    """A service's health in /v1/mesh/overview."""

    name: str
    critical: int
    instances: int
    why: str
    in_mesh: bool = True
    failing_check: str = ""
    failing_node: str = ""
    other_failing: tuple[OtherFailing, ...] = ()
    has_last_resort: bool = False
    is_starting: bool = False
    is_deploying: bool = False


class Overview(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/mesh/overview."""

    services: tuple[Service, ...]


class CatalogNode(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/catalog/node/:node, with the services by ID."""

    services: dict[str, Any] | None = None


class Problem(msgspec.Struct, rename="pascal", frozen=True):
    """A problem with a proxy's configuration."""

    proxy_id: str
    reason: str
    service: str = ""
    cause: str = ""
    subject: str = ""


class Envoy(msgspec.Struct, rename="pascal", frozen=True):
    """An external proxy."""

    proxy_id: str
    approximations: tuple[str, ...]


class Worker(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A proxy worker, with problems such as a collector that rejects its spans."""

    problems: tuple[str, ...] = ()
    firewall_problems: tuple[str, ...] = ()
    export_problems: tuple[str, ...] = ()  # a subset of `problems`


class Retained(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """The state of a worker that accepts no connections, but still has some."""

    version: str = "unknown"
    connections: int
    drain_reason: str = ""
    seconds_left: int | None = None


class ReplacedWorker(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    replaced: Retained


class Proxies(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/agent/proxy/config."""

    problems: tuple[Problem, ...]
    envoys: tuple[Envoy, ...] = ()
    sandbox_gaps: tuple[str, ...] = ()
    workers: tuple[Worker, ...] = ()
    replaced_workers: tuple[ReplacedWorker, ...] = ()


class Analyzed(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """One row of /v1/resources/analysis."""

    code: str
    subject: str
    text: str
    advice: str
    qualifier: str
    objects: tuple[ObjectRef, ...]


def check_agent(own: AgentSelf) -> Iterator[Finding]:
    """Check the agent's latest reload, clock offset, open-file limit, gossip health and build."""
    if error := own.stats.get("reload", {}).get("last_error"):
        text = f"the latest reload failed, so the agent still uses its earlier configuration: {error}"
        yield Finding.of(kinds.RELOAD_FAILED, text, "correct the configuration, and run `mesh reload`")
    runtime = own.stats.get("runtime", {})
    behind_s = float(runtime.get("clock_behind_s", 0))
    if behind_s:
        side = "behind" if behind_s > 0 else "ahead of"
        text = f"this host's clock is {abs(behind_s):.0f} s {side} the servers' clock"
        yield Finding.of(kinds.CLOCK_OFFSET, text, "timedatectl set-ntp true")
    else:
        yield Finding.of(kinds.CLOCK_OK, "in sync with the servers")
    yield files_finding("agent", int(runtime.get("files_max", FILES_FEW)))
    score = int(own.stats.get("serf_lan", {}).get("health_score", 0))
    if own.stats.get("serf_lan", {}).get("udp_blocked"):
        text = "members respond only over TCP, so joins and failures spread slowly"
        yield Finding.of(kinds.GOSSIP_UDP_BLOCKED, text, "open port 8301, tcp and udp, between all hosts")
    elif score and own.stats["serf_lan"].get("members") != "1":  # only a probe of another member lowers the score
        text = f"gossip probes time out (health score {score}): the agent is overloaded, or members are unreachable"
        yield Finding.of(kinds.GOSSIP_TIMEOUTS, text, "check this host's load, and see: mesh members")
    else:
        yield Finding.of(kinds.GOSSIP_OK, "healthy")
    if advice := own.stats.get("build", {}).get("compile_advice"):
        yield Finding.of(kinds.NOT_COMPILED, f"not compiled ({GAIN})", advice)


def files_finding(group: str, limit: int) -> Finding:
    text = f"the limit is {limit} (files and connections)"
    if limit >= FILES_FEW:
        return Finding.of(kinds.HOST_FILES_OK if group == "host" else kinds.FILES_OK, text)
    return Finding.of(
        kinds.HOST_FILES_LOW if group == "host" else kinds.FILES_LOW,
        text,
        "set LimitNOFILE=65536 in the agent's systemd unit and restart it",
    )


def check_host(answer: HostResponse) -> Iterator[Finding]:
    """Check the free disk space and memory on the agent's host."""
    if answer.disk is not None:
        yield check_disk("agent", answer.disk)
    if answer.memory is not None and answer.memory.total:
        share = answer.memory.available / answer.memory.total
        text = f"{share:.0%} available"
        if share < MEMORY_SHARE_LOW:
            yield Finding.of(kinds.MEMORY_LOW, text, "find the processes that use the most memory: ps aux --sort=-rss")
        else:
            yield Finding.of(kinds.MEMORY_OK, text)


def check_disk(group: str, disk: Usage) -> Finding:
    """Check free space and inodes. A server stops when it cannot write to its disk."""
    free, text = disk.free / max(1, disk.total), f"{disk.path}: {disk.free / 2**30:.1f} GiB free"
    low = kinds.HOST_DISK_LOW if group == "host" else kinds.DISK_LOW
    if disk.inodes_total and disk.inodes_free / disk.inodes_total < DISK_SHARE_LAST:
        return Finding.of(
            kinds.HOST_INODES_LOW if group == "host" else kinds.INODES_LOW,
            f"{disk.path}: almost no free inodes",
            f"df -i {disk.path}",
        )
    if (free < DISK_SHARE_LAST and disk.free < DISK_LOW) or disk.free < DISK_LAST:
        return Finding.of(low, text, f"free up space: du -xh {disk.path} | sort -h | tail", level="failure")
    if (free < DISK_SHARE_LOW and disk.free < 5 * DISK_LOW) or disk.free < DISK_LOW:
        return Finding.of(low, text, f"free up space: du -xh {disk.path} | sort -h | tail")
    return Finding.of(kinds.HOST_DISK_OK if group == "host" else kinds.DISK_OK, text)


def check_leader(leader: str) -> Finding:
    """Check that the cluster has a leader. `leader` is the response of /v1/status/leader."""
    if leader:
        return Finding.of(kinds.LEADER_OK, leader)
    text = "no leader, so writes fail: a majority of the servers is not running, or an election is in progress"
    return Finding.of(kinds.NO_LEADER, text, "start the missing servers; a new cluster needs -bootstrap-expect")


def check_servers(health: Health, *, is_for_trying: bool, is_installed: bool = True) -> Iterator[Finding]:
    """Check server health and failure tolerance.

    `is_for_trying` is true for an agent in -dev mode, where a failure tolerance of zero is not a problem.
    """
    ill = [server for server in health.servers if not server.healthy and (server.voter or not server.read_replica)]
    if ill:
        yield _check_unhealthy(ill, health.failure_tolerance)
    yield from _check_replicas([server for server in health.servers if server.read_replica])
    voters = sum(server.voter for server in health.servers)
    add = "to add a server, run what this prints on its host: mesh join-token create -role server -command"
    if not is_installed:
        add = "to add a server, run `mesh agent -server` with the -join-token of `mesh join-token create -role server`"
    if health.failure_tolerance or is_for_trying:
        yield Finding.of(kinds.FAILURE_TOLERANCE_OK, f"{health.failure_tolerance} of {voters} servers can fail")
    elif voters == 1 and not ill:
        yield Finding.of(kinds.SINGLE_SERVER, "a single server; three would tolerate a failure", add)
    else:
        text = f"0, so the cluster loses quorum if one more server fails (voters: {voters})"
        fix = add if voters < 3 and not ill else "restore the unhealthy servers"
        yield Finding.of(kinds.NO_FAILURE_TOLERANCE, text, fix)


def _check_unhealthy(servers: Sequence[Server], tolerance: int) -> Finding:
    down = [one.label for one in servers if one.serf_status != "alive"]
    lagging = [one.name for one in servers if one.serf_status == "alive"]
    texts, fixes = [], []
    if down:
        texts.append(f"{list_names(down)}: down")
        fixes.append(f"start the agent on {list_names(down)}, or replace the server")
    if lagging:
        texts.append(f"{list_names(lagging)}: running, but unreachable for the leader or too far behind it")
        fixes.append(f"run `mesh check` on the leader and on {list_names(lagging)}, and check the load there")
    text = "; ".join((*texts, f"the failure tolerance is now {tolerance or 'zero'}"))
    return Finding.of(kinds.SERVERS_UNHEALTHY, text, "; ".join(fixes), *node_refs(server.name for server in servers))


def _check_replicas(replicas: Sequence[Server]) -> Iterator[Finding]:
    if voting := [server.name for server in replicas if server.voter]:
        text = f"{list_names(voting)}: configured as a read replica, but still needed as a voter"
        yield Finding.of(
            kinds.REPLICA_VOTES, text, "start or add voting servers, or remove read_replica", *node_refs(voting)
        )
    elif ill := [server.name for server in replicas if not server.healthy]:
        text = f"{list_names(ill)}: down, or too far behind the leader; the quorum is not affected"
        yield Finding.of(kinds.REPLICAS_UNHEALTHY, text, "read the logs of these read replicas", *node_refs(ill))
    elif replicas:
        yield Finding.of(kinds.REPLICAS_OK, f"{len(replicas)} healthy")


def check_members(members: Sequence[Member]) -> Iterator[Finding]:
    """Check for wrong clocks, failed members and mixed versions."""
    if clocks := {
        member.name: text for member in members if member.status == _ALIVE and (text := _wrong_clock(member))
    }:
        text = f"the clock differs from the cluster's time on {list_names(sorted(clocks.values()))}"
        yield Finding.of(
            kinds.MEMBER_CLOCK_OFFSET, text, "on each of these hosts: timedatectl set-ntp true", *node_refs(clocks)
        )
    lost = sorted(member.name for member in members if member.status == _FAILED)
    if lost:
        fix = f"restart the agent, or remove it permanently: mesh force-leave {lost[0]}"
        servers = [member.name for member in members if member.tags.get("role") == SERVER_ROLE]
        if servers and set(servers).issubset(lost):
            fix = f"start the server {servers[0]}; if it is lost for good, restore a backup on a new one"
        yield Finding.of(kinds.MEMBERS_FAILED, f"{len(lost)} failed: {list_names(lost)}", fix, *node_refs(lost))
    else:
        yield Finding.of(kinds.MEMBERS_OK, f"{sum(one.status == _ALIVE for one in members)} alive")
    versions = Counter(one.tags.get("mesh") or one.tags.get("build", "") for one in members if one.status == _ALIVE)
    if len(versions) > 1:
        text = ", ".join(f"{count} on {version}" for version, count in sorted(versions.items()))
        yield Finding.of(kinds.MIXED_VERSIONS, text, "upgrade the older agents, servers first")
    else:
        yield Finding.of(kinds.VERSIONS_OK, "".join(versions))


def check_left_hosts(nodes: Nodes) -> Iterator[Finding]:
    """Report the hosts whose agent has left the cluster, and has taken the last instance of a service along."""
    for node in nodes.nodes:
        if node.lost_services:
            text = f"it has left the cluster, with the last instances of: {list_names(node.lost_services)}"
            fix = f"start the agent on {node.name}; if it has left for good: mesh force-leave -prune {node.name}"
            yield Finding.of(kinds.HOST_LEFT, text, fix, node_ref(node.name), *service_refs(node.lost_services))


def _wrong_clock(member: Member) -> str:
    behind = member.tags.get("clock", "")
    return behind and f"{member.name} ({behind.lstrip('-')} s {'ahead' if behind.startswith('-') else 'behind'})"


def check_agents_tls(tls: AgentsTls) -> Iterator[Finding]:
    """Check that agents need a certificate to join and that gossip is encrypted."""
    waiting = [one.node for one in tls.members if one.status == "alive" and one.speaks != "certified"]
    if tls.required and tls.gossip_encrypted and not (tls.guards_servers or tls.has_generated_key):
        text = "certificates are required, but the gossip key is enough to add a server, which receives every secret"
        yield Finding.of(kinds.SERVERS_UNGUARDED, text, "mesh secure")
    elif tls.required:
        yield Finding.of(kinds.AGENT_TLS_OK, "certificates are required")
    elif names := tls.members_to_upgrade:
        text = f"any host can join or query the servers until these members are upgraded: {list_names(names)}"
        fix = f"upgrade them, or remove those that are gone for good: mesh force-leave -prune {names[0]}"
        yield Finding.of(kinds.AGENT_TLS_OPTIONAL, text, fix, *node_refs(names))
    elif waiting:
        text = (
            f"any host can join or query the servers, and these agents have no certificate yet: {list_names(waiting)}"
        )
        yield Finding.of(
            kinds.AGENT_TLS_OPTIONAL, text, "run `mesh check` on these hosts, then: mesh secure", *node_refs(waiting)
        )
    else:
        text = "not required: anyone who can reach port 8300 of a server can read and change all data"
        yield Finding.of(kinds.AGENT_TLS_OPTIONAL, text, "mesh secure")
    if tls.gossip_encrypted:
        yield Finding.of(kinds.GOSSIP_ENCRYPTION_OK, "encrypted")
    else:
        text = "not encrypted: anyone who can reach port 8301 can join as a member"
        yield Finding.of(kinds.GOSSIP_UNENCRYPTED, text, "set `encrypt` on all agents to a key from: mesh keygen")


def check_revoked(tls: AgentsTls) -> Iterator[Finding]:
    """Report revoked nodes that are still live members. Servers reject them, but they have the gossip key."""
    running = sorted({one.node for one in tls.members if one.status == "alive"} & set(tls.revoked))
    if running:
        text = f"{list_names(running)}: still running, with the gossip key and the certificates of its services"
        fix = (
            f"disconnect the host, then run `mesh force-leave {running[0]}` and `mesh tls renew-secrets`; to readmit "
            f"a client instead, run the output of `mesh join-token create -command -replace -node {running[0]}` on it. "
            "An agent that you configured yourself needs that token, and its agent-identity.json moved aside"
        )
        yield Finding.of(kinds.REVOKED_NODE_RUNNING, text, fix, *node_refs(running))


def check_acl_mode(answer: Mode) -> Finding:
    """Check that ACLs are enforced with a default policy of deny."""
    if answer.mode == "deny" and answer.default_policy == "allow":
        text = "requests need no token, because the default policy is allow"
        return Finding.of(kinds.ACLS_DEFAULT_ALLOW, text, "mesh acl mode -default-policy=deny")
    if answer.mode == "deny":
        return Finding.of(kinds.ACLS_OK, "enforced; requests need a token")
    if answer.mode == "warn":
        text = "in warn mode and NOT enforced"
        return Finding.of(kinds.ACLS_WARN_MODE, text, "mesh acl suggest, then: mesh acl mode deny")
    text = "off: anyone who can reach port 8500 of an agent has full access"
    return Finding.of(kinds.ACLS_OFF, text, "mesh acl mode warn")


def check_replication(answer: Replication) -> Iterator[Finding]:
    """Check that ACL replication from the primary datacenter works, if it is enabled."""
    if not answer.enabled:
        return
    if answer.last_error > answer.last_success:
        text = f"replication from {answer.source_datacenter} fails, so tokens may be stale: {answer.last_error_message}"
        yield Finding.of(kinds.ACL_REPLICATION_FAILED, text, "check that its servers are reachable: mesh members -wan")
    else:
        yield Finding.of(kinds.ACL_REPLICATION_OK, f"tokens are replicated from {answer.source_datacenter}")


def check_calls(own: AgentSelf) -> Finding:
    """Return a warning if the queried agent allows calls that match no intention, and an OK finding otherwise."""
    if own.debug_config.get("DefaultIntentionPolicy") == "deny":
        return Finding.of(kinds.INTENTIONS_OK, "calls between services are denied by default")
    text = "calls between services are allowed unless an intention denies them"
    return Finding.of(kinds.INTENTIONS_DEFAULT_ALLOW, text, 'set default_intention_policy = "deny" on the servers')


def check_policies(rows: Sequence[Analyzed]) -> Iterator[Finding]:
    """Report every problem that `mesh analyze` finds."""
    found = [
        replace(
            received_finding(row.code, row.subject, row.text, row.advice), qualifier=row.qualifier, objects=row.objects
        )
        for row in rows
    ]
    yield from found
    if not any(one.group == "access" for one in found):
        yield Finding.of(kinds.POLICIES_OK, "no problem found")


def check_roots(answer: Roots, now: datetime) -> Finding:
    """Check that the service CA has an active root that does not expire soon."""
    active = next((root for root in answer.roots or () if root.active), None)
    if active is None:
        text = "there is no CA yet, so services cannot get certificates"
        return Finding.of(kinds.NO_CA, text, "look for the cause in the leader's log: mesh monitor")
    results = kinds.CA_OK, kinds.CA_EXPIRY
    days_low = ROOT_DAYS_LOW + active.outage_tolerance_seconds // 86400  # no leaf outlasts its root
    if active.issuer_chain:
        fix = "have your CA sign a new request from `mesh connect ca csr`, then run `mesh connect ca import`"
        return _expiry_finding(results, "the intermediate CA certificate", active.not_after, now, days_low, fix)
    fix = "run `mesh tls renew-secrets`, or configure a new root of your own"
    return _expiry_finding(results, "the root CA certificate", active.not_after, now, days_low, fix)


def check_own_certificate(own: AgentSelf, now: datetime) -> Iterator[Finding]:
    """Check the expiry of the agent's certificate, if it has one."""
    shown = own.stats.get("certificate", {})
    if "not_after" in shown:
        days_low, fix = RENEWED_DAYS_LOW, "find out why renewal fails: mesh monitor"
        if shown.get("is_given") == "true":
            days_low, fix = GIVEN_DAYS_LOW, "replace the files of tls.internal_rpc, then run: mesh reload"
        results = kinds.AGENT_CERTIFICATE_OK, kinds.AGENT_CERTIFICATE_EXPIRY
        yield _expiry_finding(
            results, "the agent's certificate", datetime.fromisoformat(shown["not_after"]), now, days_low, fix
        )


def check_https(ends: datetime, now: datetime) -> Finding:
    """Check the expiry of the HTTPS API's certificate."""
    fix = "replace the files of tls.https, then run: mesh reload"
    results = kinds.HTTPS_CERTIFICATE_OK, kinds.HTTPS_CERTIFICATE_EXPIRY
    return _expiry_finding(results, "the API's certificate", ends, now, GIVEN_DAYS_LOW, fix)


def _expiry_finding(
    results: tuple[FindingKind, FindingKind], what: str, ends: datetime, now: datetime, days_low: int, fix: str
) -> Finding:
    (valid, expiring), days = results, (ends - now).days
    if days >= days_low:
        return Finding.of(valid, f"{what} is valid for {days} days")
    if days < 0:
        return Finding.of(expiring, f"{what} has expired", fix, level="failure")
    return Finding.of(expiring, f"{what} expires in {days} days", fix)


def check_services(overview: Overview, local: Sequence[Problem] = (), node: str = "") -> Iterator[Finding]:
    """Report a failure if all instances of a service are critical, and a warning if some are.

    `local` has the problems of the proxies on this `node`, which may be the cause.
    """
    stopped = {fold(one.service): one for one in local if one.cause == Cause.NO_ENVOY}
    for service in overview.services:
        if service.is_starting:
            yield Finding.of(
                kinds.SERVICE_STARTING, "its HEALTHCHECK has not passed yet", "wait for it", service_ref(service.name)
            )
        elif service.critical and service.is_deploying:
            text = f"{service.critical} of {service.instances} instances are starting or stopping"
            yield Finding.of(kinds.SERVICE_DEPLOYING, text, "wait for the deployment", service_ref(service.name))
        elif service.critical:
            level: Level = "failure" if service.critical >= service.instances else "warning"
            first = service.failing_check, service.failing_node
            causes = [first, *((one.name, one.node) for one in service.other_failing)]
            problem = stopped.get(fold(service.name))
            fixes = [
                f"no Envoy is connected for the external proxy {problem.proxy_id}: {_envoy_fix(problem)}"
                if problem and (name, host) == (check.SIDECAR_LISTENING_NAME, node)
                else _health_fix(service, name, host)
                for name, host in causes
            ]
            text, fix = service.why or f"{service.critical} critical", "; also ".join(dict.fromkeys(fixes))
            down = next((host for name, host in causes if name == check.SERF_HEALTH_NAME), "")
            objects = service_ref(service.name), *node_refs({host for _name, host in causes if host})
            finding = Finding.of(kinds.INSTANCES_CRITICAL, text, fix, *objects, level=level)
            yield replace(finding, failed_node=down, has_last_resort=service.has_last_resort)
    if not any(service.critical for service in overview.services):
        yield Finding.of(kinds.SERVICES_OK, f"{len(overview.services)} services, no instance is critical")


def _envoy_fix(problem: Problem) -> str:
    return (
        f"start its Envoy, or run `mesh connect envoy -proxy-id {problem.proxy_id}`; for the built-in proxy, add "
        '-release, or register it with Proxy.Config.owner = "worker" if it was registered as external'
    )


def _health_fix(service: Service, check_name: str, node: str) -> str:
    if check_name == check.ENVOY_DENIED_NAME:
        return _ENVOY_TOKEN_FIX
    if check_name == check.NODE_MAINTENANCE_NAME:
        return f"when the work is done, run on {node}: mesh maint -disable"
    if check_name == check.SERVICE_MAINTENANCE_NAME:
        fix = f"when the work is done, run on {node}: mesh maint -disable -service={service.name}"
        return f"{fix}; if the instance has another ID, `mesh maint` lists it"
    if check_name == check.SIDECAR_LISTENING_NAME:
        return "run `mesh check` on that node; an external sidecar needs a running Envoy"
    if check_name == CRASH_CHECK_NAME:
        return f"fix the cause and start that container on {node}, or remove it; `restart: unless-stopped` restarts it"
    if check_name == check.SERF_HEALTH_NAME:
        return f"start the agent on {node}, or remove the node: mesh force-leave {node}"
    return f"fix the cause of the failing check; see all checks: mesh watch -type=checks -service={service.name}"


def with_node_outages(found: Sequence[Finding]) -> list[Finding]:
    """Return the findings, with the warning about failed members raised to a failure if services are down with them.

    The cause is then ranked before its effects.
    """
    lost = [one for one in found if one.level == "failure" and one.failed_node]
    if not lost:
        return list(found)
    node = Counter(one.failed_node for one in lost).most_common(1)[0][0]
    effects = []
    if down := [one.name for one in lost if not one.has_last_resort]:
        effects.append(f"these services have no healthy instance: {list_names(down)}")
    if called := [one.name for one in lost if one.has_last_resort]:
        effects.append(f"these services still get the mesh's calls there, as a last resort: {list_names(called)}")
    effect = f"as a result, {'; '.join(effects)}"
    fix = f"start the host {node} and its agent, or remove the node permanently: mesh force-leave {node}"
    return [
        replace(one, level="failure", text=f"{one.text}; {effect}", fix=fix)
        if one.check is kinds.MEMBERS_FAILED.check and one.level == "warning"
        else one
        for one in found
    ]


def check_catalog(node: CatalogNode | None, local: Iterable[str]) -> Iterator[Finding]:
    """Report the services that are registered with the agent but missing from the catalog.

    `local` holds the IDs of the agent's services. `node` is the agent's catalog entry, or None if ACLs hide it.
    """
    if node is None:
        return
    listed = set(map(fold, node.services or ()))
    if missing := sorted(one for one in local if fold(one) not in listed):
        text = f"{list_names(missing)}: registered on this agent but not in the catalog, so callers cannot find them"
        fix = "the agent's log has the reason; if the token is expired or deleted, register again with a valid one"
        yield Finding.of(kinds.NOT_IN_CATALOG, text, fix, *service_refs(missing))


def _check_workers(workers: Sequence[Worker]) -> Iterator[Finding]:
    """Report each problem once. A failed export keeps the group and name that `-accept` and notifications stored."""
    exports = {text for worker in workers for text in worker.export_problems}
    for text in sorted({text for worker in workers for text in worker.problems}):
        kind = kinds.EXPORT_FAILED if text in exports else kinds.WORKER_PROBLEM
        finding = Finding.of(kind, text, "fix the collector, file or listener that this names")
        yield replace(finding, group="agent", name=kinds.WORKER_PROBLEM.check.name)


def _check_replaced(workers: Sequence[Retained]) -> Iterator[Finding]:
    """Report the connections that old code still carries, and those that are about to be closed."""
    for reason in sorted({worker.drain_reason for worker in workers if worker.connections}):
        alike = [worker for worker in workers if worker.drain_reason == reason and worker.connections]
        connections = format_count(sum(worker.connections for worker in alike), "connection")
        versions = list_names(sorted({worker.version for worker in alike}))
        text = f"replaced workers of version {versions} still carry {connections}"
        if reason:
            text += f", and are draining: {reason}"
            left_s = [worker.seconds_left for worker in alike if worker.seconds_left is not None]
            when = f" in {format_duration(min(left_s))}" if left_s else ""
            fix = f"let the applications reconnect now, before the drain resets those connections{when}"
        else:
            fix = "let the applications reconnect, or run `mesh workers -replace`, which resets all long connections"
        yield Finding.of(kinds.OLD_WORKERS, text, fix, qualifier=reason)


def check_proxies(proxies: Proxies) -> Iterator[Finding]:
    """Report the agent's sidecars and gateways that do not run as they were registered."""
    yield from _check_jwks([one for one in proxies.problems if one.cause == Cause.JWKS_FETCH])
    yield from _check_origination([problem for problem in proxies.problems if problem.cause == Cause.TLS_ORIGINATION])
    for problem in (one for one in proxies.problems if one.cause not in (Cause.JWKS_FETCH, Cause.TLS_ORIGINATION)):
        kind, fix = _PROXY_PROBLEMS.get(problem.cause, (kinds.PROXY_PROBLEM, _REGISTRATION_FIX))
        if problem.cause == Cause.NO_ENVOY:
            fix = _envoy_fix(problem)
        elif problem.cause == Cause.REMOTE_UPSTREAM:
            fix += problem.subject
        service = service_ref(problem.service or problem.proxy_id)
        yield Finding.of(kind, problem.reason, fix, service, name=problem.proxy_id, qualifier=problem.subject)
    yield from _check_workers(proxies.workers)
    yield from _check_replaced([worker.replaced for worker in proxies.replaced_workers])
    for text in sorted({text for worker in proxies.workers for text in worker.firewall_problems}):
        fix = "let the firewall accept those packets on the interface lo; if it should not, add -accept firewall"
        yield Finding.of(kinds.LOOPBACK_BLOCKED, text, fix)
    for gap in proxies.sandbox_gaps:
        fix = (
            "use Linux 5.13 or later with Landlock enabled, install Mesh on a local file system, and allow seccomp and "
            "landlock_* in the unit or container. To pass -strict with this gap, add -accept sandbox"
        )
        yield Finding.of(kinds.SANDBOX_GAP, f"the proxy workers are not fully confined: {gap}", fix)
    for envoy in proxies.envoys:
        for text in envoy.approximations:
            fix = "if the difference matters, use the built-in proxy, or change the setting that needs this feature"
            yield Finding.of(
                kinds.ENVOY_APPROXIMATION, f"approximated in Envoy: {text}", fix, service_ref(envoy.proxy_id)
            )


def _check_jwks(problems: Sequence[Problem]) -> Iterator[Finding]:
    """Report each JWKS that cannot be fetched once, with the proxies that need it."""
    for source, reason in {one.subject: one.reason for one in problems}.items():
        proxies = {one.proxy_id for one in problems if one.subject == source}
        names = list_names(sorted(proxies))
        fix = "check the issuer's address and that this host can reach it"
        yield Finding.of(kinds.JWKS_UNAVAILABLE, f"{names}: {reason}", fix, *service_refs(proxies), qualifier=source)


def _check_origination(problems: Sequence[Problem]) -> Iterator[Finding]:
    """Report each reason why TLS cannot be originated once, with the services whose proxies it affects."""
    services: dict[str, set[str]] = {}
    for problem in problems:
        services.setdefault(problem.reason, set()).add(problem.service or problem.proxy_id)
    fix = (
        "provide the file or Secret on this host, or correct `tls` in the DestinationRule; if these services do not "
        "call that host, limit the rule and its ServiceEntry with `exportTo`"
    )
    for reason, affected in services.items():
        text = f"{reason} (for {list_names(sorted(affected))})"
        objects = service_refs(affected)
        yield Finding.of(kinds.PROXY_PROBLEM, text, fix, *objects, name="TLS origination", qualifier=reason)


def check_not_listening(traffic: Traffic, overview: Overview) -> Iterator[Finding]:
    """Yield a finding for each service instance whose sidecar cannot connect to its local application.

    Skip services that have a critical instance, because the health check finding already reports them.
    """
    known = {fold(one.name): one for one in overview.services}
    called = {fold(one.name) for one in traffic.services}
    lost = Counter(fold(one.service) for one in traffic.silent)
    stopped = {fold(row.destination) for row in traffic.stopped}
    for one in dict.fromkeys(traffic.silent):  # the leftover registrations of a process have the same address
        name = fold(one.service)
        service = known.get(name)
        if service is not None and not service.critical:
            level: Level = "failure" if name in called and lost[name] >= service.instances else "warning"
            fix = "start the application, or register the port that it listens on"
            fix += "" if name in called or name in stopped else "; harmless if nothing calls it"
            yield Finding.of(
                kinds.NOT_LISTENING,
                str(one),
                fix,
                service_ref(service.name),
                node_ref(one.node),
                level=level,
                qualifier=one.node,
            )


def list_names(names: Sequence[str]) -> str:
    """Return the first ten names separated by commas, followed by "and N more" if there are more."""
    return format_list(names, NAMES_MAX)
