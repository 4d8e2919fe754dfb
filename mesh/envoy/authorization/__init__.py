"""Intentions, AuthorizationPolicies and JWT issuers as Envoy's filters. Start at `filters`."""
