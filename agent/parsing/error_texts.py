"""Error codes for messages that arrive without one. No other module may interpret the text of a message.

Consul and agents before 0.4.0 send no codes. Neither do memberlist's protocol and the results of the Raft log, whose
formats are fixed. The patterns match those texts, so they must not follow a later rewording.
"""

import re
from collections.abc import Mapping
from typing import Final

from mesh.errors import CODE_HEADER, POSITION_HEADER, Code, Position

# The first match wins. The patterns are compiled on first use, since most commands see no error.
_PATTERNS: Final = {
    Code.SERVER_TOO_OLD: "runs an older version of mesh, which does not know this",
    Code.NO_SERVERS: "No known Consul servers",
    Code.ACL_MODE_UNKNOWN: "no server has said yet",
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
    Code.JOIN_REJECTED: "the peer refused",
    Code.JOIN_FAILED: "could be joined",
    Code.ENTRY_NOT_FOUND: "Config entry not found",
    Code.INVALID_SESSION: "invalid session",
    Code.UNKNOWN_ENDPOINT: "not a recognized HTTP API endpoint",
    Code.SERVICE_NOT_FOUND: "Unknown service ID",
    Code.UNKNOWN_KIND: "invalid config entry kind",
    Code.RESOURCE_NOT_FOUND: "there is no resource",
    Code.INTENTION_NOT_FOUND: "non-existent intention",
    Code.QUERY_NOT_FOUND: "non-existent prepared query",
    Code.NODE_NOT_FOUND: "No node found with name",
    Code.RAFT_PEER_NOT_FOUND: "in the Raft configuration",
    Code.NO_OTHER_VOTER: "no other voter",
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


def code_of_response(headers: Mapping[str, str], text: str) -> str:
    """Return the code of an HTTP error response. A later release may send a code that `Code` lacks."""
    return headers.get(CODE_HEADER) or code_of_text(text)


def position_of_response(headers: Mapping[str, str], text: str) -> Position | None:
    """Return the position in the request body that an HTTP error response is about, if it has one."""
    if CODE_HEADER in headers:
        found = re.fullmatch("([0-9]{1,9}):([0-9]{1,9})", headers.get(POSITION_HEADER, ""))
    else:
        found = re.fullmatch("line ([0-9]{1,9}) column (1): .*", text)
    return Position(int(found[1]), int(found[2])) if found else None


def is_about_servers(text: str) -> bool:
    """Return whether a message without a code is an agent's report of a failed call to its servers."""
    return re.match(r"(?is)(?![{\[<]).*(server|leader|rpc)", text) is not None


def missing_permission(text: str) -> str:
    """Return the permission that Consul's text for a denied request names, such as `node:read`, or ""."""
    found = re.search(r"lacks permission '([\w:-]+)'", text)
    return found[1] if found else ""


def retry_after_s(text: str) -> int | None:
    """Return the delay in the message of an OverBudget error, or None for any other message."""
    found = re.fullmatch("the agent is overloaded and .*; retry in ([0-9]{1,4}) s", text)
    return int(found[1]) if found else None
