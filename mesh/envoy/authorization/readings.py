"""The readings of a path (`mesh.http.readings`) as metadata, which a Lua script stores and RBAC tests.

A path with a dot segment or with more readings than there are keys is unknown. So is any path before the script has
arrived. It is then denied wherever a condition on paths might decide.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from mesh.envoy.authorization.claims import has_metadata
from mesh.envoy.authorization.logic import Condition, negation, regex
from mesh.envoy.resources import Json
from mesh.http.readings import AMBIGUOUS, HIDDEN_TRAVERSAL

PathTest = Callable[[Json, bool], Condition]  # takes a `StringMatcher`, and whether the test is broad

READINGS: Final = "mesh.path_readings"  # the metadata for the request's own path
ESCAPED_BY_ENVOY: Final = {f"%{ord(one):X}": one for one in '"<>^`{|}'}
_KEYS: Final = ("1", "2", "3", "4")  # the first has the path itself

_CHARACTERS: Final = ", ".join(f"[{json.dumps(key)}] = {json.dumps(one)}" for key, one in ESCAPED_BY_ENVOY.items())
LUA_FUNCTIONS: Final = """\
local characters, slashes = {CHARACTERS}, {["%2F"] = "/", ["%5C"] = "/"}
local steps = {{";[^/]*", ""}, {"%%%x%x", slashes}, {";[^/]*", ""}, {"//+", "/"}, {"%%%x%x", characters}}
local function has_dots(path)
  local plain = path:gsub("%%%x%x", slashes):gsub("%%%x%x", {["%2E"] = ".", ["%3B"] = ";"})
  return (plain .. "/"):find("/%.%.?[/;]")
end
local function store_readings(handle, namespace, path)
  local found, seen = {path}, {[path] = true}
  for _, step in ipairs(steps) do
    for at = 1, #found do
      local other = found[at]:gsub(step[1], step[2])
      if not seen[other] then seen[other], found[#found + 1] = true, other end
    end
  end
  if #found > KEYS or has_dots(path) then return end
  for at, other in ipairs(found) do handle:streamInfo():dynamicMetadata():set(namespace, tostring(at), other) end
end
""".replace("CHARACTERS", _CHARACTERS).replace("KEYS", str(len(_KEYS)))


def is_ambiguous() -> Condition:
    """Return the condition that a request's path has other readings."""
    return {"url_path": {"path": regex(f"(?i).*(?:{AMBIGUOUS}|{HIDDEN_TRAVERSAL}).*")}}


def stored_readings(namespace: str, *, with_own: bool) -> Iterator[tuple[Condition, PathTest]]:
    """Yield the condition that each reading exists, and the test of it. The last stands for an unknown path."""
    for key in _KEYS if with_own else _KEYS[1:]:
        yield has_metadata(namespace, (key,), {"present_match": True}), partial(_test, namespace, key)
    yield negation(has_metadata(namespace, _KEYS[:1], {"present_match": True})), lambda _matcher, broad: broad


def _test(namespace: str, key: str, matcher: Json, _broad: object) -> Condition:
    return has_metadata(namespace, (key,), {"string_match": matcher})
