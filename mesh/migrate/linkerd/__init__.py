"""Conversion of Linkerd's resources and annotations. Start at `convert`.

Authorization becomes Istio's ALLOW policies, so a part that cannot be converted is denied. Routes become those of the
Gateway API, and ServiceProfiles become VirtualServices, whose rules are ordered like theirs.
"""
