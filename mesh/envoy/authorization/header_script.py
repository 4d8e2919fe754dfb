"""The Lua script that runs before RBAC, and stores in metadata what RBAC cannot find out about a request.

Envoy has no filter that detects a repeated header, or that treats `_` in a name as `-` as many applications do. It also
normalizes a path differently: it keeps the case of an escape, and escapes `ESCAPED_BY_ENVOY`, so that `|` and `%7C`
become the same. The script stores both spellings that a worker might have seen.
"""

import json
from collections.abc import Iterable
from typing import Final

from mesh.envoy.authorization.readings import LUA_FUNCTIONS, READINGS
from mesh.envoy.resources import Json

REPEATED: Final = "mesh.repeated_headers"  # the metadata with the name of each repeated header
SPELLED: Final = "mesh.path_spellings"  # the metadata of a path that has escapes; none if an escape is invalid
PATH_SPELLINGS: Final = ("escaped_path", "bare_path")
TARGET_SPELLINGS: Final = ("escaped_target", "bare_target")  # with the query

_SCRIPT: Final = """\
local reserved = {RESERVED}
function envoy_on_request(handle)
  local headers, seen = handle:headers(), {}
  for name in pairs(headers) do
    if seen[name] then handle:streamInfo():dynamicMetadata():set("REPEATED", name, true) end
    seen[name] = true
  end
  for name in pairs(seen) do
    if reserved[name] or reserved[(name:gsub("_", "-"))] then headers:remove(name) end
  end
COOKIES  local path, query = (headers:get(":path") or ""):match("^([^?]*)(.*)$")
  if path:find("[%%;]") or path:find("//", 1, true) then
    store_readings(handle, "READINGS", (path:gsub("%%%x%x", string.upper)))
  end
  if path:find("%", 1, true) and not path:gsub("%%%x%x", ""):find("%", 1, true) then
    local metadata, escaped = handle:streamInfo():dynamicMetadata(), path:gsub("%%%x%x", string.upper)
    for kind, spelling in pairs({escaped = escaped, bare = (escaped:gsub("%%%x%x", characters))}) do
      metadata:set("SPELLED", kind .. "_path", spelling)
      metadata:set("SPELLED", kind .. "_target", spelling .. query)
    end
  end
end
"""
_LOGIN_COOKIES: Final = """\
  local kept, has_own = {}, false
  for name, value in pairs(headers) do
    for cookie in (name == "cookie" and value or ""):gmatch("[^;%s][^;]*") do
      if cookie:gsub("^__Host%-", ""):find("^mesh%-login%.") then has_own = true else kept[#kept + 1] = cookie end
    end
  end
  if has_own then
    headers:remove("cookie")
    if #kept > 0 then headers:add("cookie", table.concat(kept, "; ")) end
  end
"""


def header_script(reserved: Iterable[str], *, has_login: bool = False) -> Json:
    """Return the script. It also removes the `reserved` headers, which carry claims, and the cookies of logins."""
    script = _SCRIPT.replace("REPEATED", REPEATED).replace("SPELLED", SPELLED).replace("READINGS", READINGS)
    script = script.replace("COOKIES", _LOGIN_COOKIES if has_login else "")
    names = ", ".join(f"[{json.dumps(name)}] = true" for name in sorted(reserved))
    return {"inline_string": LUA_FUNCTIONS + script.replace("RESERVED", names)}
