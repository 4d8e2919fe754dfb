"""The metadata by which callers recognize a sidecar that Envoy runs."""

from typing import Final

# A digest of the Envoy's authorization rules, or AUDITED. Envoy applies new rules only to new connections, so its
# callers replace theirs when the digest changes. It is empty until Envoy has accepted any rules.
ENVOY_RULES_KEY: Final = "mesh-envoy-rules"
AUDITED: Final = "audit"
