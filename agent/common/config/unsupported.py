"""Consul keys that Mesh does not support. Those that affect access or routing are rejected. Others get a warning."""

from collections.abc import Mapping
from typing import Final

_CIRCONUS: Final = """
api_app api_token api_url broker_id broker_select_tag check_display_name check_force_metric_activation check_id
check_instance_id check_search_tag check_tags submission_interval submission_url
"""
_KEYS_BY_REASON: Final = {
    "agents are notified of changes, and cache by their own limits": "acl_ttl cache dns_config.cache_max_age",
    "a lookup is stale only if it asks for that, or while no server responds": "discovery_max_stale",
    "tokens are always replicated if `primary_datacenter` is set": "enable_acl_replication",
    "Mesh has its own limits and timeouts for this": """
        federation_state_anti_entropy_sync_interval http_config.idle_timeout http_config.max_header_bytes
        http_config.read_header_timeout http_config.read_timeout http_config.write_timeout
        limits.grpc_max_conns_per_client limits.rpc_client_timeout performance.grpc_keepalive_interval
        performance.grpc_keepalive_timeout performance.leave_drain_time xds
    """,
    "each Envoy connects to its own agent": "performance.enable_xds_load_balancing",
    "Mesh has one implementation of Raft and its log": "raft_boltdb raft_logstore raft_prevote_disabled",
    "a server may start after any time offline": "server_rejoin_age_max",
    "backups are not uploaded; set `snapshot_agent.copy.args` to copy them off the server": """
        snapshot_agent.aws_storage snapshot_agent.azure_blob_storage snapshot_agent.backup_destinations
        snapshot_agent.google_storage
    """,
    "metrics are not sent to Circonus": " ".join(f"telemetry.circonus_{name}" for name in _CIRCONUS.split()),
    "Mesh has a fixed set of metrics": """
        telemetry.certificate telemetry.disable_compat_1.9 telemetry.disable_per_tenancy_usage_metrics
    """,
    "Mesh exports no metrics of the host's CPU, memory and disks": "telemetry.enable_host_metrics",
    "agents always use TLS 1.3 with each other": "tls.internal_rpc.tls_cipher_suites tls.internal_rpc.tls_min_version",
    "the agent serves only its built-in web UI": "ui_config.dir ui_dir",
    "Mesh has no such feature": """
        audit.rpc_enabled autopilot.disable_upgrade_migration autopilot.redundancy_zone_tag
        autopilot.upgrade_version_tag disable_kv_key_validation experiments token_dirs ui_config.hcp_enabled
    """,
    "Mesh needs no licence, and sends no usage data": """
        license_path license_poll_base_time license_poll_max_time license_update_base_time license_update_max_time
        reporting
    """,
    "Consul does not use it either": """
        ae_interval check_deregister_interval_min check_reap_interval ports.proxy_max_port ports.proxy_min_port
        server_name sync_coordinate_interval_min sync_coordinate_rate_target tls.https.verify_outgoing
        tls_prefer_server_cipher_suites
    """,
}
IGNORED: Final[Mapping[str, str]] = {key: reason for reason, keys in _KEYS_BY_REASON.items() for key in keys.split()}
"""The reason for each key, or for a section with all its keys."""

_ENTERPRISE = "acl.msp_disable_bootstrap cloud dns_config.prefer_namespace partition segment segments"
_LATER = """
allow_write_http_from auto_config auto_encrypt.dns_san auto_encrypt.ip_san
connect.enable_serverless_plugin connect.virtual_ip_cidr_v6 feature_gates locality
primary_gateways primary_gateways_interval tagged_addresses
tls.defaults.tls_ecdh_curves tls.grpc.tls_ecdh_curves tls.https.tls_ecdh_curves tls.internal_rpc.tls_ecdh_curves
tls.grpc.use_auto_cert tls.https.verify_server_hostname
"""
_RENAMED = {
    "acl_agent_master_token": "acl.tokens.agent_recovery",
    "acl_agent_token": "acl.tokens.agent",
    "acl_default_policy": "acl.default_policy",
    "acl_down_policy": "acl.down_policy",
    "acl_enable_key_list_policy": "acl.enable_key_list_policy",
    "acl_master_token": "acl.tokens.initial_management",
    "acl_replication_token": "acl.tokens.replication",
    "acl_token": "acl.tokens.default",
}
ENTERPRISE: frozenset[str] = frozenset(_ENTERPRISE.split())
NOT_SUPPORTED_YET: frozenset[str] = frozenset((*_LATER.split(), *_RENAMED))


def unsupported_message(key: str) -> str:
    """Return the error message for an unsupported key, or "" for any other key."""
    if key in ENTERPRISE:
        return "this Consul Enterprise key is not supported; remove it"
    if key in _RENAMED:
        return f"this old key is not supported; use {_RENAMED[key]}, with acl.enabled = true"
    if key in NOT_SUPPORTED_YET:
        return "this key is not supported yet; remove it"
    return ""
