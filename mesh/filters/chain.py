"""The request path: which filters run, in which order, and why. Workers and `mesh explain` run the same lists.

A request has a normalized path, and at a gateway sanitized headers, before the listener's filters see it. It is then
routed, and passes the filters of its route and the final filters. Last, it gets the proxy's own headers, and the
route's request header changes and rewrites. `mesh.envoy.http` gives Envoy's filters the same order.
"""

import random

from mesh.filters.access import AccessControl, AuthorizationFilter, JwtFilter
from mesh.filters.base import Call, Callouts, HttpFilter
from mesh.filters.cors.filter import CorsFilter
from mesh.filters.ext_authz.filter import ExtAuthzFilter, ReservedHeaderFilter
from mesh.filters.faults.filter import FaultFilter
from mesh.filters.headers.filter import ResponseHeaderFilter
from mesh.filters.mirror.filter import MirrorFilter
from mesh.filters.rate_limit.filter import RateLimitFilter
from mesh.proxy.rate_limit import TokenBucket
from mesh.proxy.route_matching import Route
from mesh.traffic.route import Rule

Filters = tuple[HttpFilter, ...]


def listener_filters(access: AccessControl | None, bucket: TokenBucket | None, callouts: Callouts | None) -> Filters:
    """Return the filters that every request of a listener passes. `mesh explain` has no `callouts`."""
    filters: list[HttpFilter] = []
    if access is not None:
        # Before every check, so that one provider's omission does not remove what another has set.
        if access.ext_authz:
            filters.append(ReservedHeaderFilter([one.provider for one in access.ext_authz]))
        # First, as in Istio: a provider can turn a session cookie into a JWT, and cannot overrule the later filters.
        first = [one for one in access.ext_authz if not one.provider.after_routing]
        filters += [ExtAuthzFilter(one.provider, one.policies, callouts) for one in first]
        # Before authorization, because rules test the claims.
        if access.jwt is not None:
            filters.append(JwtFilter(access))
        # Before routing, so that a denied caller learns nothing about the routes.
        filters.append(AuthorizationFilter(access))
    # After authorization, so that denied callers cannot use up the limit of the others.
    if bucket is not None:
        filters.append(RateLimitFilter(bucket))
    return tuple(filters)


def route_filters(route: Route, bucket: TokenBucket | None, rng: random.Random) -> Filters:
    """Return the filters that the requests of one route pass."""
    filters: list[HttpFilter] = []
    # First, so that preflights count too.
    if bucket is not None:
        filters.append(RateLimitFilter(bucket))
    # Before faults, so that a browser gets its preflight, and can read an injected error.
    if route.cors is not None:
        filters.append(CorsFilter(route.cors))
    if route.delay is not None or route.abort is not None:
        filters.append(FaultFilter(route.delay, route.abort, rng))
    # Responses pass the filters backwards, so the CORS headers replace those that a route sets.
    if route.response_edits is not None or any(one.response_edits is not None for one in route.targets):
        filters.append(ResponseHeaderFilter())
    # Last, because only a request that is forwarded is copied.
    if route.mirrors:
        filters.append(MirrorFilter(route.mirrors, rng))
    return tuple(filters)


def final_filters(access: AccessControl | None, rule: Rule | None, callouts: Callouts | None) -> Filters:
    """Return the filters that a request passes after those of its rule, if it has one. These can wait."""
    # Last, as in Consul: a provider gets no request that is denied, over a limit or a CORS preflight.
    delegated = () if access is None or (rule is not None and rule.skips_ext_authz) else access.ext_authz
    providers = [one.provider for one in delegated if one.provider.after_routing]
    filters: list[HttpFilter] = [ExtAuthzFilter(one, (), callouts) for one in providers]
    # A rule removes headers only from its own requests, because the gateway's other routes may be another team's.
    if rule is not None and rule.ext_authz is not None:
        filters += [ReservedHeaderFilter((rule.ext_authz,)), ExtAuthzFilter(rule.ext_authz, (), callouts)]
    return tuple(filters)


def run_filters(filters: Filters, call: Call) -> bool:
    """Pass a request through the filters. Return False if one of them has responded or waits."""
    for one in filters:
        if not one.on_request(call):
            call.remaining = filters[filters.index(one) + 1 :]
            return False
    return True


def explain_filters(filters: Filters, call: Call) -> bool:
    """Do the same for `mesh explain`."""
    return all(one.explain(call) for one in filters)
