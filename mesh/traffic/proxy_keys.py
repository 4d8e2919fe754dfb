"""The notices about keys of a proxy's or an upstream's `Config` that are stored, but have no effect."""

import difflib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from mesh.model.catalog import Proxy
from mesh.model.owners import OWNER
from mesh.proxy_settings import ALWAYS_ON, SETTINGS, UPSTREAM_SETTINGS, invalid_settings
from mesh.traffic.rule_checks import quoted

_FOR_ENVOY: Final = ("envoy_", "balance_inbound_connections", "balance_outbound_connections")  # see `report_unapplied`
_UPSTREAM_SPELLINGS: Final = frozenset(key.replace("_", "") for key in UPSTREAM_SETTINGS)  # CamelCase works there too
_HINTS_MAX: Final = 16  # finding one is slow


def ignored_proxy_keys(config: Mapping[str, object]) -> Iterator[str]:
    """Yield a warning for each key of a proxy's `Config` that no proxy reads, or that has an invalid value.

    An invalid restriction is an error instead.
    """
    yield from _unknown_keys(
        (key for key in config if key not in SETTINGS and key not in ALWAYS_ON), SETTINGS, "Config"
    )
    for setting, problem in invalid_settings(config):
        if not setting.restricts:
            yield f"Config.{problem}, so its value has no effect"


def ignored_keys(proxy: Proxy) -> Iterator[str]:
    """Yield a warning for each key of a registration's opaque configurations that no proxy reads."""
    yield from ignored_proxy_keys(proxy.config)
    for upstream in proxy.upstreams:
        keys = (key for key in upstream.config if key.replace("_", "").lower() not in _UPSTREAM_SPELLINGS)
        yield from _unknown_keys(keys, UPSTREAM_SETTINGS, f"the Config of upstream {upstream.destination_name}")


def keys_for_envoy(proxy: Proxy) -> Iterator[str]:
    """Yield a warning for each override and balancing setting of a proxy that is not registered as an Envoy."""
    configs = (proxy.config, *(one.config for one in proxy.upstreams)) if proxy.config.get(OWNER) != "external" else ()
    for key in dict.fromkeys(key for config in configs for key in config):
        if key.startswith(_FOR_ENVOY) and key.endswith(("_json", "_connections")):
            yield f"{quoted(key)} has no effect unless Envoy runs the proxy"


def _unknown_keys(keys: Iterable[str], known: Iterable[str], where: str) -> Iterator[str]:
    for number, key in enumerate(key for key in keys if not key.startswith(_FOR_ENVOY)):
        close = difflib.get_close_matches(key[:64], known, n=1, cutoff=0.8) if number < _HINTS_MAX else ()
        yield f"the unknown key {quoted(key)} in {where} has no effect" + (
            f"; did you mean {close[0]}?" if close else ""
        )
