"""Manifests for external authorization."""

from tests.support.resources.field_table import manifest

HTTP, GRPC = "envoyExtAuthzHttp", "envoyExtAuthzGrpc"


def providers(kind=HTTP, name="auth", **fields):
    """Return mesh-wide settings with one provider."""
    return {"extensionProviders": [{"name": name, kind: {"service": "authz", "port": 8080, **fields}}]}


def custom(*paths, app="api", provider="auth", name="custom", **metadata):
    """Return a CUSTOM policy for these paths of a service, or for all of them."""
    rule = {"to": [{"operation": {"paths": list(paths)}}]} if paths else {}
    spec = {"selector": {"matchLabels": {"app": app}}, "action": "CUSTOM", "provider": {"name": provider}}
    return manifest("AuthorizationPolicy", spec | {"rules": [rule]}, name, **metadata)


def external_auth(protocol="HTTP", name="authz", **fields):
    """Return an HTTPRoute's ExternalAuth filter."""
    settings = {"protocol": protocol, "backendRef": {"name": name, "port": 8080}, **fields}
    return {"type": "ExternalAuth", "externalAuth": settings}


def checked_route(*filters, parent=None, name="checked"):
    """Return an HTTPRoute to `api` with these filters for /admin. Its default parent is that service."""
    backends = {"backendRefs": [{"name": "api", "port": 8080}]}
    rules = [{"matches": [{"path": {"value": "/admin"}}], "filters": list(filters), **backends}, backends]
    parents = [parent or {"group": "", "kind": "Service", "name": "api"}]
    return manifest("HTTPRoute", {"parentRefs": parents, "rules": rules}, name)
