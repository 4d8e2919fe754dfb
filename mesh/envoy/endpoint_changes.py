"""The fast path for the most frequent change: other endpoints, and nothing else.

Rendering a transparent sidecar with a thousand services takes half a second, but only one assignment differs.
"""

from msgspec.structs import replace

from mesh.envoy.clusters import assignment_inputs, needs_only_eds
from mesh.envoy.endpoints import load_assignment
from mesh.envoy.options import Options
from mesh.envoy.resources import Resources
from mesh.proxy.sidecar_config import SidecarConfig, TargetConfig
from mesh.proxyconfig.listener import ListenerConfig, listener_config


def with_new_endpoints(former: Resources, sidecar: SidecarConfig, options: Options) -> Resources | None:
    """Return the resources that a full render would, or None unless only endpoints have changed since `former`."""
    if former.source is None or former.source[1] != options or options.upstream_configs:
        return None
    successors = _successors(former.source[0], sidecar)
    if successors is None:
        return None
    names = {one.name for one in successors}
    endpoints, inputs, targets = dict(former.endpoints), dict(former.endpoint_inputs), dict(former.targets)
    for cluster, old in former.targets.items():
        new = successors.get(old) if old.name in names else None
        if new is not None and new != old:
            targets[cluster] = new
            inputs[cluster] = fresh = assignment_inputs(new, new.endpoints, sidecar.locality)
            endpoints[cluster] = load_assignment(cluster, *fresh)
    return replace(former, endpoints=endpoints, endpoint_inputs=inputs, targets=targets, source=(sidecar, options))


def _successors(before: SidecarConfig, now: SidecarConfig) -> dict[TargetConfig, TargetConfig] | None:
    """Return the new value of each changed target and its namesakes, or None if more than endpoints has changed."""
    if len(before.outbound) != len(now.outbound) or replace(before, outbound=()) != replace(now, outbound=()):
        return None
    pairs: list[tuple[TargetConfig, TargetConfig]] = []
    for old, new in zip(before.outbound, now.outbound, strict=True):
        is_changed = old is not new and old != new
        if is_changed and _stripped(listener_config(before, old)) != _stripped(listener_config(now, new)):
            return None
        pairs += zip((old.target, *old.targets), (new.target, *new.targets), strict=True)
    changed = [(old, new) for old, new in pairs if old is not new and old != new]
    if not all(needs_only_eds(old, new) for old, new in changed):
        return None
    # Equal targets share a cluster, so the same ones must be equal before and after.
    names = {old.name for old, _new in changed}
    distinct = {(old, new) for old, new in pairs if old.name in names}
    successors = dict(distinct)
    return successors if len(distinct) == len(successors) == len(set(successors.values())) else None


def _stripped(listener: ListenerConfig) -> ListenerConfig:
    """Return a listener without its endpoints."""
    first, *others = (replace(one, endpoints=()) for one in (listener.router.target, *listener.router.targets))
    return replace(listener, router=replace(listener.router, target=first, targets=tuple(others)))
