"""The settings of a conversion from Linkerd, with the defaults of Linkerd's chart."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

CLUSTER_NETWORKS: Final = ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fd00::/8")
IDENTITY_DOMAIN: Final = "linkerd.cluster.local"
ACCESS_POLICIES: Final = (
    "all-unauthenticated", "all-authenticated", "cluster-unauthenticated", "cluster-authenticated", "deny", "audit",
)  # fmt: skip


@dataclass(frozen=True)
class Settings:
    """The facts that Linkerd's resources do not contain. An empty `default_policy` is unknown."""

    namespace: str = "default"
    default_policy: str = ""
    cluster_networks: tuple[str, ...] = CLUSTER_NETWORKS
    identity_domain: str = IDENTITY_DOMAIN
    ports: Mapping[str, int] = field(default_factory=dict)
