"""The keys with which `mesh explain` verifies a JWT: those that the deciding proxy has."""

from collections.abc import Awaitable, Callable, Container, Iterable
from functools import partial
from typing import Final

from agent.cluster.jwks.fetch import fetch_keys
from agent.common.rpc.calls import EdgesGatherCall, EdgesGathered
from mesh.errors import MeshError, Unreachable
from mesh.jwt.issuer_hosts import issuer_host
from mesh.jwt.proxy_keys import ProxyKeys, ProxyKeysRequest
from mesh.jwt.rules import KeySource
from mesh.model.check import ServiceHealth

type AskHosts = Callable[[EdgesGatherCall], Awaitable[EdgesGathered]]
type ReadKeys = Callable[[Iterable[KeySource]], Awaitable[tuple[dict[KeySource, str], list[str]]]]

_NOT_REPORTED: Final = "; no proxy has reported its keys, and only a proxy may fetch them through the mesh"


class IssuerKeys:
    """The keys of proxies, each requested once from its host.

    If no proxy reports a source, it is fetched directly, as a new proxy would. Only the sources in
    `fetchable` are: a caller must not choose the URLs and files that the agent opens.
    """

    def __init__(self, fetchable: Container[KeySource] = (), ask: AskHosts | None = None) -> None:
        self._fetchable, self._ask = fetchable, ask
        self._reported: dict[ProxyKeysRequest, tuple[ProxyKeys, ...]] = {}

    def in_other_cluster(self) -> IssuerKeys:
        """Return the keys for proxies whose hosts cannot be asked."""
        return IssuerKeys(self._fetchable)

    def of(self, service: str, proxy: ServiceHealth | None) -> ReadKeys:
        """Return a function that reads one proxy's keys by source, and a message for each source without any."""
        if proxy is None:
            return partial(self._read, None)
        return partial(
            self._read, ProxyKeysRequest(node=proxy.node.node, service=service, proxy_id=proxy.service.service_id)
        )

    async def _read(
        self, request: ProxyKeysRequest | None, sources: Iterable[KeySource]
    ) -> tuple[dict[KeySource, str], list[str]]:
        keys: dict[KeySource, str] = {}
        failures: list[str] = []
        for source in sources:
            try:
                keys[source] = await self._keys_at(source, request)
            except Unreachable as error:
                failures.append(str(error))
        return keys, failures

    async def _keys_at(self, source: KeySource, request: ProxyKeysRequest | None) -> str:
        if source not in self._fetchable:
            raise Unreachable(f"the keys at {source} are not fetched until the resource is applied")
        for own in await self._report(request) if request else ():
            if own.source == source.anonymous:
                if not own.keys:
                    raise Unreachable(own.problem or f"the proxy is still fetching the keys at {source}")
                return own.keys
        try:
            return await fetch_keys(source)
        except Unreachable as error:
            raise Unreachable(f"{error}{_NOT_REPORTED if issuer_host(source, is_pod=False) else ''}") from None

    async def _report(self, request: ProxyKeysRequest) -> tuple[ProxyKeys, ...]:
        if self._ask is not None and request not in self._reported:
            try:
                self._reported[request] = (await self._ask(EdgesGatherCall(0.0, proxy_keys=request))).proxy_keys
            except MeshError:
                self._reported[request] = ()
        return self._reported.get(request, ())
