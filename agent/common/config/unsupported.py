"""Consul keys that Mesh does not support. They are rejected, so that none is silently ignored."""

_ENTERPRISE = """
autopilot.disable_upgrade_migration autopilot.redundancy_zone_tag autopilot.upgrade_version_tag cloud
dns_config.prefer_namespace license_path partition reporting segment segments ui_config.hcp_enabled
acl.msp_disable_bootstrap
snapshot_agent.aws_storage snapshot_agent.azure_blob_storage snapshot_agent.backup_destinations
snapshot_agent.google_storage
"""
_LATER = """
allow_write_http_from auto_config auto_encrypt.dns_san auto_encrypt.ip_san
cache
connect.enable_serverless_plugin
connect.virtual_ip_cidr_v6 cors default_intention_policies
disable_kv_key_validation discovery_max_stale
dns_config.cache_max_age
enable_file_watch
experiments http_config.max_header_bytes
http_config.idle_timeout http_config.read_header_timeout http_config.read_timeout http_config.write_timeout
limits.http_max_header_bytes
limits.rpc_burst limits.rpc_client_timeout
limits.write_max locality
performance.enable_xds_load_balancing performance.grpc_keepalive_interval performance.grpc_keepalive_timeout
performance.leave_drain_time
ports.proxy_max_port ports.proxy_min_port
primary_gateways primary_gateways_interval raft_logstore
server_metadata server_name server_rejoin_age_max
telemetry.circonus_api_app telemetry.circonus_api_token telemetry.circonus_api_url telemetry.circonus_broker_id
telemetry.circonus_broker_select_tag telemetry.circonus_check_display_name
telemetry.circonus_check_force_metric_activation telemetry.circonus_check_id
telemetry.circonus_check_instance_id telemetry.circonus_check_search_tag telemetry.circonus_check_tags
telemetry.circonus_submission_interval telemetry.circonus_submission_url telemetry.disable_compat_1.9
telemetry.disable_per_tenancy telemetry.enable_host_metrics
tls.defaults.tls_ecdh_curves tls.grpc.tls_ecdh_curves tls.https.tls_ecdh_curves tls.internal_rpc.tls_ecdh_curves
tls.grpc.use_auto_cert
tls.https.verify_outgoing tls.https.verify_server_hostname tls_cipher_suites tls_min_version
tls_prefer_server_cipher_suites
ui_config.dir ui_dir
xds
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
    "acl_ttl": "acl.token_ttl",
    "enable_acl_replication": "acl.enable_token_replication",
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
