"""Manifests for external authorization."""

from tests.support.resources.field_table import manifest

HTTP, GRPC = "envoyExtAuthzHttp", "envoyExtAuthzGrpc"
AUTHZ = {"Service": {"Name": "authz"}}  # as the target of Consul's extension
EDGE = {"name": "edge"}  # a Gateway, as a route's parent
# An application may read each of these as /admin.
ESCAPING_PATHS = ("//admin", "/admin/", "/open/..;/admin", "/open/..%2Fadmin", "/open/a%2f%2e%2E%5c..%2fadmin")


def providers(kind=HTTP, name="auth", **fields):
    """Return mesh-wide settings with one provider."""
    return {"extensionProviders": [{"name": name, kind: {"service": "authz", "port": 8080, **fields}}]}


def custom(*paths, app="api", provider="auth", name="custom", **metadata):
    """Return a CUSTOM policy for these paths of a service, or for all of them."""
    rule = {"to": [{"operation": {"paths": list(paths)}}]} if paths else {}
    spec = {"selector": {"matchLabels": {"app": app}}, "action": "CUSTOM", "provider": {"name": provider}}
    return manifest("AuthorizationPolicy", spec | {"rules": [rule]}, name, **metadata)


def custom_except(*paths, app="api"):
    """Return a CUSTOM policy for all paths but these."""
    policy = custom(app=app)
    policy["spec"]["rules"] = [{"to": [{"operation": {"notPaths": list(paths)}}]}]
    return policy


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


def extension(name="api", *, proxy_type="connect-proxy", **config):
    """Return service-defaults, or for `global` proxy-defaults, with an extension. By default it asks over HTTP."""
    config = config if "GrpcService" in config else {"HttpService": {"Target": AUTHZ}, **config}
    given = {"Name": "builtin/ext-authz", "Arguments": {"ProxyType": proxy_type, "Config": config}}
    kind = "proxy-defaults" if name == "global" else "service-defaults"
    return {"Kind": kind, "Name": name, "EnvoyExtensions": [given]}
