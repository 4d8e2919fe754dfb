"""The catalog's row of a sidecar on its own node."""

from mesh.model.catalog import Node, Proxy, Service, TransparentProxy
from mesh.model.check import Check, ServiceHealth


def instance(name, number, *, directly=False, status="passing", **fields):
    proxy = Proxy(name, local_service_port=5432, transparent_proxy=TransparentProxy(dialed_directly=directly))
    service = Service("p", f"{name}-{number}", kind="connect-proxy", port=20000, proxy=proxy, **fields)
    return ServiceHealth(Node(f"n{number}", f"10.0.0.{number}"), service, (Check(f"n{number}", "c", "c", status),))
