"""`DebugConfig` in /v1/agent/self: the startup configuration in Consul's format, with secrets hidden.

As in Consul, it does not reflect reloads.
"""

from collections.abc import Mapping
from typing import Literal

from agent.api.common.json_forms import JsonObject
from agent.common.config import PORT_OFF, AgentConfig
from agent.common.config.values import Listener
from agent.system.net.addresses import UNIX_PREFIX, join_address
from agent.system.version import CONSUL_API_VERSION
from mesh.gossip.config import GossipConfig
from mesh.model.duration import format_duration

_HIDDEN = "hidden"


def debug_config(
    config: AgentConfig,
    node_id: str,
    tagged_addresses: dict[str, str],
    *,
    default_policies: Mapping[str, str] | None = None,
) -> JsonObject:
    """Return the `DebugConfig` object of /v1/agent/self, with the settings that Mesh supports.

    Service and check definitions are omitted because they can hold secrets. `default_policies` is a mapping from "acl"
    and "intentions" to the default policy (allow or deny) in effect. Its values override those in `config`, because the
    policies can also be set for the whole cluster.
    """
    policies = default_policies or {}
    shown = {
        "NodeID": node_id,
        "TaggedAddresses": dict(sorted(tagged_addresses.items())),
        **_agent_settings(config),
        **_api_settings(config),
        **_dns_settings(config),
        **_join_settings(config),
        **_gossip_settings("LAN", config.gossip_lan),
        **_gossip_settings("WAN", config.gossip_wan),
        **_serf_settings(config),
        **_server_settings(config),
        "ACLResolverSettings": {
            "ACLDefaultPolicy": policies.get("acl") or config.acl.default_policy,
            "ACLDownPolicy": config.acl.down_policy,
        },
        "DefaultIntentionPolicy": policies.get("intentions") or config.default_intention_policy,
    }
    return dict(sorted(shown.items()))


def _agent_settings(config: AgentConfig) -> JsonObject:
    """Return the general agent settings."""
    return {
        "ACLEnableKeyListPolicy": config.acl.enable_key_list_policy,
        "CheckOutputMaxSize": config.check_output_max_size,
        "CheckUpdateInterval": format_duration(config.check_update_interval_s),
        "DataDir": config.data_dir,
        "Datacenter": config.datacenter,
        "DevMode": config.dev_mode,
        "Installed": config.is_installed,
        "DisableRemoteExec": config.disable_remote_exec,
        "DiscardCheckOutput": config.discard_check_output,
        "EnableDebug": False,
        "EnableLocalScriptChecks": config.enable_local_script_checks or config.enable_script_checks,
        "EnableRemoteScriptChecks": config.enable_script_checks,
        "LeaveOnTerm": bool(config.leave_on_terminate),
        "Logging": {
            "EnableSyslog": config.enable_syslog,
            "LogFilePath": config.log_file.path,
            "LogJSON": config.log_json,
            "LogLevel": config.log_level,
            "SyslogFacility": config.syslog_facility,
        },
        "NodeMeta": dict(sorted(config.node_meta.items())),
        "NodeName": config.node_name,
        "PidFile": config.pid_file,
        "SkipLeaveOnInt": config.skip_leave_on_interrupt,
        "Version": CONSUL_API_VERSION,
    }


