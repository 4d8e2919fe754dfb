"""Classification of configuration keys as reloadable or requiring a restart."""

from operator import attrgetter

from agent.common.config.keys import KEYS
from agent.common.config.values import AgentConfig

# `log_level`, `watches`, `service`, `services`, `check` and `checks` have no attribute of their own in `KEYS`.
_RELOADED = frozenset(
    ("check", "checks", "connect.certificate_dirs", "default_query_time", "discard_check_output",
     "connect.auto_sidecars", "connect.auto_sidecars_with_open_ports", "connect.withdrawn_sites",
     "http_config.allow_write_http_from", "http_config.allowed_hosts",
     "http_config.block_endpoints", "http_config.response_headers",
     "limits.http_max_conns_per_client", "limits.https_handshake_timeout", "limits.overload_protection",
     "limits.request_limits.mode",
     "limits.request_limits.read_rate", "limits.request_limits.write_rate", "limits.rpc_max_burst",
     "limits.rpc_max_conns_per_client", "limits.rpc_rate", "log_level", "max_query_time", "node_meta", "service",
     "services", "telemetry.filter_default", "telemetry.prefix_filter", "watches")
)  # fmt: skip
_OTHERS = {"default_intention_policy": "own_intention_policy", "encrypt": "gossip_key"}  # no attribute in KEYS
_FURTHER = {  # a second attribute
    "proxy_drain_time": ("sets_proxy_drain_time",),
    "retry_join": ("retry_join_lookups",),
    "retry_join_wan": ("retry_join_wan_lookups",),
}


def is_reloaded(name: str) -> bool:
    """Return True if a reload applies changes to the key."""
    return name in _RELOADED or KEYS[name].attribute.startswith(
        ("dns.", "tls_grpc.", "tls_https.", "tls_internal_rpc.")
    )


def needs_restart(running: AgentConfig, new: AgentConfig) -> tuple[str, ...]:
    """Return the changed keys that take effect only after a restart."""
    attributes = {name: key.attribute for name, key in KEYS.items() if key.attribute} | _OTHERS
    if not new.join_token:  # it is used once, and may be removed afterwards
        del attributes["join_token"]
    getters = {name: attrgetter(attribute, *_FURTHER.get(name, ())) for name, attribute in sorted(attributes.items())}
    changed = tuple(name for name, get in getters.items() if not is_reloaded(name) and get(running) != get(new))
    entries = [[entry.body for entry in config.bootstrap_entries] for config in (running, new)]
    return changed if entries[0] == entries[1] else (*changed, "config_entries.bootstrap")
