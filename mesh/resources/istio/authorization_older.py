"""The form of an AuthorizationPolicy that is stored for agents that identify callers only by service name.

Such an agent would replace a policy that it cannot read with an empty ALLOW, and so lose every DENY rule in it. It gets
the policy without the conditions that it does not know, changed so that no additional request passes: in an ALLOW they
match no caller, and in a DENY every caller.
"""

from collections.abc import Mapping
from typing import Any, TypeAlias

from mesh.model.intention import WILDCARD
from mesh.resources.istio.authorization_principals import NAMED

_Object: TypeAlias = Mapping[str, Any]


def older_spec(spec: _Object) -> dict[str, object] | None:
    """Return the spec for older agents, or None if they can read the callers in this one."""
    is_allow = spec.get("action") != "DENY"
    try:
        rules = list(spec.get("rules") or ())
        older = [_rule(rule, is_allow=is_allow) for rule in rules]
    except (AttributeError, KeyError, TypeError):
        return None  # it does not pass the schema of any release
    if all(one is rule for one, rule in zip(older, rules, strict=True)):
        return None
    return {**spec, "rules": [rule for rule in older if rule is not None]}


def _rule(rule: _Object, *, is_allow: bool) -> _Object | None:
    """Return the rule itself if it needs no change, and None if it must not match."""
    given, conditions = [entry["source"] for entry in rule.get("from") or ()], rule.get("when") or ()
    sources = [_source(source, is_allow=is_allow) for source in given]
    when = [condition for condition in conditions if not condition["key"].startswith(("source.", "remote."))]
    if sources == given and len(when) == len(conditions):
        return rule
    if is_allow:
        sources = [source for source in sources if source]
        if len(when) < len(conditions) or not sources:
            return None
    elif not all(sources):
        sources = []  # one entry that matches every caller makes the others redundant
    parts = {"from": [{"source": source} for source in sources], "to": rule.get("to"), "when": when}
    return {name: entries for name, entries in parts.items() if entries}


def _source(source: _Object, *, is_allow: bool) -> _Object:
    """Return the fields that older agents can read. The result is empty if the entry cannot be kept."""
    older = {field: values for field, values in source.items() if not field.endswith("pBlocks")}
    if is_allow and len(older) < len(source):
        return {}
    for field in ("namespaces", "notNamespaces", "principals", "notPrincipals"):
        values = source.get(field) or ()
        known = [one for one in values if field.endswith("rincipals") and (one == WILDCARD or NAMED.fullmatch(one))]
        if field.endswith("amespaces") and not values:
            older.pop(field, None)
        elif len(known) == len(values):
            continue
        elif known and is_allow != field.startswith("not"):
            older[field] = known  # fewer callers allowed, or fewer exceptions from a denial
        elif is_allow:
            return {}
        else:
            del older[field]
    return older
