"""External authorization as Envoy's filters, two for each provider.

As in Istio, an RBAC filter that enforces nothing marks the requests that the policies match, and the mark enables the
`ext_authz` filter. The listener's own RBAC filter denies a matching request without the mark, so the connections of a
chain that is draining since the provider was added get no unchecked access.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from mesh.envoy.authorization.claims import has_metadata
from mesh.envoy.authorization.logic import Condition, split_wildcard
from mesh.envoy.builder import Builder
from mesh.envoy.clusters import add_cluster
from mesh.envoy.operators import envoy_format
from mesh.envoy.proto import ERROR_STATUSES, discovered_filter, duration, extension, present, typed
from mesh.envoy.resources import Json
from mesh.filters.ext_authz import ExtAuthzProvider
from mesh.proxyconfig.listener import ListenerConfig
from mesh.traffic.route import RouteTable

_RBAC = "filters.http.rbac.v3.RBAC"


def _mark_prefix(provider: str) -> str:
    return f"ext_authz_{provider}_"


def is_checked(provider: str) -> Condition:
    """Return the condition that the provider has been asked about a request."""
    key = f"{_mark_prefix(provider)}shadow_effective_policy_id"
    return has_metadata("envoy.filters.http.rbac", (key,), {"string_match": {"exact": provider}})


def ext_authz_filters(builder: Builder, name: str, config: ListenerConfig, marks: Sequence[Json | None]) -> list[Json]:
    """Return the filters of a listener's providers. `marks` has the RBAC rules that select the requests of each."""
    assert config.authorization is not None
    filters: list[Json] = []
    for delegation, rules in zip(config.authorization.ext_authz, marks, strict=True):
        provider = delegation.provider
        marking = typed(_RBAC, present(shadow_rules=rules, shadow_rules_stat_prefix=_mark_prefix(provider.name)))
        marker = discovered_filter(builder.extensions, f"{name}/ext_authz/{provider.name}", marking)
        marker["config_discovery"]["default_config"] = typed(_RBAC)  # for draining chains, after its removal
        fields = _check(builder, provider, config)
        filters += marker, extension(f"mesh.ext_authz.{provider.name}", "filters.http.ext_authz.v3.ExtAuthz", fields)
    return filters


def _check(builder: Builder, provider: ExtAuthzProvider, config: ListenerConfig) -> Json:
    target = next(one for one in config.router.filter_targets if one.name == provider.target)
    outbound = replace(config, router=replace(config.router, to_application=False, routes=RouteTable()))
    cluster, timeout, mark = (
        add_cluster(builder, target, outbound),
        duration(provider.timeout_s),
        is_checked(provider.name),
    )
    assert isinstance(mark, dict)
    status = provider.status_on_error
    if status not in ERROR_STATUSES:
        builder.approximate(f"the status {status} of the provider {provider.name}", "Envoy responds with 403")
    fields: Json = {
        "transport_api_version": "V3",
        "filter_enabled_metadata": mark["metadata"],
        "failure_mode_allow": provider.fail_open,
        "status_on_error": {"code": status if status in ERROR_STATUSES else 403},
        "clear_route_cache": True,
        "validate_mutations": True,
    }
    if provider.is_grpc:
        service = {"envoy_grpc": {"cluster_name": cluster, "authority": provider.service}, "timeout": timeout}
        return fields | {"grpc_service": service}
    added = [{"key": name, "value": envoy_format(builder, value)} for name, value in provider.added_headers]
    http = present(
        server_uri={"uri": f"http://{provider.service}", "cluster": cluster, "timeout": timeout},
        path_prefix=provider.path_prefix,
        authorization_request=present(headers_to_add=added),
        authorization_response=present(
            allowed_upstream_headers=_names(provider.upstream_headers),
            allowed_client_headers=_names(provider.denied_headers),
            allowed_client_headers_on_success=_names(provider.allowed_headers),
        ),
    )
    return fields | present(http_service=http, allowed_headers=_names(provider.request_headers))


def _names(names: Iterable[str]) -> Json:
    return present(patterns=[{kind: text, "ignore_case": True} for kind, text in map(split_wildcard, names)])
