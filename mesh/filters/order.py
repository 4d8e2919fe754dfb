"""The order of the HTTP filters, and the reason for each position. Workers, Envoy and `mesh explain` all follow it.

A request has a normalized path, and at a gateway sanitized headers, before the listener's filters see it. It is then
routed, and passes the filters of its route and the final filters. Last, it gets the proxy's own headers, and the
route's request header changes and rewrites.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum, auto


class Stage(IntEnum):
    """A position in the request path."""

    # -- The listener's filters
    # First, so that a response is compressed after all other filters have seen it.
    COMPRESSION = auto()
    # While the request and its forwarded form are still the same. A provider may then set such a header.
    LOGIN_HEADERS = auto()
    # Before every check, so that one provider's omission does not remove what another has set.
    UNTRUSTED_HEADERS = auto()
    # First, as in Istio: a provider can turn a session cookie into a JWT, and cannot overrule the later filters.
    FIRST_PROVIDERS = auto()
    # Before authorization, because rules test the claims.
    JWT = auto()
    # Likewise. After JWTs, so that a session's claims replace theirs.
    LOGIN = auto()
    # Before routing, so that a denied caller learns nothing about the routes.
    AUTHORIZATION = auto()
    # After the filters that can change a request's route, and before it counts toward a limit. Only at gateways.
    PATHS = auto()
    # After authorization, so that denied callers cannot use up the limit of the others.
    LISTENER_LIMIT = auto()

    # -- The route's filters
    # First, so that one client cannot use up the route's limit.
    CLIENT_LIMIT = auto()
    # Before CORS, so that preflights count too.
    ROUTE_LIMIT = auto()
    # Before faults, so that a browser gets its preflight, and can read an injected error.
    CORS = auto()
    # After CORS for the same reason. Workers apply it in the exchange, before the final filters wait.
    BODY_LIMIT = auto()
    FAULTS = auto()
    # Responses pass the filters backwards, so the CORS headers replace those that a route sets.
    RESPONSE_HEADERS = auto()
    # Last, because only a request that is forwarded is copied. Envoy's router has this stage and the previous one.
    MIRRORS = auto()

    # -- The final filters, which can wait
    # Denies a request that has skipped its rule's login: a CORS preflight that is forwarded, or one with a new route.
    RULE_LOGIN = auto()
    # As in nginx: a client outside the ranges is not asked for a password, and costs no provider anything.
    SOURCE_RANGES = auto()
    # After the rate limits, which also limit the guessing of passwords. A CORS preflight has no password.
    BASIC_AUTH = auto()
    # Last, as in Consul: a provider gets no request that is denied, over a limit or a CORS preflight.
    LAST_PROVIDERS = auto()
    # A rule removes headers only from its own requests, because the gateway's other routes may be another team's.
    RULE_PROVIDER = auto()


def in_order[T](stages: Mapping[Stage, Sequence[T]]) -> list[T]:
    """Return the filters of these stages in the order in which a request passes them."""
    return [one for stage in sorted(stages) for one in stages[stage]]
