"""The metadata with which instances describe their node, and their Service's settings for kube-proxy.

`mesh.proxyconfig.service_routing` applies them.
"""

from collections.abc import Mapping
from typing import Final

from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.objects import Object, Service
from mesh.model.kubernetes_services import CLIENT_IP, LOCAL, LOCALITY_KEY, NODE_KEY, ROUTING_KEY, SAME_NODE, SAME_ZONE

OPT_IN: Final = "set the chart's value serviceRouting to true"
_DISTRIBUTIONS: Final = {"PreferClose": SAME_ZONE, SAME_ZONE: SAME_ZONE, SAME_NODE: SAME_NODE}
_TOPOLOGY_MODE: Final = "service.kubernetes.io/topology-mode"


def node_locality(node: Object | None, config: ControllerConfig) -> str:
    """Return a node's `region/zone`, `region` or "". A zone without a region is in the datacenter's."""
    labels = node.metadata.labels if node else {}
    region, zone = labels.get("topology.kubernetes.io/region", ""), labels.get("topology.kubernetes.io/zone", "")
    return f"{region or config.datacenter}/{zone}" if zone else region


def pod_locality(labels: Mapping[str, str], of_node: str) -> str:
    """Return a pod's locality. Istio's labels, whose value is `region.zone.subzone`, override that of its node."""
    own = labels.get("topology.istio.io/locality") or labels.get("istio-locality", "")
    return "/".join(own.split(".")[:2]) or of_node


def location_meta(node_name: str, locality: str, config: ControllerConfig) -> dict[str, str]:
    """Return the metadata of an instance on a node. Clusters that share a datacenter can have equal node names."""
    if not (config.service_routing and node_name):
        return {}
    return {NODE_KEY: f"{config.cluster_name}/{node_name}"} | ({LOCALITY_KEY: locality} if locality else {})


def routing_meta(service: Service, config: ControllerConfig) -> dict[str, str]:
    """Return the metadata of each instance of a Service."""
    settings = _settings(service) if config.service_routing else {}
    return {ROUTING_KEY: ",".join(settings.values())} if settings else {}


def ignored_settings(service: Service, config: ControllerConfig) -> list[str]:
    """Return a warning for each setting that only kube-proxy follows. Calls from the mesh bypass kube-proxy."""
    fields = () if config.service_routing else _settings(service)
    texts = [f"Calls from the mesh ignore {field}. To follow it, {OPT_IN}." for field in fields]
    if service.metadata.annotations.get(_TOPOLOGY_MODE, "").lower() == "auto" and not service.is_headless:
        texts.append(f"Calls from the mesh ignore {_TOPOLOGY_MODE}. Set trafficDistribution instead.")
    return texts


def _settings(service: Service) -> dict[str, str]:
    """Return the settings that differ from the defaults, by field. A headless Service has no use for any."""
    spec = service.spec
    found = {
        "sessionAffinity": CLIENT_IP if spec.session_affinity == CLIENT_IP else "",
        "internalTrafficPolicy": LOCAL if spec.internal_traffic_policy == LOCAL else "",
        "trafficDistribution": _DISTRIBUTIONS.get(spec.traffic_distribution, ""),
    }
    return {field: value for field, value in found.items() if value and not service.is_headless}
