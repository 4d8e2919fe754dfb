"""The finding of `mesh check` about the cache that answers lookups without a server."""

from collections.abc import Iterator, Mapping
from typing import Final

from mesh.diagnosis import kinds
from mesh.diagnosis.finding import Finding
from mesh.discovery.results import SIZE_BYTES_MAX

NEARLY_FULL: Final = 0.8
_MIB: Final = 1024 * 1024


def check_lookup_cache(statistics: Mapping[str, str]) -> Iterator[Finding]:
    """Check the `discovery` section of /v1/agent/self."""
    if not (capacity_bytes := int(statistics.get("capacity_bytes", 0))):
        return
    ratio = int(statistics["used_bytes"]) / capacity_bytes
    state = f"{statistics['results']} results take {ratio:.0%} of the cache's {capacity_bytes / _MIB:.0f} MiB"
    if statistics["has_overflowed"] == "true":
        text = f"some lookups will fail without a server, because their results found no room: {state}"
    elif ratio >= NEARLY_FULL:
        text = f"{state}; once it is full, lookups of further services will fail without a server"
    else:
        return
    fix = "let the programs on this host look up fewer services, or move some of them to another host"
    if capacity_bytes < SIZE_BYTES_MAX:
        fix = f"give the agent more memory and restart it, because the cache gets an eighth of that; or {fix}"
    yield Finding.of(kinds.LOOKUP_CACHE_FULL, text, fix)
