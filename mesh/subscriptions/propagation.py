"""The wait until proxies enforce every write that was committed before the wait began.

1. Each server catches up with the leader, publishes the changes, and takes a new *mark*: a number that it counts up.
2. The server sends the mark on each stream that has had an update since its last report. The other agents are not
   concerned, and get no message.
3. An agent loads what the updates require, configures its proxies, waits for their acknowledgements, and sends a
   `Report` with the mark.

While nobody waits, the only cost is one flag for each stream. The drivers are `agent.server.propagation` and
`agent.host.propagation`.
"""

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import PermissionDenied
from mesh.model.security.acl import Resource
from mesh.subscriptions.messages import ProxyFault, Report

WAIT_S: Final = 10.0  # by default; enough for an election, or for a host's first worker to start
WAIT_S_MAX: Final = 300.0
FAULTS_MAX: Final = 20  # that one host reports
_WRITES_TO_TRAFFIC: Final[tuple[Resource, ...]] = ("service", "intention", "node", "mesh", "operator", "peering", "acl")

HostState = Literal["lagging", "rejected", "down"]


class UnconfirmedHost(msgspec.Struct, frozen=True, kw_only=True):
    """A host whose proxies are not known to enforce the writes."""

    node: str
    state: HostState
    faults: tuple[ProxyFault, ...] = ()


class Propagation(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a wait. It `is_complete` if all hosts have confirmed, apart from those that are down."""

    is_complete: bool = False  # set by `visible_to`
    hosts: tuple[UnconfirmedHost, ...] = ()
    is_filtered: bool = False  # a host that counts, or that is down, is hidden from the caller
    has_other_callers: bool = False  # remote clusters or users, which are not asked

    def visible_to(self, authorizer: AclAuthorizer) -> Propagation:
        """Return the result without the nodes and the services that the caller may not read.

        The faults of such services do not count, unless the caller may write settings that apply to all services.
        """
        hosts, counted, authorizer = [], [], authorizer.unrecorded
        for host in self.hosts:
            faults = tuple(one for one in host.faults if authorizer.allows("service", "read", one.service))
            is_hidden = bool(host.faults) and not faults
            if not is_hidden or authorizer.actual.allows("mesh", "write"):
                counted.append(host.state)
            if not is_hidden and authorizer.allows("node", "read", host.node):
                hosts.append(replace(host, faults=faults))
        return replace(
            self, is_complete={*counted} <= {"down"}, hosts=tuple(hosts), is_filtered=len(hosts) < len(counted)
        )


def require_writer(authorizer: AclAuthorizer) -> None:
    """Raise PermissionDenied unless the caller could have changed traffic, since a wait causes work on other hosts."""
    if not any(authorizer.unrecorded.allows_any(resource, "write") for resource in _WRITES_TO_TRAFFIC):
        raise PermissionDenied(
            "Permission denied: waiting for proxies needs a write permission, such as 'service:write' on any service"
        )


class Confirmation:
    """A server's record of one stream: the latest mark that its agent has confirmed, with the faults of its proxies."""

    __slots__ = ("_asked", "confirmed", "faults", "has_updates")

    def __init__(self) -> None:
        self.has_updates = True
        self.confirmed = self._asked = 0
        self.faults: tuple[ProxyFault, ...] = ()

    def ask(self, mark: int) -> bool:
        """Request the confirmation of a mark. Return True if the mark must be sent to the agent for that."""
        if mark <= self._asked:
            return False
        if self.confirmed == self._asked and not self.has_updates:
            self.confirmed = mark
        self._asked, self.has_updates = mark, False
        return self.confirmed < mark

    def receive(self, report: Report) -> None:
        """Record the agent's report."""
        if report.mark:
            self.confirmed, self.faults = min(report.mark, self._asked), report.faults[:FAULTS_MAX]
        else:
            self._asked = self.confirmed
        self.has_updates |= report.has_other_sources or bool(report.faults) or not report.mark
