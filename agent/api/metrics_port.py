"""The metrics port, which lets Prometheus scrape a host whose HTTP API stays on loopback."""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from typing import Final

import trio
from msgspec.structs import replace

from agent.api.local.agent_api import prometheus_response
from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow
from agent.cluster.state.guard import AuthorizerLookup
from agent.common.config import AgentConfig
from agent.common.config.values import PORT_OFF
from agent.common.http.messages import ApiRequest, ApiResponse
from agent.common.http.request import Route
from agent.common.http.server import HttpServer, TcpListen
from agent.common.http.settings import HttpLimits, HttpSettings
from agent.common.rpc.calls import Principal
from agent.common.telemetry.metrics import MergedMetrics
from agent.common.telemetry.openmetrics import Example
from agent.system.runtime import Runtime
from mesh.errors import ConfigError
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, ConfigEntry
from mesh.model.query import GetConfigEntry, IndexedResult
from mesh.rules.traffic.entries.defaults import ClusterDefaults

_LOG = logging.getLogger("mesh.http")

BIND_RETRY_S: Final = 10.0
LIMITS: Final = HttpLimits(connections_per_client=8, connections_max=64, header_s=5.0, body_s=5.0, handler_s=60.0)


class MetricsPort:
    """The listener of `ports.metrics` or, if that is not set, of the cluster's `MetricsPort`."""

    def __init__(
        self,
        config: AgentConfig,
        runtime: Runtime,
        authorizers: AuthorizerLookup,
        metrics: MergedMetrics,
        examples: Callable[[], Mapping[str, Example]],
    ) -> None:
        self._config, self._runtime, self._authorizers = config, runtime, authorizers
        self._metrics, self._examples = metrics, examples
        self._scraping = trio.Lock()  # a scrape costs every worker time
        self._configured = self._server(config.ports.metrics, "ports.metrics")
        self._cluster_port = PORT_OFF
        self._serving = trio.CancelScope()  # ends when the cluster's port changes

    async def listen(self) -> None:
        """Bind the configured port. Raises ConfigError."""
        await self._configured.listen()

    def close(self) -> None:
        self._configured.close()

    async def run(self, backend: Backend) -> None:
        """Serve until cancelled."""
        if self._config.sets_metrics_port or self._config.ports.metrics != PORT_OFF:
            await self._configured.run()
            return
        query, rng = GetConfigEntry(*CLUSTER_DEFAULTS), self._runtime.random_source("metrics port")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(follow, backend, query, self._receive_defaults, rng=rng))
            while True:
                with trio.CancelScope() as self._serving:
                    await self._serve_cluster_port()

    def _receive_defaults(self, result: IndexedResult[ConfigEntry | None]) -> None:
        port = ClusterDefaults.of(result.value).metrics_port or PORT_OFF
        if port != self._cluster_port:
            self._cluster_port = port
            self._serving.cancel()

    async def _serve_cluster_port(self) -> None:
        """Serve on the cluster's port as soon as it is free. Another program on that port must not stop the agent."""
        server = self._server(self._cluster_port, "the cluster's MetricsPort")
        for attempt in count():
            try:
                await server.listen()
                break
            except ConfigError as error:
                _LOG.log(logging.DEBUG if attempt else logging.WARNING, "no metrics are served: %s", error)
                await trio.sleep(BIND_RETRY_S)
        await server.run()
        await trio.sleep_forever()

    def _server(self, port: int, key: str) -> HttpServer:
        config = replace(self._config, ports=replace(self._config.ports, metrics=port))
        listens = tuple(TcpListen(key, *address) for address in config.client_binds("metrics"))
        settings = HttpSettings(limits=LIMITS, default_policy="")
        return HttpServer((Route("GET", "/metrics", self._scrape),), listens, settings, self._runtime)

    async def _scrape(self, request: ApiRequest) -> ApiResponse:
        if not self._config.telemetry.anonymous_metrics:
            # Unlike the API, this port does not lend the agent's default token, because its callers are remote.
            (await self._authorizers.authorizer(Principal(request.token))).require(
                "agent", "read", self._config.node_name
            )
        async with self._scraping:
            return prometheus_response(request, await self._metrics.exposition(with_hostname=False), self._examples)
