"""The data plane that passes each proxy to its owner: a group of workers, or the xDS server."""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from agent.sidecars.data_plane import DataPlane
from agent.sidecars.external_proxies import ExternalProxies, ExternalProxy
from agent.sidecars.registrations import LocalServices
from mesh.errors import Unreachable
from mesh.model.catalog import Proxy, Service
from mesh.model.owners import socket_namespace
from mesh.proxy.sidecar_config import ListenerKey, SidecarConfig, WorkerConfig


class DividedPlane:
    """A `DataPlane` for the sidecars of a host, or for one gateway.

    `with_defaults` merges config entries into a registration. `serves` selects the registrations of this data plane.
    """

    def __init__(
        self,
        workers: DataPlane,
        external: ExternalProxies,
        services: LocalServices,
        *,
        with_defaults: Callable[[Service], Service],
        serves: Callable[[Service], bool],
    ) -> None:
        self._workers = workers
        self._external = external
        self._services = services
        self._with_defaults = with_defaults
        self._serves = serves
        self._on_workers: dict[str, str] = {}  # the network namespace of each sidecar
        self._published: dict[str, ExternalProxy] = {}
        self._settings = WorkerConfig(0)

    @property
    def running(self) -> bool:
        return self._workers.running or bool(self._published)

    @property
    def fresh(self) -> bool:
        return self._workers.fresh and not self.was_external

    @property
    def was_external(self) -> bool:
        """True if an Envoy may be serving the configuration of an earlier agent."""
        return any(map(self._serves, self._external.owners.restored))

    def listens(self, port: int) -> bool:
        return self._workers.listens(port)

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for a new worker or a new owner. Return a function that removes it."""

        def owner_changed(service: Service) -> None:
            if self._serves(service):
                callback()

        subscriptions = self._workers.subscribe(callback), self._external.owners.subscribe(owner_changed)

        def unsubscribe() -> None:
            for end in subscriptions:
                end()

        return unsubscribe

    async def configure(self, config: WorkerConfig) -> Mapping[ListenerKey, str]:
        """Configure the workers, and then the external proxies, whose ports the workers have closed by then."""
        own: list[SidecarConfig] = []
        others: list[SidecarConfig] = []
        for sidecar in config.sidecars:
            proxy_id = sidecar.proxy_id
            if (service := self._registration(proxy_id)) is not None:
                # An external proxy may name any namespace, which the workers must not enter after a new registration.
                is_outdated = sidecar.network_namespace not in (
                    socket_namespace(service),
                    self._on_workers.get(proxy_id),
                )
                if self._external.owners.is_external(proxy_id):
                    others.append(sidecar)
                elif not is_outdated:
                    own.append(sidecar)
            elif proxy_id in self._published:  # a deregistered proxy drains with its last owner
                others.append(sidecar)
            elif proxy_id in self._on_workers:
                own.append(sidecar)
        taken: Mapping[ListenerKey, str] = {}
        try:
            if own or self._on_workers or self._workers.running:  # a host with only Envoys starts no worker
                taken = await self._workers.configure(replace(config, sidecars=tuple(own)))
        except Unreachable:
            self._publish(config, others)  # a new deny must reach Envoy even while the workers are down
            raise
        self._on_workers = {sidecar.proxy_id: sidecar.network_namespace for sidecar in own}
        self._publish(config, others)
        return taken

    def refresh(self) -> None:
        """Read the registrations again, because the `envoy_*` keys are not in a `SidecarConfig`."""
        for proxy_id, former in tuple(self._published.items()):
            proxy = self._proxy_of(proxy_id)
            if proxy is not None and proxy != former.proxy:
                self._put(former._replace(proxy=proxy))

    def _registration(self, proxy_id: str) -> Service | None:
        service = self._services.service(proxy_id)
        return service if service is not None and self._serves(service) else None

    def _proxy_of(self, proxy_id: str) -> Proxy | None:
        service = self._registration(proxy_id)
        return None if service is None else self._with_defaults(service).proxy

    def close(self) -> None:
        """Withdraw the configurations of the external proxies."""
        self._publish(self._settings, [])

    def _publish(self, config: WorkerConfig, sidecars: list[SidecarConfig]) -> None:
        settings = replace(config, sidecars=())
        if sidecars and settings != self._settings:
            self._settings = settings
        for proxy_id in self._published.keys() - {sidecar.proxy_id for sidecar in sidecars}:
            if self._published.pop(proxy_id) is self._external.get(proxy_id):  # else a new gateway has the ID
                self._external.put(proxy_id, None)
        for sidecar in sidecars:
            former = self._published.get(sidecar.proxy_id)
            proxy = self._proxy_of(sidecar.proxy_id) if former is None else former.proxy
            is_same = former is not None and former.sidecar is sidecar and former.settings is self._settings
            if proxy is not None and not is_same:
                self._put(ExternalProxy(sidecar, proxy, self._settings))

    def _put(self, proxy: ExternalProxy) -> None:
        self._published[proxy.sidecar.proxy_id] = proxy
        self._external.put(proxy.sidecar.proxy_id, proxy)
