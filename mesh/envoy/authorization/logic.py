"""Boolean expressions over RBAC principals, which can test the caller, its address, the request and its claims."""

from collections.abc import Collection, Iterable
from itertools import groupby

from mesh.envoy.resources import Json

Condition = Json | bool  # a `Principal`, or a result that is known when rendering


def all_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that every one of `conditions` matches."""
    return _join_conditions(conditions, "and_ids", neutral=True)


def any_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that at least one of `conditions` matches."""
    return _join_conditions(conditions, "or_ids", neutral=False)


def negation(condition: Condition) -> Condition:
    """Return the opposite condition."""
    if isinstance(condition, bool):
        return not condition
    opposite: Json = condition.get("not_id") or {"not_id": condition}
    return opposite


def negated_if(condition: Condition, *, negated: bool) -> Condition:
    """Return the condition, or its opposite if `negated`."""
    return negation(condition) if negated else condition


def if_else(test: Condition, then: Condition, otherwise: Condition) -> Condition:
    """Return the condition that is `then` where `test` matches, and `otherwise` elsewhere."""
    if then == otherwise:
        return then
    return any_of((all_of((test, then)), all_of((negation(test), otherwise))))


def regex(pattern: str) -> Json:
    """Return a `StringMatcher` for an RE2 pattern, which must match the whole string."""
    return {"safe_regex": {"regex": pattern}}


def literal(text: str) -> str:
    """Return the RE2 pattern for a string. RE2 rejects some of the escapes that `re.escape` writes."""
    return "".join(f"\\{one}" if one in r"\.+*?()|[]{}^$" else one for one in text)


def all_but(names: Collection[str]) -> str:
    """Return a pattern for all strings but the sorted `names`. RE2 has no negation, so it follows their trie."""
    rests = {first: [one[1:] for one in group] for first, group in groupby(filter(None, names), lambda one: one[0])}
    if not rests:
        return ".+" if names else ".*"
    other = "[^" + "".join(f"\\x{ord(one):02x}" for one in rests) + "/].*"
    ways = [other, *(f"{literal(first)}(?:{all_but(rest)})" for first, rest in rests.items())]
    return "|".join(ways if "" in names else [*ways, ""])


def split_wildcard(value: str) -> tuple[str, str]:
    """Return the kind of `StringMatcher` and the text of a policy's value: `abc`, `abc*` or `*abc`."""
    if value.startswith("*"):
        return "suffix", value[1:]
    return ("prefix", value[:-1]) if value.endswith("*") else ("exact", value)


def enclosing_pattern(kind: str, pattern: str, anything: str = ".*") -> str:
    """Return the pattern for strings that equal `pattern`, or have it as their `prefix` or `suffix`, or contain it."""
    before = anything if kind in ("suffix", "contains") else ""
    after = anything if kind in ("prefix", "contains") else ""
    return f"{before}{pattern}{after}"


def _join_conditions(conditions: Iterable[Condition], operator: str, *, neutral: bool) -> Condition:
    parts: list[Json] = []
    for one in conditions:
        if isinstance(one, bool):
            if one != neutral:
                return one
        else:
            parts += one[operator]["ids"] if operator in one else (one,)  # protobuf limits the depth of a message
    if len(parts) > 1:
        return {operator: {"ids": parts}}
    return parts[0] if parts else neutral
