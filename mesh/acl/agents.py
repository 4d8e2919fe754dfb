"""The permissions of an agent that has no ACL token: it may manage its own node and read the data for sidecars."""

import json
import re
from functools import lru_cache
from typing import Final

from mesh.acl.authorizer import Access, AclAuthorizer
from mesh.errors import PermissionDenied
from mesh.model.security.acl import Resource, Rule
from mesh.names import fold

ANY_NODE: Final = "*"
"""The node name of an agent that presented no certificate, and so could be any node."""
REMOTE_DATACENTER: Final = "another datacenter"
"""The node name for agents of a remote datacenter. It matches no local node."""

# The KV prefix of `mesh exec`: `_rexec/SESSION/job` holds the job, `_rexec/SESSION/NODE/...` the results.
COMMANDS: Final = "_rexec"
_COMMAND_RESULT: Final = re.compile(rf"{COMMANDS}/[^/]+/([^/]+)/(?:ack|exit|out/[0-9a-f]+)")

_READ_ACL: Final = Rule("acl", "", is_prefix=True, level="read")  # to authorize its own callers; excludes secrets
_READS: Final = (
    Rule("node", "", is_prefix=True, level="read"),
    Rule("service", "", is_prefix=True, level="read"),
    Rule("query", "", is_prefix=True, level="read"),
    Rule("mesh", "", is_prefix=True, level="read"),
    Rule("operator", "", is_prefix=True, level="read"),
    _READ_ACL,
    Rule("key", f"{COMMANDS}/", is_prefix=True, level="read"),
)


class AgentAuthorizer(AclAuthorizer):
    """The permissions of an agent that acts on its own behalf, without a token.

    The agent may also update and remove services that are already registered on its node.
    """

    __slots__ = ("node",)

    def __init__(self, node: str) -> None:
        """Create the permissions for the agent of `node`. The name is `*` if the agent presented no certificate."""
        own = (
            Rule("node", "" if node == ANY_NODE else node, is_prefix=node == ANY_NODE, level="write"),
            Rule("session", "" if node == ANY_NODE else node, is_prefix=node == ANY_NODE, level="write"),
        )
        super().__init__((*_READS[node == ANY_NODE :], *own), accessor=f"agent of node {node}")
        self.node = fold(node)

    def allows(self, resource: Resource, access: Access, name: str = "") -> bool:
        """Return whether the agent has `access` to the named resource.

        The only KV keys that an agent may write are those for its own `mesh exec` results, so it cannot submit a job.
        """
        if resource == "key" and access == "write":
            result = _COMMAND_RESULT.fullmatch(name)
            return result is not None and self.is_of(result[1])
        return super().allows(resource, access, name)

    def denial(
        self, resource: Resource, access: Access, name: str = "", *, is_prefix: bool = False, suggests: bool = True
    ) -> PermissionDenied:
        """Return the PermissionDenied error for a permission that the agent lacks.

        If the permission is on a service, the message advises registering that service with an ACL token.
        """
        names = f"{'the prefix ' if is_prefix else ''}{json.dumps(name, ensure_ascii=False)}"
        what = f"{resource}:{access}" + (f" on {names}" if name else "")
        hint = ""
        if resource == "service":
            hint = (
                ". Register it with a token that has this permission: in the request, as `token` in its definition, or "
                "as acl.tokens.config_file_service_registration"
            )
        return PermissionDenied(f"Permission denied: an agent without a token lacks {what}{hint}")

    def is_of(self, node: str) -> bool:
        """Return whether this agent may act for `node`: its own node, or any node if the agent's node is unknown."""
        return self.node in (ANY_NODE, fold(node))


class UnenforcedAgentAuthorizer(AgentAuthorizer):
    """The permissions of an agent without a token while ACLs are in `warn` mode (recorded, but not enforced).

    The agent may do everything except acl:write, because a token created now would remain valid in `deny` mode.
    """

    __slots__ = ()

    def __init__(self, node: str) -> None:
        """Create the permissions for the agent of `node`. The name is `*` if the agent presented no certificate."""
        AclAuthorizer.__init__(self, (_READ_ACL,), accessor=f"agent of node {node}", default="allow")
        self.node = fold(node)

    allows = AclAuthorizer.allows


_AGENTS_CACHED: Final = 16_384  # a leader authorizes all agents in turn, so a smaller cache would never hit
agent_authorizer = lru_cache(maxsize=_AGENTS_CACHED)(AgentAuthorizer)
unenforced_agent_authorizer = lru_cache(maxsize=_AGENTS_CACHED)(UnenforcedAgentAuthorizer)


def is_agent_of(authorizer: AclAuthorizer, node: str) -> bool:
    """Return whether the caller is the agent of `node`."""
    return isinstance(authorizer, AgentAuthorizer) and authorizer.is_of(node)


def may_be_server(authorizer: AclAuthorizer) -> bool:
    """Return whether the caller could be a server, that is, an agent whose permissions are not tied to one node."""
    return isinstance(authorizer, AgentAuthorizer) and authorizer.node == ANY_NODE
