"""The resource that has denied a call, and the change that would allow it."""

from typing import Final

from mesh.authz.deciding_rule import DecidingRule
from mesh.errors import format_list
from mesh.kubernetes.kinds import Key
from mesh.kubernetes.objects import Pod
from mesh.kubernetes.resources.call_rules import CallRules, Rule

_NAMES_MAX: Final = 3


def denial_advice(rule: DecidingRule, service: Key, pod: Pod | None, source: str, rules: CallRules) -> tuple[str, str]:
    """Return the cause and the fix for the namespace of a Service, of which `pod` is an instance.

    `source` is the caller as an item of a ServiceIntentions. A sidecar belongs to a team, so the policy that it names
    is shown only if that exists.
    """

    def names(found: list[Rule]) -> str:
        return format_list([rules.shown(one, service.namespace) for one in found], _NAMES_MAX, " or ")

    policies = rules.selecting("AuthorizationPolicy", pod) if pod else []
    policies = [policy for policy in policies if policy.resource.spec.get("action") != "AUDIT"]
    allowing = [policy for policy in policies if policy.resource.spec.get("action", "ALLOW") == "ALLOW"]
    intentions = rules.intentions(service)
    allow = f"allow {source} in {names(intentions) or 'a ServiceIntentions for this Service'}"
    if named := [policy for policy in policies if policy.resource.key.name == rule.policy]:
        if rule.needs_http:
            cause = f"{names(named)} has HTTP conditions, which deny every connection to a port that is not HTTP"
            return cause, "list the HTTP ports in `ports` of each rule's operation, or give it a selector"
        return f"a rule of {names(named)} matches them", "change that rule"
    if rule.kind == "allow-policies" and allowing:
        return f"no rule of {names(allowing)} allows them", "add a rule there that matches them"
    if rule.kind == "intention" or (pod and not rule.kind and not policies):
        return "no intention allows them", allow
    if policies:
        return f"no intention allows them, or {names(policies)} does not", f"change that policy, or {allow}"
    return "an intention or a policy does not allow them", allow
