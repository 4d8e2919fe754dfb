"""The lifetimes of leaf certificates, as the roots record them.

The CA extends a leaf by its `OutageTolerance`, and agents ignore the extension when they schedule a renewal. So at
least that time remains whenever the servers stop. Only a host's revocable leaves are extended.

A root's `leaf_s_max` bounds the lifetime of its unexpired leaves. Revocations and replaced roots are kept accordingly.
"""

from msgspec.structs import replace

from mesh.ca.settings import CaSettings
from mesh.model.security.ca import BACKDATE_S, CaRoot


def signing_with(root: CaRoot, settings: CaSettings) -> CaRoot:
    """Return a root that is ready to sign with these settings."""
    leaf_s_max = max(root.leaf_s_max, settings.longest_s)
    return replace(root, leaf_s_max=leaf_s_max, outage_s=settings.outage_s, longer_until_s=0.0)


def with_tolerance(root: CaRoot, settings: CaSettings) -> CaRoot:
    """Give the active root the settings' outage tolerance. One from an earlier release lacks the default."""
    return signing_with(root, settings) if root.active and root.outage_s != settings.outage_s else root


def with_reduced_bound(root: CaRoot, settings: CaSettings, now_s: float) -> CaRoot:
    """Reduce the active root's `leaf_s_max` to that of the settings, once all longer leaves have expired."""
    if not root.active or root.leaf_s_max <= settings.longest_s or now_s < root.longer_until_s:
        return root
    if not root.longer_until_s:
        return replace(root, longer_until_s=now_s + root.leaf_s_max + BACKDATE_S)
    return replace(root, leaf_s_max=settings.longest_s, longer_until_s=0.0)
