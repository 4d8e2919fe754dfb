"""The flags of `mesh agent`, and the configuration keys that they set."""

import msgspec


class Flag(msgspec.Struct, frozen=True):
    """A flag of `mesh agent`: its name without the leading dash, the key that it sets, and its help text."""

    name: str
    key: str
    help: str


FLAGS: tuple[Flag, ...] = (
    Flag(
        "advertise",
        "advertise_addr",
        "Address advertised to other agents (default: the bind address, or a private IP of this host).",
    ),
    Flag("advertise-wan", "advertise_addr_wan", "Address advertised to servers in other datacenters."),
    Flag(
        "allow-write-http-from",
        "http_config.allow_write_http_from",
        "Allow HTTP API writes only from this network (CIDR); may be repeated.",
    ),
    Flag("alt-domain", "alt_domain", "Additional domain that the DNS interface serves."),
    Flag("auto-reload-config", "auto_reload_config", "Reload automatically when a configuration file changes."),
    Flag("bind", "bind_addr", "Bind address for gossip and server RPC."),
    Flag("bootstrap", "bootstrap", "Same as -bootstrap-expect=1."),
    Flag("bootstrap-expect", "bootstrap_expect", "Number of servers to wait for before the first election."),
    Flag("bootstrap-secure", "bootstrap_secure", "Start a new cluster that needs join tokens and ACL tokens."),
    Flag("check_output_max_size", "check_output_max_size", "Maximum stored size of a health check's output, in bytes."),
    Flag("client", "client_addr", "Bind address for the HTTP and DNS interfaces."),
    Flag("data-dir", "data_dir", "Directory for the agent's state."),
    Flag("datacenter", "datacenter", "Name of the datacenter."),
    Flag("default-query-time", "default_query_time", "Default wait time of a blocking query."),
    Flag("dev", "dev_mode", "Development mode: run a single server and store nothing on disk."),
    Flag("disable-keyring-file", "disable_keyring_file", "Do not save the gossip keyring to disk."),
    Flag("dns-port", "ports.dns", "Port of the DNS interface; -1 disables it."),
    Flag("domain", "domain", "Domain that the DNS interface serves (default: consul)."),
    Flag(
        "enable-drain-probe",
        "enable_drain_probe",
        "Serve GET /drain on the probe port, which drains this host until restart.",
    ),
    Flag(
        "enable-local-script-checks",
        "enable_local_script_checks",
        "Allow script checks that are defined in configuration files.",
    ),
    Flag(
        "enable-script-checks",
        "enable_script_checks",
        "Allow script checks, also from HTTP API callers; use only behind a firewall.",
    ),
    Flag("encrypt", "encrypt", "Gossip encryption key: 16, 24 or 32 bytes in base64."),
    Flag("grpc-port", "ports.grpc", "Port for plaintext xDS; -1 disables it."),
    Flag("grpc-tls-port", "ports.grpc_tls", "Port for xDS over TLS and for cluster peers; -1 disables it."),
    Flag("http-port", "ports.http", "Port of the HTTP API; -1 disables it."),
    Flag("https-port", "ports.https", "Port of the HTTPS API; -1 disables it."),
    Flag("join", "start_join", "Agent to join at start; may be repeated. Failing to join is fatal."),
    Flag("join-wan", "start_join_wan", "Server in another datacenter to join at start; may be repeated."),
    Flag("log-file", "log_file", "Also write the log to this file."),
    Flag("log-json", "log_json", "Write the log as JSON, one object per line."),
    Flag("log-level", "log_level", "Log level: trace, debug, info, warn or error."),
    Flag("log-rotate-bytes", "log_rotate_bytes", "Size in bytes at which the log file is rotated."),
    Flag("log-rotate-duration", "log_rotate_duration", "Time after which the log file is rotated (default: 24h)."),
    Flag("log-rotate-max-files", "log_rotate_max_files", "Number of rotated log files to keep; 0 keeps all, -1 none."),
    Flag("max-query-time", "max_query_time", "Maximum wait time of a blocking query."),
    Flag("node", "node_name", "Name of this node, unique in the cluster (default: the host name)."),
    Flag("node-id", "node_id", "UUID of this node (default: generated once and stored in the data directory)."),
    Flag("node-meta", "node_meta", "Node metadata as key:value; may be repeated."),
    Flag("non-voting-server", "non_voting_server", "Older name of -read-replica."),
    Flag("pid-file", "pid_file", "File for the agent's process ID."),
    Flag(
        "disable-host-node-id",
        "disable_host_node_id",
        "Accepted for compatibility; node IDs are never derived from the host.",
    ),
    Flag("metrics-port", "ports.metrics", "Port for Prometheus metrics over plain HTTP (default: disabled)."),
    Flag("probe-port", "ports.probe", "Port for health probes over plain HTTP (default: disabled)."),
    Flag("protocol", "protocol", "No effect: agents negotiate the protocol version."),
    Flag("raft-protocol", "raft_protocol", "Raft protocol version; must be 3."),
    Flag(
        "primary-datacenter",
        "primary_datacenter",
        "Datacenter from which ACLs, config entries and intentions are replicated.",
    ),
    Flag(
        "proxy-workers", "proxy_workers", "Number of sidecar worker processes (default: up to one per core, at most 8)."
    ),
    Flag("read-replica", "read_replica", "Run this server as a read replica, which does not vote."),
    Flag("recursor", "recursors", "Upstream DNS server for other domains; may be repeated."),
    Flag("rejoin", "rejoin_after_leave", "Rejoin the cluster at start, even after a graceful leave."),
    Flag("retry-interval", "retry_interval", "Time between attempts to join."),
    Flag("retry-interval-wan", "retry_interval_wan", "Time between attempts to join the WAN pool."),
    Flag("join-token", "join_token", "Join token from `mesh join-token create`, which admits this new host."),
    Flag("retry-join", "retry_join", "Agent to join, with retries; may be repeated."),
    Flag("retry-join-wan", "retry_join_wan", "Server in another datacenter to join, with retries."),
    Flag("retry-max", "retry_max", "Maximum number of join attempts; 0 is unlimited."),
    Flag("retry-max-wan", "retry_max_wan", "Maximum number of attempts to join the WAN pool; 0 is unlimited."),
    Flag(
        "serf-lan-allowed-cidrs", "serf_lan_allowed_cidrs", "Accept LAN gossip only from this network; may be repeated."
    ),
    Flag("serf-lan-bind", "serf_lan", "Bind address for LAN gossip (default: -bind)."),
    Flag("serf-lan-port", "ports.serf_lan", "Port of LAN gossip (UDP and TCP)."),
    Flag(
        "serf-wan-allowed-cidrs", "serf_wan_allowed_cidrs", "Accept WAN gossip only from this network; may be repeated."
    ),
    Flag("serf-wan-bind", "serf_wan", "Bind address for WAN gossip (default: -bind)."),
    Flag("serf-wan-port", "ports.serf_wan", "Port of WAN gossip; -1 disables it."),
    Flag("server", "server", "Run as a server, which takes part in Raft and stores the cluster state."),
    Flag("server-port", "ports.server", "Port of server RPC."),
    Flag("syslog", "enable_syslog", "Also write the log to syslog."),
    Flag("ui", "ui", "Serve the web UI (the default); -ui=false disables it."),
    Flag("ui-content-path", "ui_config.content_path", "URL path of the web UI (default: /ui/)."),
)
