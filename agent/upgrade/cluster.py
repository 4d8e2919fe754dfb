"""A cluster's state before its migration, as the sources of changes read it."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property

from msgspec.structs import replace

from agent.interfaces.analysis.workloads import Workloads
from mesh.effective.compiler import ConfigCompiler
from mesh.errors import ConfigError
from mesh.model.catalog import EDGE_KINDS, Service
from mesh.model.check import NodeHealth
from mesh.model.config_entry import CLUSTER_DEFAULTS, PROXY_DEFAULTS
from mesh.model.pairs import SUCCEEDED
from mesh.model.query import IndexedResult, ListNodeHealth, ReadMeta
from mesh.names import fold
from mesh.proxyconfig.proxy_defaults import with_defaults
from mesh.state import queries
from mesh.state.store import Store
from mesh.traffic.chain import Chain, compile_chain
from mesh.traffic.effective import general_config


class StoredCluster:
    """The proxies and rules in a store."""

    def __init__(self, store: Store, datacenter: str) -> None:
        self.store = store
        self.datacenter = datacenter
        self.nodes: tuple[NodeHealth, ...] = queries.run(store, ListNodeHealth()).value
        self.workloads = Workloads(IndexedResult(self.nodes, ReadMeta(1)), store.config.rows, ConfigCompiler())
        self.config = self.workloads.config
        self.sidecars = [sidecar for _node, sidecar, _proxy in self.workloads.sidecars]
        self.gateways = [service for row in self.nodes for service in row.services if service.kind in EDGE_KINDS]
        self.proxies = [*self.sidecars, *self.gateways]
        self._chains: dict[tuple[str, str], Chain | None] = {}

    @cached_property
    def mesh_wide(self) -> Mapping[str, object]:
        """The settings that cluster-defaults and proxy-defaults have."""
        entries = filter(None, map(self.store.config.rows.get, (CLUSTER_DEFAULTS, PROXY_DEFAULTS)))
        return {
            key: value for entry in entries for key, value in general_config(entry).items() if value not in (None, "")
        }

    def stored_value(self, proxy: Service, key: str) -> object:
        """Return a proxy's setting, or None if nothing sets it."""
        own = proxy.proxy.config.get(key) if proxy.proxy else None
        return self.mesh_wide.get(key) if own in (None, "") else own

    def with_defaults(self, sidecar: Service) -> Service:
        return replace(sidecar, proxy=sidecar.proxy and with_defaults(sidecar.proxy, self.config))

    def chain(self, label: str, namespace: str = "") -> Chain | None:
        """Return a destination's chain for the callers of a namespace, or None if it is invalid."""
        if (namespace, label) not in self._chains:
            self._chains[namespace, label] = None
            with suppress(ConfigError):
                config = self.config.seen_from(namespace) if namespace else self.config
                self._chains[namespace, label] = compile_chain(label, config, datacenter=self.datacenter)
        return self._chains[namespace, label]

    def callers(self, service: str) -> set[str]:
        """Return the services whose calls to a service have been recorded."""
        return self._callers.get(fold(service), set())

    @cached_property
    def _callers(self) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for pair in self.store.pairs.rows:
            if not pair.port and pair.outcome in SUCCEEDED:
                found.setdefault(fold(pair.destination), set()).add(pair.source)
        return found


def service_of(proxy: Service) -> str:
    """Return the name of a sidecar's service, or of a gateway."""
    return (proxy.proxy and proxy.proxy.destination_service_name) or proxy.service


def by_service(proxies: list[Service]) -> Iterator[tuple[str, list[Service]]]:
    found: dict[str, list[Service]] = {}
    for proxy in proxies:
        found.setdefault(service_of(proxy), []).append(proxy)
    return iter(found.items())
