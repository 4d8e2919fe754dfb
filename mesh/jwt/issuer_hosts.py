"""The mesh service that the URL of a key set may name. Only the catalog shows whether there is such a service."""

from typing import Final
from urllib.parse import urlsplit

from mesh.jwt.rules import KeySource
from mesh.names import is_service_label

_CONSUL_SUFFIXES: Final = (["service", "consul"], ["connect", "consul"], ["virtual", "consul"])


def issuer_host(source: KeySource, *, is_pod: bool) -> str:
    """Return `NAME` or `NAME.NAMESPACE.svc`, or "" if the URL cannot name a service.

    Only a pod resolves `NAME.NAMESPACE` and other cluster domains. Elsewhere, they are external hosts.
    """
    host = urlsplit(source.url).hostname or ""
    name, *rest = host.rstrip(".").split(".")
    if host.endswith(".") and len(rest) < 2:  # no search domain completes an absolute name
        return ""
    if source.discovery == "login" or name == "localhost" or name.isdigit() or not is_service_label(name):
        return ""
    if not rest:
        return f"{name}.{source.namespace}.svc" if source.namespace else name
    if rest in _CONSUL_SUFFIXES:
        return name
    is_qualified = rest[1:2] in ([], ["svc"]) if is_pod else rest[1:] in (["svc"], ["svc", "cluster", "local"])
    return f"{name}.{rest[0]}.svc" if is_qualified and is_service_label(rest[0]) else ""


def issuer_port(source: KeySource) -> int:
    """Return the port of the URL, or else that of its scheme."""
    parts = urlsplit(source.url)
    return parts.port or (443 if parts.scheme == "https" else 80)
