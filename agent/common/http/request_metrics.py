"""HTTP API request metrics, under Consul's names."""

from collections.abc import Callable

from agent.common.http.request import Route
from agent.common.telemetry import Metrics


class RequestMetrics:
    """The request counters and timers of one HTTP server."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._samplers: dict[tuple[str, str], Callable[[float], None]] = {}

    def refused(self) -> None:
        """Count a connection that was rejected by a connection limit."""
        self._metrics.count("consul.http.refused")

    def malformed(self) -> None:
        """Count a request that could not be parsed."""
        self._metrics.count("consul.http.malformed")

    def answered(self, route: Route, took_ms: float) -> None:
        """Record the duration of a handled request."""
        key = route.method, route.pattern
        note = self._samplers.get(key)
        if note is None:
            # `/v1/kv/:key` becomes `v1_kv_`, as in Consul, so that key and service names never become labels.
            path = route.pattern.partition(":")[0][1:].replace("/", "_")
            note = self._metrics.sampler("consul.api.http", method=route.method, path=path)
            self._samplers[key] = note
        note(took_ms)
