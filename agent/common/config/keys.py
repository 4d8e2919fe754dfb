"""The table of configuration keys, with the description, type and `AgentConfig` attribute of each."""

from msgspec.structs import replace

from agent.common.config.gossip_keys import gossip_keys
from agent.common.config.key_types import Key

WRITE_BYTES_MAX = (4 << 20) - (64 << 10)  # a value and its key must fit in one Raft log entry

_OWN_FIGURES = "No effect: the web UI shows the sidecars' built-in metrics."
_AT_ONCE = "No effect: agents are notified of ACL changes immediately."


def _port(name: str, *, help: str, low: int = -1) -> Key:
    return Key("port", help, f"ports.{name}", low, 65535)


# Consul's switches for which Mesh supports only one value. The other one gets a warning.
_SWITCHES = (
    ("disable_host_node_id", True, "Node IDs are never derived from the host's hardware."),
    ("disable_http_unprintable_char_filter", False, "URL paths with unprintable characters are always rejected."),
    ("enable_debug", False, "Profiling endpoints are not available."),
    ("http_config.use_cache", True, "The `?cached` query parameter is always supported."),
    ("rpc.enable_streaming", True, "Servers always stream changes to agents."),
)


def _tls(part: str, attribute: str) -> dict[str, Key]:
    """Return the definitions of the configuration keys under `tls.PART`, such as `tls.https.ca_file`.

    `part` is "defaults" or a listener's name. `attribute` is the AgentConfig attribute that stores the values.
    """
    keys = {
        "ca_file": Key("text", "PEM file with the CA certificates that verify peers.", "ca_file"),
        "ca_path": Key("text", "Directory of CA certificates, used if `ca_file` is not set.", "ca_path"),
        "cert_file": Key("text", "PEM file with the certificate to present.", "cert_file"),
        "key_file": Key("text", "PEM file with the private key of `cert_file`.", "key_file"),
        "verify_incoming": Key("boolean", "Require clients to present a certificate.", "verify_incoming"),
    }
    if part != "internal_rpc":  # internal RPC always uses TLS 1.3
        suites = "Comma-separated list of cipher suites for TLS 1.2."
        keys["tls_cipher_suites"] = Key("text", suites, "tls_cipher_suites")
        versions = "Minimum TLS version: `TLSv1_2` or `TLSv1_3`."
        keys["tls_min_version"] = Key("text", versions, "tls_min_version")
    found = {f"tls.{part}.{name}": replace(key, attribute=f"{attribute}.{key.attribute}") for name, key in keys.items()}
    if part not in ("grpc", "https"):
        outgoing = Key("boolean", "Require TLS and a certificate from a trusted CA when connecting to servers.")
        hostname = Key(
            "boolean",
            "Like `verify_outgoing`, and also require a server's certificate to be for `server.DATACENTER.DOMAIN`.",
        )
        found[f"tls.{part}.verify_outgoing"] = replace(outgoing, attribute="tls_internal_rpc.verify_outgoing")
        found[f"tls.{part}.verify_server_hostname"] = replace(
            hostname, attribute="tls_internal_rpc.verify_server_hostname"
        )
    return found


def old_tls_keys() -> dict[str, Key]:
    """Return Consul's legacy top-level aliases of the `tls` keys."""
    return {
        name: replace(KEYS_OF_TLS[f"tls.{place}"], help=f"Legacy name of `tls.{place}`.")
        for name, place in OLD_TLS_NAMES.items()
    }


KEYS_OF_TLS = {
    **_tls("defaults", "tls_https"),
    **_tls("grpc", "tls_grpc"),
    **_tls("https", "tls_https"),
    **_tls("internal_rpc", "tls_internal_rpc"),
}
OLD_TLS_NAMES = {
    **{name: f"defaults.{name}" for name in ("ca_file", "ca_path", "cert_file", "key_file")},
    **{name: f"defaults.{name}" for name in ("verify_incoming", "verify_outgoing", "verify_server_hostname")},
    **{name: f"defaults.{name}" for name in ("tls_cipher_suites", "tls_min_version")},
    "verify_incoming_https": "https.verify_incoming",
    "verify_incoming_rpc": "internal_rpc.verify_incoming",
}

