"""Error codes for messages that arrive without one. No other module may interpret the text of a message.

Consul and agents before 0.4.0 send no codes. Neither do memberlist's protocol, nor the results of writes from servers
before 0.7.0. The patterns match those texts, so they must not follow a later rewording.

`cause_of` does the same for the problems that agents before 0.5.0 report without a `Cause`. Never add a pattern.
"""

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from mesh.causes import Cause
from mesh.errors import CODE_HEADER, POSITION_HEADER, Code, Position

if TYPE_CHECKING:
    import httpx

CONNECT_DISABLED: Final = "Connect must be enabled"
NOT_UPDATABLE: Final = "the stored object must be deleted first"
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
    Code.CONNECT_DISABLED: CONNECT_DISABLED,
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
    Code.NOT_UPDATABLE: f"^{NOT_UPDATABLE}",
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


def code_of_response(response: "httpx.Response") -> str:
    """Return the code of an HTTP error response. A later release may send a code that `Code` lacks."""
    if CODE_HEADER in response.headers:
        return response.headers[CODE_HEADER]
    # This endpoint calls the servers only to resolve the token. JSON or HTML comes from another program.
    is_own = response.is_server_error and response.url.path == "/v1/agent/self"
    is_outage = is_own and re.match(r"(?is)(?![{\[<]).*(server|leader|rpc)", response.text)
    code = code_of_text(response.text)
    return Code.UNREACHABLE if is_outage and code == Code.OTHER else code


def position_of_response(response: "httpx.Response") -> Position | None:
    """Return the position in the request body that an HTTP error response is about, if it has one."""
    if CODE_HEADER in response.headers:
        found = re.fullmatch("([0-9]{1,9}):([0-9]{1,9})", response.headers.get(POSITION_HEADER, ""))
    else:
        found = re.fullmatch("line ([0-9]{1,9}) column (1): .*", response.text.strip())
    return Position(int(found[1]), int(found[2])) if found else None


def missing_permission(text: str) -> str:
    """Return the permission that Consul's text for a denied request names, such as `node:read`, or ""."""
    found = re.search(r"lacks permission '([\w:-]+)'", text)
    return found[1] if found else ""


def retry_after_s(text: str) -> int | None:
    """Return the delay in the message of an OverBudget error, or None for any other message."""
    found = re.fullmatch("the agent is overloaded and .*; retry in ([0-9]{1,4}) s", text)
    return int(found[1]) if found else None


def failing_check_in(why: str) -> tuple[str, str]:
    """Return the name and the node of the check in an older agent's reason for a service's health, or empty strings."""
    found = re.match(r"[^']*check '(.*?)' on ([^\s:]+)", why)
    return (found[1], found[2]) if found else ("", "")


def query_rejection(reason: str, code: str = "") -> str:
    """Return Consul's message for a rejected prepared query. The `reason` is read only if no `code` came with it."""
    if code:
        is_early, is_template = code in (Code.INVALID_QUERY, Code.QUERY_NOT_FOUND), code == Code.INVALID_TEMPLATE
    else:
        is_early = reason.startswith(("Invalid prepared query", "Cannot modify"))
        is_template = reason.startswith("Bad ")
    if is_early:  # Consul detects these before the Raft write
        return reason
    return f"raft apply failed: {'failed compiling template: ' if is_template else ''}{reason}"


def cause_of_join_rejection(text: str) -> Cause:
    """Return the cause of a gossip error message from memberlist or Consul."""
    if re.search("decrypt|encrypt", text):
        return Cause.GOSSIP_KEY
    return Cause.WRONG_DATACENTER if "wrong datacenter" in text else Cause.JOIN_REJECTED


# The problems of agents before 0.5.0, and the rejections of Consul's gossip.
_CAUSE_PATTERNS: Final = {
    Cause.PORT_IN_USE: "already in use",
    Cause.ENVOY_REJECTED: "^Envoy rejected|is not sent to Envoy",
    Cause.ENVOY_DENIED: "its ACL token is denied",
    Cause.NO_ENVOY: "no Envoy is connected",
    Cause.SEVERAL_ENVOYS: "Envoys are connected",
    Cause.CERTIFICATE_DENIED: "the CA does not issue",
    Cause.REMOTE_UPSTREAM: r"^upstream (\S+): \S+ in \S+ (?:is unreachable|uses its last known|has no known)",
    Cause.NO_VIRTUAL_IP: "get a virtual IP on this host",
    Cause.STARTING: "not running yet",
    Cause.GOSSIP_KEY: "decrypt|encrypt",
    Cause.WRONG_DATACENTER: "wrong datacenter",
    Cause.WAN_PORT: "WAN pool",
    Cause.EARLIER_RELEASE: "earlier release",
    Cause.SPLIT_DATACENTER: "different clusters",
    Cause.NO_EFFECT: "no effect",
}
JOIN_CAUSES: Final = (Cause.GOSSIP_KEY, Cause.WRONG_DATACENTER, Cause.WAN_PORT, Cause.JOIN_REJECTED)


def cause_of(text: str, candidates: Iterable[Cause], *, sent: str = "") -> Cause | None:
    """Return the candidate that is a problem's cause. Its text is read only if no cause was `sent` with it."""
    if sent:
        return next((one for one in candidates if one == sent), None)
    return next((one for one in candidates if one in _CAUSE_PATTERNS and re.search(_CAUSE_PATTERNS[one], text)), None)


def name_in(text: str, cause: Cause) -> str:
    """Return the upstream that an older agent's problem with this cause is about, or "" if it has another cause."""
    found = re.search(_CAUSE_PATTERNS[cause], text)
    return found[1] if found else ""
