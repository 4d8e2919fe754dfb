"""The metrics port, which lets Prometheus scrape a host whose HTTP API stays on loopback."""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from agent.cluster.state.guard import AuthorizerLookup
from agent.common.config import AgentConfig
from agent.common.http.request import ApiRequest, ApiResponse, Route
from agent.common.http.server import HttpServer, TcpListen
from agent.common.http.settings import HttpLimits, HttpSettings
from agent.common.rpc.calls import Principal
from agent.common.telemetry.metrics import MergedMetrics
from agent.common.telemetry.openmetrics import Example
from agent.interfaces.api.local.agent_api import prometheus_response
from agent.system.runtime import Runtime

LIMITS: Final = HttpLimits(connections_per_client=8, connections_max=64, header_s=5.0, body_s=5.0, handler_s=60.0)


def metrics_server(
    config: AgentConfig,
    runtime: Runtime,
    judge: AuthorizerLookup,
    metrics: MergedMetrics,
    examples: Callable[[], Mapping[str, Example]],
) -> HttpServer:
    """Create the HTTP server for `ports.metrics`. The caller must call `listen` and `run`."""
    scraping = trio.Lock()  # a scrape costs every worker time, and its text can have tens of megabytes

    async def scrape(request: ApiRequest) -> ApiResponse:
        if not config.telemetry.anonymous_metrics:
            # Unlike the API, this port does not lend the agent's default token, because its callers are remote.
            (await judge.rights(Principal(request.token))).require("agent", "read", config.node_name)
        async with scraping:
            return prometheus_response(request, await metrics.exposition(with_hostname=False), examples)

    settings = HttpSettings(limits=LIMITS, default_policy="")
    listens = tuple(TcpListen("ports.metrics", host, port) for host, port in config.client_binds("metrics"))
    return HttpServer((Route("GET", "/metrics", scrape),), listens, settings, runtime)
