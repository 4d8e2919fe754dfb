"""Rendering of the objects that run a Gateway, in the form of server-side apply.

The Deployment has no `replicas`, which is left to `kubectl scale` or an autoscaler. It does not depend on the listeners
either: a pod may bind any port, so only the Service changes with them.
"""

from collections.abc import Iterable, Mapping
from typing import Final, get_args

import msgspec

from mesh.errors import ConfigError
from mesh.gateways.gateway_api.references import References, allowed_namespaces
from mesh.kubernetes.controller_config import ControllerConfig, ServiceType
from mesh.kubernetes.gateways.exposure import requested_addresses
from mesh.kubernetes.injection.sidecar import sidecar_container, sidecar_volumes
from mesh.kubernetes.kinds import SERVICE, Json, Kind
from mesh.kubernetes.objects import Metadata
from mesh.kubernetes.settings import GATEWAY_LABEL, PREFIX
from mesh.resources.gateway_api.gateway_caveats import PROTOCOLS
from mesh.resources.gateway_api.parents import GATEWAY, GROUP, deployed_name
from mesh.traffic.fields import Table

SERVICE_ACCOUNT: Final = Kind("", "v1", "ServiceAccount", "serviceaccounts")
DEPLOYMENT: Final = Kind("apps", "v1", "Deployment", "deployments")
SERVICE_TYPE_ANNOTATIONS: Final = (f"{PREFIX}service-type", "networking.istio.io/service-type")
# A pod that is being deleted serves for this long, while kube-proxy and load balancers stop sending it connections.
PRE_STOP_S: Final = 5
GRACE_PERIOD_S: Final = 45

_LABEL_CHARACTERS_MAX: Final = 63
# The pod's agent has its gossip port and its probes' port, so a listener on one of them binds another port.
_MOVED_PORTS: Final = {8301: 28301, 15021: 25021}


def listener_ports(
    namespace: str, spec: Table, listener_sets: Iterable[tuple[str, Table]], labels: Mapping[str, Mapping[str, str]]
) -> list[int]:
    """Return the ports of a Gateway in `namespace`, and of the ListenerSets that it allows.

    `listener_sets` has the namespace and the spec of those that name the Gateway. `labels` is by namespace.
    """
    allowed, references = (
        allowed_namespaces(spec.table("allowedListeners"), namespace, "None"),
        References(labels=labels),
    )
    specs = (spec, *(one for its_namespace, one in listener_sets if references.admits(allowed, its_namespace)))
    listeners = (listener for one in specs for listener in one.tables("listeners"))
    return sorted({one.integer("port") for one in listeners if one.text("protocol") in PROTOCOLS})


def render_objects(
    gateway: Metadata, spec: Table, ports: Iterable[int], config: ControllerConfig, ca_pem: str
) -> dict[Kind, Json]:
    """Return a Gateway's objects in the order of their creation. Raise ConfigError for an invalid annotation."""
    name, infrastructure = deployed_name(gateway.name), spec.table("infrastructure")
    selector = {GATEWAY_LABEL: name}
    labels = {
        **dict(infrastructure.text_map("labels")),
        f"{GROUP}/gateway-name": gateway.name if len(gateway.name) <= _LABEL_CHARACTERS_MAX else name,
        "app.kubernetes.io/managed-by": "mesh",
        **selector,
    }
    shared = {"labels": labels, "annotations": dict(infrastructure.text_map("annotations"))}
    owner = {"apiVersion": f"{GROUP}/v1", "kind": GATEWAY, "name": gateway.name, "uid": gateway.uid, "controller": True}
    metadata = {"name": name, "namespace": gateway.namespace, "ownerReferences": [owner], **shared}
    deployment = {
        "selector": {"matchLabels": selector},
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": 0}},
        "template": {"metadata": shared, "spec": _pod(name, config, ca_pem)},
    }
    service: Json = {"type": _service_type(gateway, config), "selector": selector, "ports": list(map(_port, ports))}
    # Not `externalIPs`, with which the owner of a Gateway could intercept the cluster's traffic to any address.
    if service["type"] == "LoadBalancer" and (requested := requested_addresses(spec)):
        service["loadBalancerIP"] = requested[0]
    return {
        SERVICE_ACCOUNT: {"metadata": metadata, "automountServiceAccountToken": False},
        SERVICE: {"metadata": metadata, "spec": service},
        DEPLOYMENT: {"metadata": metadata, "spec": deployment},
    }


def _service_type(gateway: Metadata, config: ControllerConfig) -> str:
    for annotation in SERVICE_TYPE_ANNOTATIONS:
        if (given := gateway.annotations.get(annotation)) is not None:
            if given not in get_args(ServiceType):
                raise ConfigError(f"the annotation {annotation} must be one of {', '.join(get_args(ServiceType))}")
            return given
    return config.gateways.service_type


def _port(port: int) -> Json:
    return {"name": f"port-{port}", "protocol": "TCP", "port": port, "targetPort": _MOVED_PORTS.get(port, port)}


def _pod(service_account: str, config: ControllerConfig, ca_pem: str) -> Json:
    container = {
        **sidecar_container(config, ca_pem),
        "resources": msgspec.to_builtins(config.gateways.resources),
        "lifecycle": {"preStop": {"sleep": {"seconds": PRE_STOP_S}}},
    }
    return {
        "serviceAccountName": service_account,
        "terminationGracePeriodSeconds": GRACE_PERIOD_S,
        "securityContext": {"sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}]},
        "containers": [container],
        "volumes": sidecar_volumes(),
    }
