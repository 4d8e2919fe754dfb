"""The agent's configuration types and their defaults, which match Consul's unless a comment explains otherwise."""

import ipaddress
from dataclasses import replace
from pathlib import Path
from typing import Literal

import msgspec

from agent.common.config.acl import Acl
from agent.common.config.documents import RawDefinition
from agent.common.config.join_lookups import JoinLookup
from agent.common.telemetry.names import CODE_PREFIX
from agent.system.logs.targets import LogFile
from agent.system.systemd.init_system import INSTALLED_CONFIG_DIR, INSTALLED_DATA_DIR
from mesh.dns.settings import DnsSettings
from mesh.gossip.config import DEV, LAN, WAN, GossipConfig
from mesh.model.autopilot import AutopilotConfig
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.security.ca import CaConfig
from mesh.model.session import SESSION_TTL_S_MIN
from mesh.raft.config import RaftConfig

LogLevel = Literal["TRACE", "DEBUG", "INFO", "WARN", "ERROR"]
DefaultPolicy = Literal["allow", "deny"]

LimitMode = Literal["disabled", "permissive", "enforcing"]

PORT_OFF = -1
DEV_GRPC_PORT = 8502  # as in Consul
PEERING_PORT = 8503  # as in Consul
ROOT_CHANGE_SPREAD_S = 30.0  # as in Consul
IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network
Listener = Literal["dns", "http", "https", "grpc", "grpc_tls", "probe", "metrics"]


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """Listener ports. PORT_OFF disables a listener."""

    dns: int = 8600
    http: int = 8500
    https: int = PORT_OFF
    grpc: int = PORT_OFF
    probe: int = PORT_OFF
    metrics: int = PORT_OFF
    grpc_tls: int = PEERING_PORT  # open only with a certificate for xDS, or on the servers of a cluster with a peering
    serf_lan: int = 8301
    serf_wan: int = 8302
    server: int = 8300
    sidecar_min_port: int = 21000
    sidecar_max_port: int = 21255
    expose_min_port: int = 21500
    expose_max_port: int = 21755


class Addresses(msgspec.Struct, frozen=True, kw_only=True):
    """Bind addresses per client listener. An empty tuple means `client_addresses`."""

    dns: tuple[str, ...] = ()
    http: tuple[str, ...] = ()  # may include `unix:///path`
    https: tuple[str, ...] = ()
    grpc: tuple[str, ...] = ()
    grpc_tls: tuple[str, ...] = ()  # for xDS; peering uses `bind_address`
    probe: tuple[str, ...] = ()  # empty: `AgentConfig.public_address`
    metrics: tuple[str, ...] = ()  # the same


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Raft's timing (already multiplied by `performance.raft_multiplier`) and log compaction settings.

    An election timeout is drawn from [`election_timeout_s`, 2 * `election_timeout_s`).
    """

    heartbeat_interval_s: float = 0.15  # the mean of Consul's 100 to 200 ms; dominates an idle leader's work
    election_timeout_s: float = 1.0
    lease_s: float = 0.5
    snapshot_threshold: int = 16384
    snapshot_interval_s: float = 30.0
    trailing_logs: int = 10240

    def core_config(self) -> RaftConfig:
        """Return these settings as the Raft core's configuration."""
        return RaftConfig(
            heartbeat_interval_s=self.heartbeat_interval_s,
            election_timeout_s=self.election_timeout_s,
            lease_s=self.lease_s,
            retransmit_s=self.election_timeout_s / 2,
            snapshot_entries=self.snapshot_threshold,
            snapshot_interval_s=self.snapshot_interval_s,
            trailing_entries=self.trailing_logs,
        )


class Performance(msgspec.Struct, frozen=True, kw_only=True):
    raft_multiplier: int = 1  # Consul uses 5, for small VMs; faster failover is worth the extra traffic
    rpc_hold_timeout_s: float = 7.0


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Connection, rate and size limits. Rates are per second, and a negative rate is unlimited."""

    http_max_conns_per_client: int = 200
    https_handshake_timeout_s: float = 5.0
    rpc_max_conns_per_client: int = 100
    rpc_handshake_timeout_s: float = 5.0
    rpc_rate: float = -1.0  # calls from a client agent to servers
    rpc_max_burst: int = 1000
    request_mode: LimitMode = "disabled"
    overload_mode: LimitMode = "enforcing"  # for costly reads on a saturated agent; Consul has no such limit
    read_rate: float = -1.0  # requests to a server
    write_rate: float = -1.0
    kv_max_value_size: int = 512 * 1024
    txn_max_req_len: int = 512 * 1024  # or kv_max_value_size, if that is more


class BackupSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of scheduled backups, which are off if `path` is empty. A `retain` of 0 keeps all backups."""

    path: str = ""
    is_default_path: bool = False
    fits_free_space: bool = False  # keep fewer than `retain` backups if they take too much of the disk
    interval_s: float = 3600.0
    retain: int = 30
    copy_command: tuple[str, ...] = ()
    copy_timeout_s: float = 600.0


