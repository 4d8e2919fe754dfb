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
