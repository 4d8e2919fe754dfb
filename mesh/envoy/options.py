"""The inputs of the renderer that a `SidecarConfig` lacks."""

from collections.abc import Mapping

import msgspec

from mesh.model.catalog import Proxy
from mesh.proxy.sidecar_config import WorkerConfig
from mesh.proxy.trace_context import TraceForm


class Options(msgspec.Struct, frozen=True):
    """The `envoy_*` keys of a proxy's registration, and the settings that `WorkerConfig` has for all proxies."""

    config: dict[str, object] = {}  # of `Proxy.Config`
    upstream_configs: dict[int, dict[str, object]] = {}  # of each upstream's `Config`, by its local port
    tracing_endpoint: str = ""
    trace_sampling: float = 1.0
    trace_form: TraceForm = "w3c"
    trace_follows_callers: bool = True
    directory: dict[str, str] = {}
    log_key: str = ""  # the secret with which Envoy sends its access logs to the agent; empty: it sends none
    upstreams: dict[int, tuple[str, str]] = {}  # the declared service and datacenter, by the upstream's local port
    revocations: dict[str, int] = {}  # how often access to a port or a gateway's chain was withdrawn, by name


def options_for(proxy: Proxy, shared: WorkerConfig) -> Options:
    """Return the options of a proxy. `proxy` must already include the values of proxy-defaults."""
    upstreams = {one.local_bind_port: _envoy_keys(one.config) for one in proxy.upstreams if one.local_bind_port}
    return Options(
        _envoy_keys(proxy.config),
        {port: keys for port, keys in upstreams.items() if keys},
        shared.tracing_endpoint,
        shared.trace_sampling,
        shared.trace_form,
        shared.trace_follows_callers,
        shared.directory,
        upstreams={one.local_bind_port: (one.destination_name, one.datacenter) for one in proxy.upstreams},
    )


def _envoy_keys(config: Mapping[str, object]) -> dict[str, object]:
    return {key: value for key, value in config.items() if key.startswith("envoy_")}
