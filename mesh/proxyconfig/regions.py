"""Istio's locality failover: the caller's region comes first, then the region that a rule names, then all others."""

from msgspec.structs import replace

from mesh.proxy.sidecar_config import EndpointConfig
from mesh.traffic.chain import ChainTarget
from mesh.traffic.neutral import TargetPolicy
from mesh.traffic.ports import TlsPolicy

_RANKS = 5  # the caller's region in its datacenter and in others, the named region, and the rest likewise


def for_policy(target: ChainTarget, policy: TargetPolicy) -> ChainTarget:
    """Return the target without its groups by region if those are for another port, or for other callers."""
    if _pairs(policy) or not any(group.is_by_region for group in target.instances):
        return target
    return replace(target, instances=tuple(group for group in target.instances if not group.is_by_region))


def _pairs(policy: TargetPolicy) -> tuple[tuple[str, str], ...]:
    return policy.failover_regions if isinstance(policy, TlsPolicy) else ()


def by_region(
    endpoints: tuple[EndpointConfig, ...], target: ChainTarget, policy: TargetPolicy, locality: str, datacenter: str
) -> tuple[EndpointConfig, ...]:
    """Return the endpoints with the priorities of the policy. Their `priority` is the position of their group.

    A local endpoint is in the caller's region if either has no locality. Groups from a resolver's failover come last.
    """
    if not (pairs := _pairs(policy)):
        return endpoints
    regional = 1 + sum(group.is_by_region for group in target.instances)
    own = locality.partition("/")[0] or datacenter
    preferred = dict(reversed(pairs)).get(own)

    def rank(endpoint: EndpointConfig) -> int:
        if endpoint.priority >= regional:
            return _RANKS + endpoint.priority - regional
        is_remote = endpoint.priority > 0
        region = (endpoint.locality.partition("/")[0] or own) if locality or is_remote else own
        return is_remote if region == own else 2 if region == preferred else 3 + is_remote

    return tuple(replace(one, priority=int(rank(one))) for one in endpoints)