class TlsListener(msgspec.Struct, frozen=True, kw_only=True):
    """TLS settings of a listener. `cert_file` and `key_file` are PEM paths; set both or neither.

    Versions and cipher suites use Consul's names: see `agent.common.config.tls`.
    """

    cert_file: str = ""
    key_file: str = ""
    ca_file: str = ""
    ca_path: str = ""  # a directory of CA files
    verify_incoming: bool = False
    tls_min_version: str = "TLSv1_2"
    tls_cipher_suites: str = ""  # comma-separated, for TLS 1.2; empty: OpenSSL's default


class RpcTls(msgspec.Struct, frozen=True, kw_only=True):
    """Operator-provided PEM files and TLS settings for the server port. Without files, certificates are automatic."""

    cert_file: str = ""
    key_file: str = ""
    ca_file: str = ""
    ca_path: str = ""
    verify_incoming: bool = False
    verify_outgoing: bool = False
    verify_server_hostname: bool = False
    allow_tls: bool = False  # `auto_encrypt.allow_tls`: issue a certificate to any client that requests one


class Ui(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of the web UI."""

    enabled: bool = True
    content_path: str = "/ui/"  # begins and ends with a slash
    dashboard_url_templates: dict[str, str] = {}  # by dashboard type, such as `service`


class UnixSockets(msgspec.Struct, frozen=True, kw_only=True):
    """Owner and mode of the API's unix socket. An empty user or group means the agent's own."""

    user: str = ""
    group: str = ""
    mode: str = "600"


class Telemetry(msgspec.Struct, frozen=True, kw_only=True):
    """Metric naming and sinks. See `agent.common.telemetry.names` and `agent.common.telemetry.senders`."""

    metrics_prefix: str = CODE_PREFIX
    disable_hostname: bool = False
    prefix_filter: tuple[str, ...] = ()
    filter_default: bool = True
    statsd_address: str = ""  # collectors: `host:port`
    statsite_address: str = ""
    dogstatsd_address: str = ""  # also `unix:///path`
    dogstatsd_tags: tuple[str, ...] = ()
    prometheus_retention_time_s: float = 0.0  # 0: the Prometheus form of /v1/agent/metrics is off
    anonymous_metrics: bool = False  # `ports.metrics` needs no ACL token


class AcmeSettings(msgspec.Struct, frozen=True):
    """The settings for DNS-01 challenges. Those of the leader apply."""

    dns_hooks: dict[str, str] = {}  # the path of each program, by the name that issuers use
    dns_servers: tuple[str, ...] = ()
    dns_delay_s: float = 60.0  # as in cert-manager
    dns_timeout_s: float = 3600.0  # lego allows some providers 20 minutes or more


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The validated configuration of an agent, as `load` returns it. Times are in seconds."""

    node_name: str
    server: bool = False
    read_replica: bool = False
    bootstrap_expect: int = 0
    node_id: str = ""  # empty: `agent.common.config.identity.node_id` reads or generates a persistent one
    node_meta: dict[str, str] = {}
    datacenter: str = "dc1"
    primary_datacenter: str = ""  # the source of replicated ACLs and config entries; empty: none
    data_dir: str = ""  # empty only in dev mode, which stores nothing
    bind_address: str = "0.0.0.0"
    serf_lan_address: str = ""  # empty: `bind_address`
    serf_wan_address: str = ""
    advertise_address: str = ""  # never empty in what `load` returns
    advertise_address_wan: str = ""  # empty: `advertise_address`
    advertise_reconnect_timeout_s: float = 0.0  # overrides peers' reconnect timeout for this client, unless 0
    advertised_by_tag: dict[str, str] = {}  # keys: `lan_ipv4`, `lan_ipv6`, `wan_ipv4` and `wan_ipv6`, if set
    client_addresses: tuple[str, ...] = ("127.0.0.1",)
    addresses: Addresses = Addresses()
    ports: Ports = Ports()
    dns: DnsSettings = DnsSettings()
    start_join: tuple[str, ...] = ()  # joined once at start; failing is fatal
    retry_join: tuple[str, ...] = ()
    retry_interval_s: float = 30.0
    retry_max: int = 0  # 0: forever
    rejoin_after_leave: bool = False  # rejoin the previous peers even after a graceful leave
    start_join_wan: tuple[str, ...] = ()  # like `start_join`, for the WAN pool
    retry_join_wan: tuple[str, ...] = ()
    retry_join_lookups: tuple[JoinLookup, ...] = ()
    retry_join_wan_lookups: tuple[JoinLookup, ...] = ()
    retry_interval_wan_s: float = 30.0
    retry_max_wan: int = 0
    join_token: str = ""  # used only until the agent has a certificate
    gossip_key: bytes = b""  # 16, 24 or 32 bytes; empty: gossip is unencrypted
    disable_keyring_file: bool = False  # rotated keys are lost on restart, and `encrypt` applies again
    translate_wan_addrs: bool = False  # return WAN addresses for other datacenters
    disable_coordinates: bool = False  # do not send network coordinates to the servers
    log_level: LogLevel = "INFO"
    log_json: bool = False
    log_file: LogFile = LogFile()
    enable_syslog: bool = False
    syslog_facility: str = "LOCAL0"
    dev_mode: bool = False
    ui: Ui = Ui()
    leave_on_terminate: bool | None = None  # None: if the host or container is shutting down; False on servers
    skip_leave_on_interrupt: bool = False  # True on servers
    default_intention_policy: DefaultPolicy = "allow"  # see `own_intention_policy`
    sets_intention_policy: bool = False
    acl: Acl = Acl()
    audit_files: tuple[LogFile, ...] = ()
    default_query_time_s: float = 300.0
    max_query_time_s: float = 600.0
    root_change_spread_s: float = ROOT_CHANGE_SPREAD_S  # period for renewing all leaves after a root change
    virtual_network: str = VIRTUAL_NETWORK  # for virtual IPs; the leader's value applies
    certificate_dirs: tuple[str, ...] = ()
    withdrawn_sites: tuple[str, ...] = ()
    auto_sidecars: tuple[str, ...] = ()
    auto_sidecars_with_open_ports: tuple[str, ...] = ()
    check_update_interval_s: float = 300.0
    check_output_max_size: int = 4096
    discard_check_output: bool = False
    enable_script_checks: bool = False  # also allows script checks registered through the HTTP API
    enable_local_script_checks: bool = False  # allows script checks from configuration files only
    enable_drain_probe: bool = False  # serve GET /drain on the probe port
    disable_remote_exec: bool = True  # ignore `mesh exec`
    session_ttl_min_s: float = SESSION_TTL_S_MIN
    proxy_workers: int = 0  # processes that carry the sidecars' traffic; 0: up to one per core, 8 at most
    netns_broker: str = ""
    proxy_drain_time_s: float = 600.0  # time for a replaced worker to finish its connections, as in Envoy
    proxy_drain_on_leave: bool = False
    performance: Performance = Performance()
    raft: RaftSettings = RaftSettings()
    gossip_lan: GossipConfig = LAN
    gossip_wan: GossipConfig = WAN
    autopilot: AutopilotConfig = AutopilotConfig()  # initial values; later the replicated state applies
    cluster_id: str = ""  # UUID for a new cluster's trust domain; empty: random
    peering_enabled: bool = True
    ca: CaConfig = CaConfig()  # initial CA configuration; may contain a private key
    limits: Limits = Limits()
    backups: BackupSchedule = BackupSchedule()
    tls_https: TlsListener = TlsListener()
    auto_encrypt_tls: bool = False
    tls_grpc: TlsListener = TlsListener()
    tls_internal_rpc: RpcTls = RpcTls()
    response_headers: dict[str, str] = {}
    blocked_endpoints: tuple[str, ...] = ()
    allowed_hosts: tuple[str, ...] = ()
    sets_proxy_drain_time: bool = False  # otherwise an upgrade closes no connection
    sets_metrics_port: bool = False  # otherwise the cluster's setting applies
    write_networks: tuple[IpNetwork, ...] = ()  # networks allowed to write; empty: all
    enable_agent_tls_for_checks: bool = False
    forbidden_check_networks: tuple[IpNetwork, ...] = ()  # off limits to checks registered through the API
    unix_sockets: UnixSockets = UnixSockets()
    pid_file: str = ""
    telemetry: Telemetry = Telemetry()
    services: tuple[RawDefinition, ...] = ()
    checks: tuple[RawDefinition, ...] = ()
    watches: tuple[RawDefinition, ...] = ()
    bootstrap_entries: tuple[RawDefinition, ...] = ()
    sources: tuple[Path, ...] = ()  # the configuration files and directories
    auto_reload_config: bool = False  # reload when the sources change
    notices: tuple[str, ...] = ()  # configuration warnings to log
    bootstrap_secure: bool = False  # a new cluster requires agent certificates from its start
    open_admission: bool = False
    admission_period_s: float = 3600.0
    initial_protocol: str = ""  # the protocol that a new cluster starts with, instead of `auto`
    acme: AcmeSettings = msgspec.field(default_factory=AcmeSettings)
    use_gossip: bool | None = None  # None: decided when the agent joins with a token
    external_rpc_address: str = ""

    @property
    def is_linked(self) -> bool:
        """True if this client sends heartbeats to the servers instead of gossiping."""
        return self.use_gossip is False

    @property
    def keyring_folder(self) -> str:
        """The directory that stores the gossip keyring, or "" if it is not stored."""
        return "" if self.disable_keyring_file else self.data_dir

    @property
    def expected_voters(self) -> int:
        """The number of servers with which this one bootstraps a cluster: `bootstrap_expect`, or 0 on a replica."""
        return 0 if self.read_replica else self.bootstrap_expect

    @property
    def raft_folder(self) -> Path | None:
        """The directory for a server's Raft log, vote and snapshots, or None if they stay in memory."""
        return Path(self.data_dir) / "raft" if self.data_dir else None

    @property
    def is_installed(self) -> bool:
        """True if the agent has the directories of `mesh init` and `mesh join`, so root's commands can manage it."""
        return self.data_dir == INSTALLED_DATA_DIR and Path(INSTALLED_CONFIG_DIR) in self.sources

    @property
    def own_intention_policy(self) -> DefaultPolicy | None:
        """The default intention policy that the configuration sets; None if the agent inherits the cluster's."""
        is_set = self.sets_intention_policy or self.default_intention_policy == "deny"
        return self.default_intention_policy if is_set else None

    @property
    def serves_own_certificate(self) -> bool:
        """True if HTTPS uses the certificate that the cluster issues to this agent."""
        return self.auto_encrypt_tls and not (self.tls_https.cert_file or self.tls_https.key_file)

    @property
    def token_datacenter(self) -> str:
        """The datacenter that is authoritative for ACL tokens."""
        return self.primary_datacenter or self.datacenter

    @property
    def identity_folder(self) -> Path | None:
        """The directory for the agent's certificate.

        A server stores it with the Raft log, to tie both to one cluster.
        """
        return self.raft_folder if self.server else Path(self.data_dir) if self.data_dir else None

    def gossip_bind(self, pool: Literal["lan", "wan"]) -> str:
        """Return the bind address of a gossip pool."""
        own = self.serf_lan_address if pool == "lan" else self.serf_wan_address
        return own or self.bind_address

    @property
    def public_address(self) -> str:
        """The default bind address of sidecars, and of the listeners for health probes and metrics.

        It is `bind_address` if that is a loopback address. Otherwise it is 0.0.0.0, or :: if `bind_address` is IPv6.
        """
        address = ipaddress.ip_address(self.bind_address)
        return self.bind_address if address.is_loopback else "0.0.0.0" if address.version == 4 else "::"

    def client_binds(self, listener: Listener) -> tuple[tuple[str, int], ...]:
        """Return the (address, port) pairs that a client listener binds, or () if it is disabled."""
        port: int = getattr(self.ports, listener)
        otherwise = (self.public_address,) if listener in ("probe", "metrics") else self.client_addresses
        addresses: tuple[str, ...] = getattr(self.addresses, listener) or otherwise
        is_off = port == PORT_OFF or (listener == "grpc_tls" and not self.tls_grpc.cert_file)
        return () if is_off else tuple((address, port) for address in addresses)

    def __repr__(self) -> str:
        """Omit the gossip key and anything that may contain tokens, because the result appears in logs."""
        role = "server" if self.server else "client"
        return f"AgentConfig(node_name={self.node_name!r}, {role}, datacenter={self.datacenter!r})"


# A single in-memory server. Gossip and heartbeat timings are Consul's. Consul's 52 ms election timeout is shorter than
# a Python garbage collection can be, so this one is longer; an election still takes well under a second.
DEV_PRESET: dict[str, object] = {
    "dev_mode": True,
    "server": True,
    "bootstrap_expect": 1,
    "bind_address": "127.0.0.1",
    "log_level": "DEBUG",
    "proxy_workers": 1,
    "ports": Ports(grpc=DEV_GRPC_PORT),
    "gossip_lan": DEV,
    "gossip_wan": replace(WAN, gossip_interval_s=0.1, leave_propagate_s=0.0),
    "raft": RaftSettings(heartbeat_interval_s=0.035, election_timeout_s=0.15, lease_s=0.1),
}
