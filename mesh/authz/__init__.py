"""Authorization of connections and requests by intentions and AuthorizationPolicies, and dry runs of changes."""

from mesh.authz.connections import Decision, authorize, callable_services
from mesh.authz.policy import Policy, rule_problems
from mesh.authz.rules import SourceRule, source_rules
from mesh.authz.verdict import Verdict

__all__ = [
    "Decision",
    "Policy",
    "SourceRule",
    "Verdict",
    "authorize",
    "callable_services",
    "rule_problems",
    "source_rules",
]
