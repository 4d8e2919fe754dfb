"""The gRPC services of an agent."""

import logging
from functools import partial
from typing import Final

import trio

from agent.logs.repeats import RepeatedLog
from agent.services.local_state import LocalState
from agent.sidecars.external import ExternalProxies
from agent.state.open_requests import OpenRequests
from agent.xds.access import Access
from agent.xds.ads import DiscoveryService
from agent.xds.grpc import Call, Connection, GrpcError, Handler, Status

_LOG = logging.getLogger("mesh.xds")

_ADS: Final = b"/envoy.service.discovery.v3.AggregatedDiscoveryService/"


class XdsServer:
    """The server behind both gRPC ports."""

    def __init__(self, state: LocalState, external: ExternalProxies, requests: OpenRequests) -> None:
        access = Access(state, requests)
        self._log = RepeatedLog(_LOG)
        self._methods: dict[bytes, Handler] = {
            _ADS + b"DeltaAggregatedResources": DiscoveryService(state, external, access).stream,
            _ADS + b"StreamAggregatedResources": _state_of_the_world,
        }

    async def serve(self, transport: trio.abc.Stream, client: str) -> None:
        """Serve a connection from the IP address `client`. The caller closes it."""
        problem = await Connection(transport, self._methods, partial(self._log_failure, client)).serve()
        if problem:
            self._log.warning("connection", "closed the gRPC connection from %s: %s", client, problem)

    def _log_failure(self, client: str, call: Call, status: Status, text: str) -> None:
        subject = f" for the proxy {call.subject!r}" if call.subject else ""
        self._log.warning(status.name, "a gRPC call from %s%s ended with %s: %s", client, subject, status.name, text)


async def _state_of_the_world(_call: Call) -> None:
    raise GrpcError(Status.UNIMPLEMENTED, "only incremental xDS is supported; set api_type to DELTA_GRPC")