KEYS: dict[str, Key] = {
    **{name: Key("boolean", meaning, only=value, is_harmless=True) for name, value, meaning in _SWITCHES},
    **gossip_keys("gossip_lan"),
    **gossip_keys("gossip_wan"),
    "acl_datacenter": Key(
        "text", "Legacy name of `primary_datacenter`. Unlike in Consul, ACLs also need `acl.enabled`."
    ),
    "acl.default_policy": Key(
        "text",
        "Policy for requests that match none of a token's rules: `allow` or `deny`. If set, it is also the default "
        "of `default_intention_policy`.",
        "acl.default_policy",
    ),
    "acl.down_policy": Key(
        "text",
        "Behaviour while no server is reachable: `extend-cache` keeps accepting cached tokens, and `deny` denies "
        "all tokens. `async-cache` and `allow` act like `extend-cache`.",
        "acl.down_policy",
    ),
    "acl.enable_key_list_policy": Key(
        "boolean", "Require the `list` permission on a prefix to list its KV keys.", "acl.enable_key_list_policy"
    ),
    "acl.enable_token_persistence": Key(
        "boolean",
        "Store tokens that are set at runtime in `acl-tokens.json` in the data directory.",
        "acl.enable_token_persistence",
    ),
    "acl.enable_token_replication": Key(
        "boolean", "No effect: tokens are always replicated if `primary_datacenter` is set."
    ),
    "acl.enabled": Key(
        "boolean",
        "On servers, enable ACLs for the cluster. Once they are enabled, `mesh acl mode` takes precedence. No "
        "effect on clients.",
        "acl.enabled",
    ),
    "acl.policy_ttl": Key("duration", _AT_ONCE),
    "acl.role_ttl": Key("duration", _AT_ONCE),
    "acl.token_ttl": Key("duration", _AT_ONCE),
    "acl.tokens": Key(
        "text_map",
        "The agent's ACL tokens: `default`, `agent`, `agent_recovery`, `dns` and "
        "`config_file_service_registration`. `initial_management` sets a new cluster's first management token.",
    ),
    "acme.dns_delay": Key(
        "duration", "On servers: the further wait once the name servers have a DNS-01 record.", "acme.dns_delay_s"
    ),
    "acme.dns_hooks": Key(
        "text_map",
        "On servers: the programs that publish DNS-01 records, as absolute paths by the names that issuers use.",
        "acme.dns_hooks",
    ),
    "acme.dns_servers": Key(
        "texts",
        "On servers: the name servers that must have a DNS-01 record before the CA validates it, as `HOST[:PORT]`. "
        "By default, the zone's authoritative servers, according to the system's resolver.",
        "acme.dns_servers",
    ),
    "acme.dns_timeout": Key(
        "duration", "On servers: the longest wait for those name servers.", "acme.dns_timeout_s", 1
    ),
    "addresses.dns": Key("addresses", "Bind addresses for DNS (default: `client_addr`).", "addresses.dns"),
    "addresses.grpc": Key("addresses", "Bind addresses for plaintext xDS (default: `client_addr`).", "addresses.grpc"),
    "addresses.grpc_tls": Key(
        "addresses", "Bind addresses for xDS over TLS (default: `client_addr`).", "addresses.grpc_tls"
    ),
    "addresses.http": Key(
        "addresses",
        "Bind addresses for the HTTP API, which may include `unix:///path` (default: `client_addr`).",
        "addresses.http",
    ),
    "addresses.https": Key("addresses", "Bind addresses for HTTPS (default: `client_addr`).", "addresses.https"),
    "addresses.metrics": Key(
        "addresses", "Bind addresses for `ports.metrics` (default: as for `addresses.probe`).", "addresses.metrics"
    ),
    "addresses.probe": Key(
        "addresses",
        "Bind addresses for health probes (default: all, or `bind_addr` if that is a loopback address).",
        "addresses.probe",
    ),
    "advertise_addr": Key(
        "address",
        "Address advertised to other agents (default: `bind_addr`, or a private IP of this host if that is 0.0.0.0).",
        "advertise_address",
    ),
    "advertise_addr_ipv4": Key("address", "This node's IPv4 address in DNS, for dual-stack hosts."),
    "advertise_addr_ipv6": Key("address", "This node's IPv6 address in DNS, for dual-stack hosts."),
    "advertise_addr_wan": Key(
        "address",
        "Address advertised to servers in other datacenters (default: `advertise_addr`).",
        "advertise_address_wan",
    ),
    "advertise_addr_wan_ipv4": Key("address", "This node's IPv4 address for other datacenters."),
    "advertise_addr_wan_ipv6": Key("address", "This node's IPv6 address for other datacenters."),
    "advertise_reconnect_timeout": Key(
        "duration",
        "Time after which other agents remove this client once it has failed or left. Overrides their "
        "`reconnect_timeout`; useful for short-lived hosts and pods.",
        "advertise_reconnect_timeout_s",
    ),
    "alt_domain": Key("text", "Additional domain that the DNS interface serves.", "dns.alt_domain"),
    "audit.enabled": Key("boolean", "Write every HTTP API request to the audit log."),
    "audit.sink": Key(
        "definition",
        'Named audit log files: `sink "file" { path, rotate_bytes, rotate_duration, rotate_max_files, mode }` '
        "(default: `audit.json` in the data directory).",
    ),
    "auto_reload_config": Key(
        "boolean", "Reload automatically when a configuration or certificate file changes.", "auto_reload_config"
    ),
    "autopilot.cleanup_dead_servers": Key(
        "boolean",
        "Remove a dead server from the Raft peers if enough others are alive.",
        "autopilot.cleanup_dead_servers",
    ),
    "autopilot.last_contact_threshold": Key(
        "duration",
        "Maximum time without contact with the leader before a server is unhealthy.",
        "autopilot.last_contact_threshold_s",
        0.001,
    ),
    "autopilot.max_trailing_logs": Key(
        "integer",
        "Maximum number of log entries that a healthy server may lag behind the leader.",
        "autopilot.max_trailing_logs",
        0,
    ),
    "autopilot.min_quorum": Key(
        "integer", "Minimum number of servers that dead server cleanup leaves in place.", "autopilot.min_quorum", 0, 31
    ),
    "autopilot.server_stabilization_time": Key(
        "duration",
        "Time that a new server must be healthy before it becomes a voter.",
        "autopilot.server_stabilization_time_s",
    ),
    "bind_addr": Key(
        "address",
        "Bind address for gossip and server RPC. If its interface gets another instead, that is used.",
        "bind_address",
    ),
    "bootstrap": Key("boolean", "Same as `bootstrap_expect = 1`."),
    "bootstrap_expect": Key(
        "integer",
        "Number of servers to wait for before the first election. Must be the same on all of them.",
        "bootstrap_expect",
        0,
        31,
    ),
    "admission_period": Key(
        "duration",
        "Time for which a new cluster admits every client from a private network. The first leader's value applies.",
        "admission_period_s",
    ),
    "open_admission": Key(
        "boolean",
        "Admit every host, and generate no gossip key. For labs, and pools with Serf or Consul. Set it on all servers.",
        "open_admission",
    ),
    "bootstrap_secure": Key(
        "boolean",
        "Like `bootstrap`, for a cluster that requires agent certificates and join tokens from its start. Unless "
        "`acl.enabled` is set, it also enforces ACLs and denies calls by default. An existing cluster does not change.",
        "bootstrap_secure",
    ),
    "check": Key("definition", "A health check of this node, in the format of `/v1/agent/check/register`."),
    "check_output_max_size": Key(
        "integer", "Maximum stored size of a health check's output, in bytes.", "check_output_max_size", 1, 1 << 20
    ),
    "check_update_interval": Key(
        "duration",
        "Delay before a check's output is synced to the catalog if its status has not changed.",
        "check_update_interval_s",
    ),
    "checks": Key("definitions", "List of checks in the format of `check`."),
    "client_addr": Key(
        "addresses", "Space-separated bind addresses for the HTTP and DNS interfaces.", "client_addresses"
    ),
    "config_entries.bootstrap": Key(
        "definitions", "Config entries that the leader creates unless an entry with the same kind and name exists."
    ),
    "connect.ca_config": Key(
        "definition", "Initial CA configuration of a new cluster. Change it later with `mesh connect ca set-config`."
    ),
    "connect.ca_provider": Key("text", "CA provider. Must be `consul`, the built-in CA."),
    "connect.auto_sidecars": Key(
        "texts",
        "Services whose registrations over HTTP get a sidecar without a `Connect` block, as `NAME` or `NAME=USER`.",
        "auto_sidecars",
    ),
    "connect.auto_sidecars_with_open_ports": Key(
        "texts",
        "Services in `auto_sidecars` whose ports stay open to callers outside the mesh.",
        "auto_sidecars_with_open_ports",
    ),
    "connect.certificate_dirs": Key(
        "texts",
        "Folders from which proxies may read the certificate, key and CA files that the cluster's configuration "
        "names. Other paths are rejected.",
        "certificate_dirs",
    ),
    "connect.enable_mesh_gateway_wan_federation": Key(
        "boolean", "Federation through mesh gateways is not supported; servers connect directly.", only=False
    ),
    "connect.enabled": Key("boolean", "Must be true: the service mesh cannot be disabled."),
    "connect.test_ca_leaf_root_change_spread": Key(
        "duration", "Period over which service certificates are renewed after a root CA change.", "root_change_spread_s"
    ),
    "connect.initial_protocol": Key(
        "text",
        "Default protocol to start a cluster with, instead of `auto`. The first leader stores it in "
        "`cluster-defaults`. It has no effect on an existing cluster.",
        "initial_protocol",
    ),
    "connect.virtual_ip_cidr_v4": Key("text", "Network from which services get their virtual IPs.", "virtual_network"),
    "connect.withdrawn_sites": Key(
        "texts",
        "Host names from `mesh expose` that this agent's gateways do not serve. `mesh expose -remove` sets this until "
        "a server has stored the removal.",
        "withdrawn_sites",
    ),
    "data_dir": Key("text", "Directory for the agent's state; required, except with `-dev`.", "data_dir"),
    "datacenter": Key("text", "Name of the datacenter.", "datacenter"),
    "default_intention_policy": Key(
        "text",
        "Policy for calls that match no intention: `allow` or `deny`. Servers set it for the cluster, and [`deny` "
        "wins](intentions.md#default-policy) over an agent's `allow`.",
    ),
    "default_query_time": Key("duration", "Default wait time of a blocking query.", "default_query_time_s", 0.001),
    "dev_mode": Key("boolean", "Development mode: run a single server and store nothing on disk."),
    "disable_anonymous_signature": Key("boolean", "No effect: Mesh sends no usage data."),
    "discard_check_output": Key(
        "boolean", "Store only the status of checks, not their output.", "discard_check_output"
    ),
    "disable_coordinates": Key(
        "boolean", "Do not send this node's network coordinates to the servers.", "disable_coordinates"
    ),
    "disable_keyring_file": Key(
        "boolean", "Do not save the gossip keyring to disk. Rotated keys are lost on restart.", "disable_keyring_file"
    ),
    "disable_remote_exec": Key(
        "boolean",
        "Ignore `mesh exec`. If false, anyone who can reach any agent's HTTP API can run commands on this host.",
        "disable_remote_exec",
    ),
    "disable_update_check": Key("boolean", "No effect: Mesh never checks for updates."),
    "dns_config.a_record_limit": Key(
        "integer", "Maximum addresses per response; 0 is unlimited.", "dns.a_record_limit", 0
    ),
    "dns_config.allow_stale": Key(
        "boolean", "Let any server handle DNS lookups, not only the leader.", "dns.allow_stale"
    ),
    "dns_config.disable_compression": Key(
        "boolean", "Disable name compression in responses.", "dns.disable_compression"
    ),
    "dns_config.enable_additional_node_meta_txt": Key(
        "boolean", "Add node metadata as TXT records to SRV and ANY responses.", "dns.enable_additional_node_meta_txt"
    ),
    "dns_config.enable_truncate": Key(
        "boolean", "Set the truncated (TC) flag on UDP responses that omit records.", "dns.enable_truncate"
    ),
    "dns_config.max_stale": Key(
        "duration", "Maximum staleness of a result. An older one is requested again from the leader.", "dns.max_stale_s"
    ),
    "dns_config.node_ttl": Key("duration", "TTL of node lookups.", "dns.node_ttl_s"),
    "dns_config.only_passing": Key("boolean", "Also omit instances with a check in warning state.", "dns.only_passing"),
    "dns_config.recursor_strategy": Key(
        "text", "Order in which recursors are tried: `sequential` or `random`.", "dns.recursor_strategy"
    ),
    "dns_config.recursor_timeout": Key(
        "duration", "Timeout of a query to a recursor.", "dns.recursor_timeout_s", 0.001, 60
    ),
    "dns_config.service_ttl": Key(
        "duration_map",
        "TTL of service lookups, by service name, by prefix (`web*`) or for all services (`*`).",
        "dns.service_ttl_s",
    ),
    "dns_config.soa.expire": Key("integer", "SOA expire time in seconds.", "dns.soa_expire_s", 0),
    "dns_config.soa.min_ttl": Key(
        "integer",
        "SOA minimum TTL in seconds, which sets how long resolvers cache that a name does not exist.",
        "dns.soa_min_ttl_s",
        0,
    ),
    "dns_config.soa.refresh": Key("integer", "SOA refresh interval in seconds.", "dns.soa_refresh_s", 0),
    "dns_config.soa.retry": Key("integer", "SOA retry interval in seconds.", "dns.soa_retry_s", 0),
    "dns_config.stable_tags": Key(
        "texts",
        "Tags that never name a role, as `primary` would. `tag_cache_max_age` does not limit their lookups.",
        "dns.stable_tags",
    ),
    "dns_config.tag_cache_max_age": Key(
        "duration",
        "With `use_cache`, the maximum age of the result that answers a lookup by a tag that could name a role.",
        "dns.tag_cache_max_age_s",
    ),
    "dns_config.udp_answer_limit": Key(
        "integer", "Maximum records in a UDP response to a client without EDNS.", "dns.udp_answer_limit", 0
    ),
    "dns_config.use_cache": Key(
        "boolean",
        "Answer lookups of services, in DNS and the HTTP API, from their last results while no server responds. "
        "As in Consul, an explicit `true` takes precedence over `allow_stale` and `max_stale`.",
        "dns.use_cache",
    ),
    "domain": Key("text", "Domain that the DNS interface serves.", "dns.domain"),
    "enable_agent_tls_for_checks": Key(
        "boolean",
        "Health checks with TLS [present the agent's certificate](../how-to/health-checks.md#client-certificates).",
        "enable_agent_tls_for_checks",
    ),
    "enable_drain_probe": Key(
        "boolean",
        "Let anyone who can reach the probe port drain this host's services with `GET /drain`, until a restart.",
        "enable_drain_probe",
    ),
    "enable_local_script_checks": Key(
        "boolean",
        "Allow script checks that are defined in configuration files.",
        "enable_local_script_checks",
    ),
    "enable_script_checks": Key(
        "boolean",
        "Allow script checks, also from HTTP API callers, who can then run commands here. Use only behind a firewall.",
        "enable_script_checks",
    ),
    "enable_syslog": Key("boolean", "Also write the log to syslog, with the tag `consul`.", "enable_syslog"),
    "external_rpc_addr": Key(
        "text",
        "The `host:port` at which outside clients reach any server, for join tokens. Clients then need certificates.",
        "external_rpc_address",
    ),
    "join_token": Key("text", "Join token that admits this host, or moves a client to its cluster.", "join_token"),
    "encrypt": Key("text", "Gossip encryption key: 16, 24 or 32 bytes in base64 (`mesh keygen`)."),
    "encrypt_verify_incoming": Key("boolean", "Reject unencrypted gossip. Set to false while rolling out encryption."),
    "encrypt_verify_outgoing": Key("boolean", "Encrypt outgoing gossip. Set to false while rolling out encryption."),
    "enable_central_service_config": Key(
        "boolean", "Sidecars always apply the defaults from config entries.", only=True
    ),
    "forbidden_check_networks": Key(
        "texts",
        "Networks that checks registered through the API may not connect to, such as `169.254.0.0/16` (cloud "
        "metadata) and `127.0.0.0/8`. Checks in configuration files are exempt.",
    ),
    "http_config.allow_write_http_from": Key(
        "texts",
        "Networks (CIDR) that may send write requests (default: all). Writes over a unix socket are always allowed.",
    ),
    "http_config.allowed_hosts": Key(
        "texts", "Public DNS names of the API and the UI. Their callers never get `acl.tokens.default`."
    ),
    "http_config.block_endpoints": Key("texts", "Path prefixes that the HTTP API blocks.", "blocked_endpoints"),
    "http_config.response_headers": Key("text_map", "Headers added to every HTTP API response.", "response_headers"),
    "leave_on_terminate": Key(
        "boolean",
        "Leave the cluster gracefully on SIGTERM. By default, a client leaves only if its host or container is "
        "shutting down, and a server never does.",
        "leave_on_terminate",
    ),
    "limits.http_max_conns_per_client": Key(
        "integer",
        "Maximum HTTP API connections per client IP; 0 or -1 is unlimited.",
        "limits.http_max_conns_per_client",
        0,
        negative_as=0,
    ),
    "limits.https_handshake_timeout": Key(
        "duration", "Timeout of the TLS handshake on the HTTPS API.", "limits.https_handshake_timeout_s", 0.001
    ),
    "limits.kv_max_value_size": Key(
        "integer", "Maximum size of a KV value in bytes.", "limits.kv_max_value_size", 1, WRITE_BYTES_MAX
    ),
    "limits.overload_protection": Key(
        "text",
        "Action when a caller's costly reads exceed their share of an [overloaded](../how-to/sizing.md#overload) "
        "agent: `enforcing` rejects them, `permissive` only reports them, and `disabled` does nothing.",
        "limits.overload_mode",
    ),
    "limits.request_limits.mode": Key(
        "text",
        "Action when a server exceeds `read_rate` or `write_rate`: `disabled` does nothing, `permissive` counts the "
        "requests, and `enforcing` rejects them.",
        "limits.request_mode",
    ),
    "limits.request_limits.read_rate": Key(
        "number", "Maximum reads per second on a server; -1 is unlimited.", "limits.read_rate", -1, negative_as=-1
    ),
    "limits.request_limits.write_rate": Key(
        "number", "Maximum writes per second on a server; -1 is unlimited.", "limits.write_rate", -1, negative_as=-1
    ),
    "limits.rpc_handshake_timeout": Key(
        "duration", "Timeout of the handshake on a server's RPC port.", "limits.rpc_handshake_timeout_s", 0.001
    ),
    "limits.rpc_max_burst": Key(
        "integer",
        "Number of RPC calls that a client agent may make in a burst above `rpc_rate`.",
        "limits.rpc_max_burst",
        1,
    ),
    "limits.rpc_max_conns_per_client": Key(
        "integer",
        "Maximum RPC connections to a server per agent certificate, or else per IP address; 0 or -1 is unlimited.",
        "limits.rpc_max_conns_per_client",
        0,
        negative_as=0,
    ),
    "limits.rpc_rate": Key(
        "number",
        "Maximum RPC calls per second from a client agent; -1 is unlimited.",
        "limits.rpc_rate",
        -1,
        negative_as=-1,
    ),
    "limits.txn_max_req_len": Key(
        "integer", "Maximum size of a transaction's body in bytes.", "limits.txn_max_req_len", 1, WRITE_BYTES_MAX
    ),
    "log_file": Key(
        "text",
        "Also write the log to this file. A path that ends in `/` means `consul.log` in that directory.",
        "log_file.path",
    ),
    "log_json": Key("boolean", "Write the log as JSON, one object per line.", "log_json"),
    "log_level": Key("text", "Log level: `trace`, `debug`, `info`, `warn` or `error`."),
    "log_rotate_bytes": Key(
        "integer",
        "Size in bytes at which `log_file` is rotated; 0 or -1 is unlimited.",
        "log_file.rotate_bytes",
        0,
        negative_as=0,
    ),
    "log_rotate_duration": Key("duration", "Time after which `log_file` is rotated.", "log_file.rotate_duration_s", 1),
    "log_rotate_max_files": Key(
        "integer", "Number of rotated log files to keep; 0 keeps all, -1 none.", "log_file.files_max", -1
    ),
    "max_query_time": Key("duration", "Maximum wait time of a blocking query.", "max_query_time_s", 0.001),
    "netns_broker": Key(
        "text", "Unix socket of the [namespace broker](../kubernetes/node-mode.md#network-namespaces).", "netns_broker"
    ),
    "node_id": Key("text", "UUID of this node (default: generated once and stored in `data_dir`).", "node_id"),
    "node_meta": Key("text_map", "Metadata of this node, up to 64 pairs.", "node_meta"),
    "node_name": Key("text", "Name of this node, unique in the cluster (default: the host name).", "node_name"),
    "peering.enabled": Key("boolean", "Allow cluster peering. Set it on all servers.", "peering_enabled"),
    "non_voting_server": Key("boolean", "Older name of `read_replica`."),
    "performance.raft_multiplier": Key(
        "integer",
        "Multiplier of Raft's timeouts. Raise it for slow hosts or networks.",
        "performance.raft_multiplier",
        1,
        10,
    ),
    "performance.rpc_hold_timeout": Key(
        "duration", "Time that a request waits for a leader before it fails.", "performance.rpc_hold_timeout_s"
    ),
    "pid_file": Key("text", "File that holds the agent's process ID while it runs.", "pid_file"),
    "ports.dns": _port("dns", help="DNS port (UDP and TCP); -1 disables it."),
    "ports.expose_max_port": Key(
        "integer", "Highest port for checks exposed by sidecars; 0 exposes none.", "ports.expose_max_port", 0, 65535
    ),
    "ports.expose_min_port": Key(
        "integer", "Lowest port for checks exposed by sidecars; 0 exposes none.", "ports.expose_min_port", 0, 65535
    ),
    "ports.grpc": _port("grpc", help="Port for plaintext [xDS](envoy.md#xds-ports); -1 disables it."),
    "ports.grpc_tls": _port(
        "grpc_tls",
        help="Port for [xDS over TLS](envoy.md#xds-ports) and [cluster peers](../how-to/peering.md#port); "
        "-1 disables it.",
    ),
    "ports.http": _port("http", help="HTTP API port; -1 disables it."),
    "ports.https": _port("https", help="HTTPS API port; -1 disables it."),
    "ports.metrics": _port(
        "metrics",
        help="Port for [Prometheus](../how-to/metrics.md#prometheus) over plain HTTP, or -1. Overrides `mesh metrics`.",
    ),
    "ports.probe": _port("probe", help="Port for [health probes](../how-to/agent-image.md) (HTTP); -1 disables it."),
    "ports.serf_lan": _port("serf_lan", low=1, help="LAN gossip port (UDP and TCP)."),
    "ports.serf_wan": _port("serf_wan", help="WAN gossip port, used between datacenters; -1 disables it."),
    "ports.server": _port("server", low=1, help="Port for server RPC and Raft."),
    "ports.sidecar_max_port": _port("sidecar_max_port", low=1, help="Highest port assigned to sidecars."),
    "ports.sidecar_min_port": _port("sidecar_min_port", low=1, help="Lowest port assigned to sidecars."),
    "protocol": Key("integer", "No effect: agents negotiate the protocol version.", low=2, high=3),
    "primary_datacenter": Key(
        "text",
        "Datacenter from which [ACL tokens, policies and roles](acl.md) and [config entries, intentions and "
        "resources](../how-to/multiple-datacenters.md#replication) are replicated. "
        "Must be the same on all servers. The CA is not replicated.",
        "primary_datacenter",
    ),
    "proxy_drain_on_leave": Key(
        "boolean",
        "On a graceful leave, drain the workers like replaced ones. By default they serve outbound calls for 30 more "
        "seconds, for the next agent's start.",
        "proxy_drain_on_leave",
    ),
    "proxy_drain_time": Key(
        "duration",
        "Time that a replaced worker has to finish its open connections. Unless this key is set, an upgrade on a host "
        "closes no connection.",
        "proxy_drain_time_s",
    ),
    "proxy_workers": Key(
        "integer",
        "Number of worker processes that carry sidecar traffic (default: up to one per core, at most 8).",
        "proxy_workers",
        1,
        32,
    ),
    "raft_protocol": Key("integer", "Raft protocol version.", only=3),
    "raft_snapshot_interval": Key(
        "duration", "Time between checks whether the Raft log needs compaction.", "raft.snapshot_interval_s", 1
    ),
    "raft_snapshot_threshold": Key(
        "integer", "Number of new log entries that triggers a Raft snapshot.", "raft.snapshot_threshold", 1
    ),
    "raft_trailing_logs": Key(
        "integer", "Log entries kept after a snapshot for lagging followers.", "raft.trailing_logs", 0
    ),
    "read_replica": Key(
        "boolean", "Run this server as a read replica, which stores the state but does not vote.", "read_replica"
    ),
    "reconnect_timeout": Key(
        "duration",
        "Time after which a failed member is removed from the LAN pool.",
        "gossip_lan.reconnect_timeout_s",
        8 * 3600,
    ),
    "reconnect_timeout_wan": Key(
        "duration",
        "Time after which a failed server is removed from the WAN pool.",
        "gossip_wan.reconnect_timeout_s",
        8 * 3600,
    ),
    "recursors": Key("texts", "Upstream DNS servers for names in other domains.", "dns.recursors"),
    "rejoin_after_leave": Key(
        "boolean",
        "Join the last known members at start, even after a graceful leave.",
        "rejoin_after_leave",
    ),
    "retry_interval": Key("duration", "Time between attempts to join.", "retry_interval_s", 0.001),
    "retry_interval_wan": Key("duration", "Time between attempts to join the WAN pool.", "retry_interval_wan_s", 0.001),
    "retry_join": Key(
        "texts",
        "Agents to join, retried until one responds. An item can also be `exec=COMMAND` or `provider=aws ...`.",
        "retry_join",
    ),
    "retry_join_wan": Key(
        "texts", "Servers in other datacenters to join, retried until one responds.", "retry_join_wan"
    ),
    "retry_max": Key(
        "integer", "Maximum number of join attempts; 0 or -1 is unlimited.", "retry_max", 0, negative_as=0
    ),
    "retry_max_wan": Key(
        "integer", "Maximum attempts to join the WAN pool; 0 or -1 is unlimited.", "retry_max_wan", 0, negative_as=0
    ),
    "session_ttl_min": Key("duration", "Minimum TTL of a session.", "session_ttl_min_s", 0.001, 86_400),
    "serf_lan_allowed_cidrs": Key("texts", "Networks from which LAN gossip is accepted (default: all)."),
    "serf_wan_allowed_cidrs": Key("texts", "Networks from which WAN gossip is accepted (default: all)."),
    "serf_lan": Key("address", "Bind address for LAN gossip (default: `bind_addr`).", "serf_lan_address"),
    "serf_wan": Key("address", "Bind address for WAN gossip (default: `bind_addr`).", "serf_wan_address"),
    "server": Key("boolean", "Run as a server, which takes part in Raft and stores the cluster state.", "server"),
    "service": Key("definition", "A service on this host, in the format of `/v1/agent/service/register`."),
    "services": Key("definitions", "List of services in the format of `service`."),
    "skip_leave_on_interrupt": Key(
        "boolean",
        "Stop on SIGINT (Ctrl-C) without leaving the cluster. The default is true on servers.",
        "skip_leave_on_interrupt",
    ),
    "snapshot_agent.copy.args": Key(
        "texts",
        "Command that [copies each backup](../how-to/backup-and-restore.md#copy-backups-off-the-server) off this "
        "server. `{file}` is replaced with the backup's path.",
        "backups.copy_command",
    ),
    "snapshot_agent.copy.timeout": Key("duration", "Time limit of that command.", "backups.copy_timeout_s", 1),
    "snapshot_agent.local_storage.path": Key(
        "text",
        "Directory for a server's [scheduled backups](../how-to/backup-and-restore.md#scheduled-backups). The default "
        'is `backups` in `data_dir`, and `""` turns them off.',
        "backups.path",
    ),
    "snapshot_agent.snapshot.interval": Key("duration", "Time between scheduled backups.", "backups.interval_s", 1),
    "snapshot_agent.snapshot.retain": Key(
        "integer",
        "Number of backups to keep; 0 keeps all. If neither this nor the path is set, backups take at most a tenth of "
        "the available space.",
        "backups.retain",
    ),
    "start_join": Key("texts", "Agents to join at start; failing to join is fatal.", "start_join"),
    "start_join_wan": Key(
        "texts", "Servers in other datacenters to join at start; failing to join is fatal.", "start_join_wan"
    ),
    "syslog_facility": Key("text", "Syslog facility: `LOCAL0` to `LOCAL7`, `DAEMON`, `USER` ...", "syslog_facility"),
    "telemetry.anonymous_metrics": Key(
        "boolean", "Serve `ports.metrics` without an ACL token, even if ACLs are on.", "telemetry.anonymous_metrics"
    ),
    "telemetry.disable_hostname": Key(
        "boolean",
        "Omit the host name from gauge names.",
        "telemetry.disable_hostname",
    ),
    "telemetry.dogstatsd_addr": Key(
        "text", "Address of a DogStatsD collector: `host:port` or `unix:///path`.", "telemetry.dogstatsd_address"
    ),
    "telemetry.dogstatsd_tags": Key(
        "texts", "Tags added to all DogStatsD metrics, as `name:value`.", "telemetry.dogstatsd_tags"
    ),
    "telemetry.filter_default": Key(
        "boolean", "Emit metrics that match no rule of `prefix_filter`.", "telemetry.filter_default"
    ),
    "telemetry.metrics_prefix": Key("text", "Prefix of all metric names.", "telemetry.metrics_prefix"),
    "telemetry.prefix_filter": Key(
        "texts",
        "Metric name prefixes to include (`+consul.raft`) or exclude (`-consul.http`). The longest match wins.",
        "telemetry.prefix_filter",
    ),
    "telemetry.prometheus_retention_time": Key(
        "duration",
        "A positive value enables the Prometheus format of `/v1/agent/metrics`.",
        "telemetry.prometheus_retention_time_s",
    ),
    "telemetry.retry_failed_connection": Key("boolean", "No effect: connections to collectors are always retried."),
    "telemetry.statsd_address": Key("text", "Address of a statsd collector (UDP).", "telemetry.statsd_address"),
    "telemetry.statsite_address": Key("text", "Address of a statsite collector (TCP).", "telemetry.statsite_address"),
    "translate_wan_addrs": Key(
        "boolean", "Return the `wan` addresses of nodes and services in other datacenters.", "translate_wan_addrs"
    ),
    **KEYS_OF_TLS,
    **old_tls_keys(),
    "auto_encrypt.allow_tls": Key(
        "boolean",
        "With `verify_incoming`, issue a client certificate to any agent that requests one.",
        "tls_internal_rpc.allow_tls",
    ),
    "auto_encrypt.tls": Key(
        "boolean", "Serve HTTPS with the agent's automatic certificate, unless `cert_file` is set.", "auto_encrypt_tls"
    ),
    "unix_sockets.group": Key("text", "Group of the API's unix socket, by name or number.", "unix_sockets.group"),
    "unix_sockets.mode": Key("text", "File mode of the API's unix socket, in octal.", "unix_sockets.mode"),
    "unix_sockets.user": Key("text", "Owner of the API's unix socket, by name or number.", "unix_sockets.user"),
    "use_gossip": Key(
        "boolean",
        "If false, this client only sends heartbeats to the servers, and `retry_join` lists their RPC addresses. "
        "The default is true, unless it joined through an `external_rpc_addr`.",
        "use_gossip",
    ),
    "use_streaming_backend": Key("boolean", "No effect: servers always stream changes to agents."),
    "ui": Key("boolean", "Serve the web UI.", "ui.enabled"),
    "ui_config.enabled": Key("boolean", "Same as `ui`.", "ui.enabled"),
    "ui_config.content_path": Key("text", "URL path of the web UI.", "ui.content_path"),
    "ui_config.dashboard_url_templates": Key(
        "text_map",
        "Links from the web UI to dashboards. `service` is a URL that may contain `{{Service.Name}}` and "
        "`{{Datacenter}}`.",
        "ui.dashboard_url_templates",
    ),
    "ui_config.metrics_provider": Key("text", _OWN_FIGURES),
    "ui_config.metrics_provider_files": Key("texts", _OWN_FIGURES),
    "ui_config.metrics_provider_options_json": Key("text", _OWN_FIGURES),
    "ui_config.metrics_proxy": Key("definition", _OWN_FIGURES),
    "ui_content_path": Key("text", "Same as `ui_config.content_path`.", "ui.content_path"),
    "version": Key("text", "No effect: the reported version cannot be overridden."),
    "watches": Key("definitions", "Watches, each with a command or URL to notify of changes."),
}
