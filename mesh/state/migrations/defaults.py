"""The defaults of clusters that stored their own.

Up to 0.9.0, a setting that neither cluster-defaults nor proxy-defaults had kept its value of 0.1.0. The entry
cluster-defaults therefore always has the built-in values, and a cluster in which neither entry has a protocol is not
migrated yet.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from mesh.model.config.config_entry import CLUSTER_DEFAULTS, GENERAL_KINDS, PROXY_DEFAULTS, ConfigEntry
from mesh.model.config.ownership import INITIAL_KEY, MIGRATED_KEY, owner_of, unedited_mark
from mesh.state.migrations.tables import Tables
from mesh.state.watch import WatchKey

# These keys only selected old behaviour.
_SWITCHES: Final = (
    "capture_open_ports",
    "detect_undeclared_ports",
    "keep_container_maintenance",
    "otel_conventions",
    "scale_workers",
    "strict_paths",
    "throttle_retries",
    "workload_egress",
    "workload_external_routes",
)
STORED_DEFAULTS: Final[Mapping[str, object]] = {
    "protocol": "auto",
    "avoid_unhealthy_instances": True,
    "call_unhealthy_containers": True,
    "hide_error_details": True,
    "http_check_failures": 3,
    "ingress_nginx_defaults": True,
    "move_dialed_calls": True,
    **dict.fromkeys(_SWITCHES, True),
}
_SETTING_NAMES: Final = """
accept_users avoid_unhealthy_instances balance_inbound_connections balance_outbound_connections bind_address bind_port
call_unhealthy_containers compression connect_timeout_ms envoy_gateway_bind_addresses
envoy_gateway_bind_tagged_addresses envoy_gateway_no_default_bind error_page escaped_slashes forward_client_cert
forward_client_cert_fields generate_trace_ids headers_with_underscores hide_error_details hold_connections_ms
hold_requests_ms http2 http_check_failures in_process_calls inbound_redirect_port indirect_ports
ingress_nginx_defaults local_connect_timeout_ms local_idle_timeout_ms local_networks local_request_timeout_ms
managed_gateway max_connections_per_client max_inbound_connections max_inbound_requests max_request_body_bytes
max_request_headers_kb max_requests_per_second_per_client max_response_headers_kb merge_slashes move_dialed_calls
port_aliases port_map preload_services preserve_source_ip protocol proxy_protocol response_timeout_ms route_labels
tcp_idle_timeout_ms tcp_keepalive_interval_ms tcp_keepalive_probes tcp_keepalive_time_ms
tcp_max_connection_duration_ms trusted_proxies users_only
"""
_SETTINGS: Final = frozenset(_SETTING_NAMES.split())


def migrate_key_case(store: Tables, index: int, changed: set[WatchKey]) -> None:
    """Put the keys in lower case. Replicas follow the primary."""
    for entry in filter(None, (store.config.get(*key) for key in (CLUSTER_DEFAULTS, PROXY_DEFAULTS))):
        if not entry.is_replicated and (migrated := with_lower_case_keys(entry)) != entry:
            store.config.rewrite(migrated, index, changed)


def with_lower_case_keys(entry: ConfigEntry) -> ConfigEntry:
    """Return an entry whose known keys are in lower case, unless it has them in that spelling too."""
    config = entry.body.get("Config") if entry.kind in GENERAL_KINDS else None
    if not isinstance(config, dict):
        return entry
    found: dict[str, object] = {}
    for key, value in config.items():
        lower = key.lower()
        is_known = lower in _SETTINGS or lower.startswith("envoy_")
        found[lower if is_known and lower not in config and lower not in found else key] = value
    return entry if found.keys() == config.keys() else replace(entry, body={**entry.body, "Config": found})


def migrate_defaults(store: Tables, index: int, changed: set[WatchKey]) -> None:
    """Give a cluster the built-in defaults, but keep its protocol `tcp`. A secondary's replicas follow the primary."""
    if not store.cluster_id:  # a new cluster, whose first leader writes its defaults
        return
    cluster, proxy = store.config.get(*CLUSTER_DEFAULTS), store.config.get(*PROXY_DEFAULTS)
    is_secondary = store.replicas.state.is_enabled
    keeps_tcp = not (_protocol(cluster) or _protocol(proxy))
    # An owner would undo the write, and a secondary's new entry would hide the primary's.
    may_write_proxy = not is_secondary if proxy is None else not (proxy.is_replicated or owner_of(proxy))
    # The operator may write an existing entry again from a file that has no protocol.
    needs_fallback = keeps_tcp and (proxy is not None or not may_write_proxy)
    if keeps_tcp and may_write_proxy:
        _store(store, _with_tcp(proxy or ConfigEntry(*PROXY_DEFAULTS, {}, {INITIAL_KEY: "true"})), index, changed)
    if _is_local(proxy := store.config.get(*PROXY_DEFAULTS)):
        assert proxy is not None
        kept = {key: value for key, value in _config(proxy).items() if key not in _SWITCHES or value is True}
        if kept != _config(proxy):
            _store(store, _with_config(proxy, kept), index, changed)
    takes_primarys = is_secondary and not _is_local(proxy) if cluster is None else cluster.is_replicated
    if not takes_primarys:
        cluster = _completed(cluster)
        _store(store, _with_tcp(cluster) if needs_fallback else cluster, index, changed)


def complete_defaults(store: Tables, index: int, changed: set[WatchKey]) -> None:
    """Add the built-in values to cluster-defaults after a write or a deletion. Logs replay this."""
    cluster, primarys = store.config.get(*CLUSTER_DEFAULTS), store.replicas.rows.get(CLUSTER_DEFAULTS)
    if store.replicas.state.is_enabled and not _protocol(primarys.entry if primarys else None):
        migrate_defaults(store, index, changed)  # the primary is not migrated yet
    elif cluster is None or not cluster.is_replicated:
        _store(store, _completed(cluster), index, changed)


def _is_local(entry: ConfigEntry | None) -> bool:
    return entry is not None and not entry.is_replicated


def _config(entry: ConfigEntry | None) -> dict[str, object]:
    config = entry.body.get("Config") if entry else None
    return config if isinstance(config, dict) else {}


def _protocol(entry: ConfigEntry | None) -> str:
    protocol = _config(entry).get("protocol")
    return protocol.lower() if isinstance(protocol, str) else ""


def _with_config(entry: ConfigEntry, config: Mapping[str, object]) -> ConfigEntry:
    return replace(entry, body={**entry.body, "Config": dict(config)})


def _with_tcp(entry: ConfigEntry) -> ConfigEntry:
    entry = _with_config(entry, {**_config(entry), "protocol": "tcp"})
    return replace(entry, meta={**entry.meta, MIGRATED_KEY: "protocol"})


def _completed(entry: ConfigEntry | None) -> ConfigEntry:
    given = {key: value for key, value in _config(entry).items() if key not in _SWITCHES and value not in (None, "")}
    return _with_config(entry or ConfigEntry(*CLUSTER_DEFAULTS), {**_config(entry), **STORED_DEFAULTS, **given})


def _store(store: Tables, entry: ConfigEntry, index: int, changed: set[WatchKey]) -> None:
    """Write an entry if it has changed. Defaults that nobody has edited still yield to those of a primary."""
    stored = store.config.get(*entry.key)
    if entry == stored:
        return
    if stored is not None and stored.key == CLUSTER_DEFAULTS and stored.create_index != index and unedited_mark(stored):
        entry = replace(entry, meta=entry.meta | unedited_mark(replace(entry, modify_index=entry.create_index)))
    store.config.rewrite(entry, index, changed)
