"""The result of rendering a proxy for Envoy. Resources are plain values in protobuf's JSON form, with field names."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from mesh.envoy.options import Options
from mesh.proxy.sidecar_config import SidecarConfig, TargetConfig

Json = dict[str, Any]

TYPE_PREFIX: Final = "type.googleapis.com/"
SECRET: Final = f"{TYPE_PREFIX}envoy.extensions.transport_sockets.tls.v3.Secret"
CLUSTER: Final = f"{TYPE_PREFIX}envoy.config.cluster.v3.Cluster"
ENDPOINTS: Final = f"{TYPE_PREFIX}envoy.config.endpoint.v3.ClusterLoadAssignment"
LISTENER: Final = f"{TYPE_PREFIX}envoy.config.listener.v3.Listener"
ROUTES: Final = f"{TYPE_PREFIX}envoy.config.route.v3.RouteConfiguration"
EXTENSION: Final = f"{TYPE_PREFIX}envoy.config.core.v3.TypedExtensionConfig"


class Approximation(msgspec.Struct, frozen=True, order=True):
    """A feature that a proxy is configured with and Envoy lacks, and the behaviour that Envoy has `instead`."""

    feature: str
    instead: str

    def __str__(self) -> str:
        return f"{self.feature}: {self.instead}"


class Resources(msgspec.Struct, frozen=True):
    """One proxy's resources of each xDS type, by name. They are never modified, so unchanged ones can be shared.

    A cluster's `endpoints` have the cluster's name.
    """

    secrets: dict[str, Json] = {}
    clusters: dict[str, Json] = {}
    endpoints: dict[str, Json] = {}
    listeners: dict[str, Json] = {}
    routes: dict[str, Json] = {}
    extensions: dict[str, Json] = {}
    approximations: tuple[Approximation, ...] = ()
    endpoint_inputs: dict[str, object] = {}  # the values that `endpoints` were rendered from, for the next render
    targets: dict[str, TargetConfig] = {}  # by the name of their cluster, which Envoy's access logs report
    overrides: dict[tuple[str, int], Json | None] = {}  # those in effect, by key and the upstream's local port or 0
    source: tuple[SidecarConfig, Options] | None = None  # the arguments of `render`

    @property
    def by_type(self) -> Mapping[str, Mapping[str, Json]]:
        """The resources by their type URL."""
        return {
            SECRET: self.secrets,
            CLUSTER: self.clusters,
            ENDPOINTS: self.endpoints,
            LISTENER: self.listeners,
            ROUTES: self.routes,
            EXTENSION: self.extensions,
        }

    def __repr__(self) -> str:
        """Omit the private keys."""
        return f"Resources(listeners={list(self.listeners)}, clusters={list(self.clusters)})"
