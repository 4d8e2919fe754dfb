"""The defaults of clusters that stored their own.

Up to 0.9.0, a setting that neither cluster-defaults nor proxy-defaults had kept its value of 0.1.0. Agents of
`PREVIOUS` still read it so. The entry cluster-defaults therefore always has the built-in values, and a cluster in
which neither entry has a protocol is not migrated yet.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from mesh.model.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS, ConfigEntry
from mesh.model.ownership import INITIAL_KEY, MIGRATED_KEY, owner_of, unedited_mark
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
    """Add the built-in values to cluster-defaults after a write or a deletion, for the agents of `PREVIOUS`."""
    cluster, primarys = store.config.get(*CLUSTER_DEFAULTS), store.replicas.rows.get(CLUSTER_DEFAULTS)
    if store.replicas.state.is_enabled and not _protocol(primarys.entry if primarys else None):
        migrate_defaults(store, index, changed)  # the primary still runs PREVIOUS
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
