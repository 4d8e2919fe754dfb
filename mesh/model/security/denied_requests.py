"""The report of a service whose requests to an agent's API keep being denied."""

import shlex
from typing import Final, Literal, get_args

import msgspec

REGISTRATION_PERMISSION: Final = "service:write"

Severity = Literal["failure", "warning", "hint"]
SEVERITIES: Final = get_args(Severity)  # worst first


class DeniedRequests(msgspec.Struct, frozen=True, kw_only=True):
    """A series of denied requests with one ACL token. `permission` is empty if the token no longer exists."""

    service: str
    node: str = ""
    accessor: str
    permission: str = ""
    count: int
    seconds: float  # from the first request to the latest

    @property
    def severity(self) -> Severity:
        """A missing permission is only a hint, unless it prevents registration: libraries also try optional reads."""
        if not self.permission:
            return "failure"
        return "warning" if self.permission == REGISTRATION_PERMISSION else "hint"

    @property
    def text(self) -> str:
        cause = f"lacks {self.permission}" if self.permission else "was deleted or has expired"
        denied = f"the agent on {self.node} has denied {self.count} of its requests in {self.seconds:.0f} s"
        return f"{denied}, because its ACL token {self.accessor} {cause}"

    @property
    def fix(self) -> str:
        if self.permission:
            command = f"mesh acl grant {shlex.quote(self.accessor)} {self.permission}"
            return f"if it needs those requests, run `{command}` on a server, with the name from its error message"
        create = f"on {self.node}, create a token with `mesh service token {shlex.quote(self.service)}`"
        return f"{create}, and restart the application with it; or stop the program that still sends the old token"
