"""Error codes for messages that arrive without one. No other module may interpret the text of a message.

Consul and memberlist's protocol send no codes. The patterns match their texts, and must not follow Mesh's own.
"""

import re
from typing import TYPE_CHECKING, Final

from mesh.diagnosis.causes import Cause
from mesh.errors import CODE_HEADER, POSITION_HEADER, Code, Position

if TYPE_CHECKING:
    import httpx

    from agent.system.net.blocking_http import Response

# The first match wins. The patterns are compiled on first use, since most commands see no error.
_PATTERNS: Final = {
    Code.NO_SERVERS: "No known Consul servers",
    Code.ACL_BOOTSTRAPPED: "ACL bootstrap no longer allowed",
    Code.ACL_NOT_BOOTSTRAPPED: "must be bootstrapped",
    Code.PERMISSION_DENIED: '(^|"|call: )Permission denied',  # an OS error has these words after a path or a number
    Code.ACL_OBJECT_NOT_FOUND: "(does not exist|to delete): ACL not found",
    Code.ACL_LINK_NOT_FOUND: "No such ACL",
    Code.AUTH_METHOD_NOT_FOUND: 'auth method ("|with name)',
    Code.UNKNOWN_TOKEN: "ACL not found",
    Code.ACL_DISABLED: "ACL support disabled",
    Code.CONNECT_DISABLED: "Connect must be enabled",
    Code.GOSSIP_NOT_ENCRYPTED: "encryption not enabled",
    Code.ENTRY_NOT_FOUND: "Config entry not found",
    Code.INVALID_SESSION: "invalid session",
    Code.UNKNOWN_ENDPOINT: "not a recognized HTTP API endpoint",
    Code.SERVICE_NOT_FOUND: "Unknown service ID",
    Code.UNKNOWN_KIND: "invalid config entry kind",
    Code.INTENTION_NOT_FOUND: "non-existent intention",
    Code.QUERY_NOT_FOUND: "non-existent prepared query",
    Code.NODE_NOT_FOUND: "No node found with name",
    Code.RAFT_PEER_NOT_FOUND: "in the Raft configuration",
    Code.UNKNOWN_FIELD: "json: unknown field",
    Code.ALREADY_EXISTS: "duplicate intention|already exists",
    Code.TOO_MANY_CONNECTIONS: "too many concurrent connections",
    Code.NO_LEADER: "No cluster leader",
    Code.OUTCOME_UNKNOWN: "leadership lost",
    Code.ENTERPRISE_ONLY: "(?i)enterprise",
    Code.UNREACHABLE: "rpc error",
}


def code_of_text(text: str) -> Code:
    """Return the code of an error message that came without one."""
    return next((code for code, pattern in _PATTERNS.items() if re.search(pattern, text)), Code.OTHER)


def code_of_response(response: Response | httpx.Response, path: str) -> str:
    """Return the code of an HTTP error response. A later release may send a code that `Code` lacks."""
    if CODE_HEADER in response.headers:
        return response.headers[CODE_HEADER]
    # This endpoint calls the servers only to resolve the token. JSON or HTML comes from another program.
    is_own = response.status_code >= 500 and path == "/v1/agent/self"
    is_outage = is_own and re.match(r"(?is)(?![{\[<]).*(server|leader|rpc)", response.text)
    code = code_of_text(response.text)
    return Code.UNREACHABLE if is_outage and code == Code.OTHER else code


def position_of_response(response: Response) -> Position | None:
    """Return the position in the request body that an HTTP error response is about, if it has one."""
    found = re.fullmatch("([0-9]{1,9}):([0-9]{1,9})", response.headers.get(POSITION_HEADER, ""))
    return Position(int(found[1]), int(found[2])) if found else None


def missing_permission(text: str) -> str:
    """Return the permission that Consul's text for a denied request names, such as `node:read`, or ""."""
    found = re.search(r"lacks permission '([\w:-]+)'", text)
    return found[1] if found else ""


def cause_of_join_rejection(text: str) -> Cause:
    """Return the cause of a gossip error message from memberlist or Consul."""
    if re.search("decrypt|encrypt", text):
        return Cause.GOSSIP_KEY
    return Cause.WRONG_DATACENTER if "wrong datacenter" in text else Cause.JOIN_REJECTED
