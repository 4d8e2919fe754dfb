"""The effect of rejected ACL objects on logins.

A login skips a binding rule whose role or policy is missing, and gets the grants of the other rules. The missing object
may deny, so that login can have more permissions than in Consul.
"""

import re
from collections.abc import Collection, Iterable
from typing import Final

from mesh.migrate.consul.items import Item

BOUND_KINDS: Final = ("policy", "role")
_VARIABLE: Final = re.compile(r"\$\{[^{}]*\}")


def may_restrict_logins(item: Item) -> bool:
    """Return whether the item is a binding rule for a role or policy, or one that cannot be read."""
    return item.kind == "binding-rule" and (bool(item.problem) or item.body.get("BindType") in BOUND_KINDS)


def unsafe_methods(rules: Iterable[Item], rejected: Collection[Item]) -> dict[str, str]:
    """Return the auth methods with a rule that can bind a rejected role or policy, and the reason for each."""
    found = {}
    for rule in rules:
        if lost := next((one for one in rejected if _can_bind(rule, one)), None):
            method, name = rule.body.get("AuthMethod", ""), lost.body.get("Name", lost.name)
            found[method] = f"a login with the auth method {method} can need the rejected {lost.kind} {name}"
    return found


def _can_bind(rule: Item, target: Item) -> bool:
    """Compare only the text around the variables of a BindName. An unreadable target may have any name."""
    if rule.body.get("BindType") != target.kind:
        return False
    parts, name = _VARIABLE.split(rule.body.get("BindName", "").lower()), target.body.get("Name", "").lower()
    return not name or (name == parts[0] if len(parts) == 1 else name.startswith(parts[0]) and name.endswith(parts[-1]))