def _server_settings(config: AgentConfig) -> JsonObject:
    """Return the server, Raft and autopilot settings."""
    autopilot, limits, raft = config.autopilot, config.limits, config.raft
    return {
        "AutopilotCleanupDeadServers": autopilot.cleanup_dead_servers,
        "AutopilotLastContactThreshold": format_duration(autopilot.last_contact_threshold_s),
        "AutopilotMaxTrailingLogs": autopilot.max_trailing_logs,
        "AutopilotMinQuorum": autopilot.min_quorum,
        "AutopilotServerStabilizationTime": format_duration(autopilot.server_stabilization_time_s),
        "Bootstrap": config.bootstrap_expect == 1 and not config.dev_mode,
        "BootstrapExpect": config.bootstrap_expect if config.bootstrap_expect > 1 else 0,
        "ConnectCAProvider": config.ca.provider,
        "ConnectEnabled": True,
        "ConnectSidecarMaxPort": config.ports.sidecar_max_port,
        "ConnectSidecarMinPort": config.ports.sidecar_min_port,
        "KVMaxValueSize": limits.kv_max_value_size,
        "PeeringEnabled": config.peering_enabled,
        "PrimaryDatacenter": config.token_datacenter,
        "RPCAdvertiseAddr": f"tcp://{join_address((config.advertise_address, config.ports.server))}",
        "RPCBindAddr": f"tcp://{join_address((config.bind_address, config.ports.server))}",
        "RPCHoldTimeout": format_duration(config.performance.rpc_hold_timeout_s),
        "RPCMaxConnsPerClient": limits.rpc_max_conns_per_client,
        "RaftProtocol": 3,
        "RaftSnapshotInterval": format_duration(raft.snapshot_interval_s),
        "RaftSnapshotThreshold": raft.snapshot_threshold,
        "RaftTrailingLogs": raft.trailing_logs,
        "ReadReplica": config.read_replica,
        "ServerMode": config.server,
        "ServerPort": config.ports.server,
        "SessionTTLMin": format_duration(config.session_ttl_min_s),
        "TxnMaxReqLen": limits.txn_max_req_len,
    }


def _api_settings(config: AgentConfig) -> JsonObject:
    """Return the HTTP, gRPC and web UI settings."""
    limits, unix = config.limits, config.unix_sockets
    return {
        "AllowWriteHTTPFrom": [str(network) for network in config.write_networks],
        "ClientAddrs": list(config.client_addresses),
        "DefaultQueryTime": format_duration(config.default_query_time_s),
        "GRPCAddrs": _addresses(config, "grpc"),
        "GRPCPort": config.ports.grpc,
        "GRPCTLSPort": config.ports.grpc_tls if config.server else -1,
        "HTTPAddrs": _addresses(config, "http"),
        "HTTPBlockEndpoints": list(config.blocked_endpoints),
        "HTTPMaxConnsPerClient": limits.http_max_conns_per_client,
        "HTTPPort": config.ports.http,
        "HTTPResponseHeaders": dict(sorted(config.response_headers.items())),
        "HTTPSAddrs": _addresses(config, "https"),
        "HTTPSPort": config.ports.https,
        "MaxQueryTime": format_duration(config.max_query_time_s),
        "UIConfig": {
            "ContentPath": config.ui.content_path,
            "DashboardURLTemplates": config.ui.dashboard_url_templates,
            "Enabled": config.ui.enabled,
        },
        "UnixSocketGroup": unix.group,
        "UnixSocketMode": unix.mode,
        "UnixSocketUser": unix.user,
    }


def _join_settings(config: AgentConfig) -> JsonObject:
    """Return the address and cluster join settings."""
    return {
        "AdvertiseAddrLAN": config.advertise_address,
        "AdvertiseAddrWAN": config.advertise_address_wan or config.advertise_address,
        "BindAddr": config.bind_address,
        "DisableCoordinates": config.disable_coordinates,
        "DisableKeyringFile": config.disable_keyring_file,
        "EncryptKey": _HIDDEN if config.gossip_key else "",
        "ReconnectTimeoutLAN": format_duration(config.gossip_lan.reconnect_timeout_s),
        "ReconnectTimeoutWAN": format_duration(config.gossip_wan.reconnect_timeout_s),
        "RejoinAfterLeave": config.rejoin_after_leave,
        "RetryJoinIntervalLAN": format_duration(config.retry_interval_s),
        "RetryJoinIntervalWAN": format_duration(config.retry_interval_wan_s),
        "RetryJoinLAN": [*config.retry_join, *(one.name for one in config.retry_join_lookups)],
        "RetryJoinMaxAttemptsLAN": config.retry_max,
        "RetryJoinMaxAttemptsWAN": config.retry_max_wan,
        "RetryJoinWAN": [*config.retry_join_wan, *(one.name for one in config.retry_join_wan_lookups)],
        "TranslateWANAddrs": config.translate_wan_addrs,
    }


