"""The resource that has denied a call, and the change that would allow it."""

from mesh.authz.deciding_rule import DecidingRule
from mesh.kubernetes.kinds import Json, Key
from mesh.kubernetes.objects import Pod
from mesh.kubernetes.resources.call_rules import CallRules, Rule
from mesh.kubernetes.resources.cluster import objects_at, values_at


def denial_advice(rule: DecidingRule, service: Key, pod: Pod | None, source: str, rules: CallRules) -> tuple[str, str]:
    """Return the cause and the fix for the namespace of a Service, of which `pod` is an instance.

    `source` is the caller as an item of a ServiceIntentions, or "" outside the mesh. A sidecar belongs to a team, so
    the policy that it names is shown only if that exists.
    """

    def names(found: list[Rule]) -> str:
        return rules.listed(found, service.namespace)

    policies = rules.selecting("AuthorizationPolicy", pod) if pod else []
    policies = [policy for policy in policies if policy.resource.spec.get("action") != "AUDIT"]
    allowing = [policy for policy in policies if policy.resource.spec.get("action", "ALLOW") == "ALLOW"]
    intentions = rules.intentions(service)
    allow = f"allow {source} in {names(intentions) or 'a ServiceIntentions for this Service'}"
    named = [policy for policy in policies if policy.resource.key.name == rule.policy]
    deciding = named or {"allow-policies": allowing, "": policies}.get(rule.kind, [])
    if pod and not rule.needs_http and (for_jwt := _jwt_advice(deciding, pod, rules, is_certain=bool(rule.kind))):
        return for_jwt
    if not source:
        cause = f"{names(policies) or 'the mesh'} does not allow callers without an identity"
        return cause, "add the callers to the mesh, or allow them in an AuthorizationPolicy"
    if named:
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


def _jwt_advice(policies: list[Rule], pod: Pod, rules: CallRules, *, is_certain: bool) -> tuple[str, str] | None:
    """Return the advice if some of the deciding policies require a JWT. It keeps that requirement."""
    requiring = [policy for policy in policies if any(_jwt_requirements(policy))]
    if not requiring:
        return None
    namespace = pod.key.namespace
    cause = f"{rules.listed(requiring, namespace)} requires a JWT"
    if verifying := rules.selecting("RequestAuthentication", pod):
        cause = f"{cause} with certain claims"
        fix = f"have them send a JWT that {rules.listed(verifying, namespace)} verifies, with the claims of that policy"
    elif any(one.resource.spec.get("action") == "CUSTOM" for one in rules.selecting("AuthorizationPolicy", pod)):
        return None  # a login provider may supply the claims
    else:
        cause = f"{cause}, but no RequestAuthentication selects its pods, so no JWT is verified"
        fix = "apply a RequestAuthentication with the same selector and the JWTs' issuer"
    if not all(required for policy in policies for required in _jwt_requirements(policy)):
        cause = f"{cause}, and they may also fail a rule of {rules.listed(policies, namespace)} that needs no JWT"
        fix = f"{fix}; if they need no JWT, change only a rule that requires none"
    return (cause if is_certain else f"{cause} (or else no intention allows them)"), fix


def _jwt_requirements(policy: Rule) -> list[bool]:
    """Return for each rule of a policy whether it turns away calls for the lack of a JWT or of a claim."""
    denies = policy.resource.spec.get("action") == "DENY"
    principals, values = ("notRequestPrincipals", "notValues") if denies else ("requestPrincipals", "values")

    def requires(rule: Json) -> bool:
        claims = (one for one in objects_at(rule, "when") if str(one.get("key")).startswith("request.auth."))
        return any(values_at(rule, f"from.source.{principals}")) or any(claim.get(values) for claim in claims)

    return [requires(rule) for rule in objects_at(policy.resource.spec, "rules")]
