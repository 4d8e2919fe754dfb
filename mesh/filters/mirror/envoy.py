"""A mirror as a policy of Envoy's routes."""

from mesh.envoy.proto import fraction, set_fields
from mesh.envoy.resources import Json
from mesh.filters.mirror import Mirror


def mirror_policy(mirror: Mirror, cluster: str, *, keeps_host: bool) -> Json:
    """Return a `RequestMirrorPolicy`. `cluster` is that of the mirror's target."""
    share = {"default_value": fraction(mirror.percent)}
    return {"cluster": cluster, "runtime_fraction": share, **set_fields(disable_shadow_host_suffix_append=keeps_host)}