def _dns_settings(config: AgentConfig) -> JsonObject:
    dns = config.dns
    return {
        "DNSARecordLimit": dns.a_record_limit,
        "DNSAddrs": [
            *_addresses(config, "dns"),
            *(f"udp://{join_address(address)}" for address in config.client_binds("dns")),
        ],
        "DNSAllowStale": dns.allow_stale,
        "DNSAltDomain": dns.alt_domain,
        "DNSDisableCompression": dns.disable_compression,
        "DNSDomain": f"{dns.main_zone}.",
        "DNSEnableTruncate": dns.enable_truncate,
        "DNSMaxStale": format_duration(dns.max_stale_s),
        "DNSNodeMetaTXT": dns.enable_additional_node_meta_txt,
        "DNSNodeTTL": format_duration(dns.node_ttl_s),
        "DNSOnlyPassing": dns.only_passing,
        "DNSPort": config.ports.dns,
        "DNSRecursorStrategy": dns.recursor_strategy,
        "DNSRecursorTimeout": format_duration(dns.recursor_timeout_s),
        "DNSRecursors": list(dns.recursors),
        "DNSSOA": {
            "Expire": dns.soa_expire_s,
            "Minttl": dns.soa_min_ttl_s,
            "Refresh": dns.soa_refresh_s,
            "Retry": dns.soa_retry_s,
        },
        "DNSServiceTTL": {name: format_duration(ttl_s) for name, ttl_s in sorted(dns.service_ttl_s.items())},
        "DNSUDPAnswerLimit": dns.udp_answer_limit,
        "DNSUseCache": dns.use_cache,
    }


def _addresses(config: AgentConfig, listener: Listener) -> list[str]:
    return [
        host if host.startswith(UNIX_PREFIX) else f"tcp://{join_address((host, port))}"
        for host, port in config.client_binds(listener)
    ]


def _gossip_settings(pool: Literal["LAN", "WAN"], gossip: GossipConfig) -> JsonObject:
    return {
        f"Gossip{pool}GossipInterval": format_duration(gossip.gossip_interval_s),
        f"Gossip{pool}GossipNodes": gossip.gossip_nodes,
        f"Gossip{pool}ProbeInterval": format_duration(gossip.probe_interval_s),
        f"Gossip{pool}ProbeTimeout": format_duration(gossip.probe_timeout_s),
        f"Gossip{pool}RetransmitMult": gossip.retransmit_multiplier,
        f"Gossip{pool}SuspicionMult": gossip.suspicion_multiplier,
    }


def _serf_settings(config: AgentConfig) -> JsonObject:
    """Return the bind addresses, advertise addresses and allowed networks of the gossip pools."""
    shown: JsonObject = {}
    for pool, port, advertised, gossip in (
        ("LAN", config.ports.serf_lan, config.advertise_address, config.gossip_lan),
        ("WAN", config.ports.serf_wan, config.advertise_address_wan or config.advertise_address, config.gossip_wan),
    ):
        bind = config.gossip_bind("lan" if pool == "LAN" else "wan")
        shown[f"SerfAdvertiseAddr{pool}"] = f"tcp://{join_address((advertised, port))}" if port != PORT_OFF else ""
        shown[f"SerfAllowedCIDRs{pool}"] = [str(network) for network in gossip.allowed_networks]
        shown[f"SerfBindAddr{pool}"] = f"tcp://{join_address((bind, port))}" if port != PORT_OFF else ""
        shown[f"SerfPort{pool}"] = port
    return shown
