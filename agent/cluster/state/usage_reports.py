"""Reports from each agent to the leader on which ACL permissions callers have used.

Permissions are recorded while the cluster's ACL mode is `warn`, in which they are checked but not enforced.
"""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import NoReturn, Protocol

import trio

from agent.common.rpc.calls import IS_PROBE, Call, UsageGatherCall, UsageReportCall
from agent.system.tasks.ticks import poll_on_ticks
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.usage import Usage, UsageRecord, merge_records, with_current_rules
from mesh.errors import MeshError

REPORT_S = 2.0
REPEAT_S = 60.0  # resend even if unchanged, in case the leader has changed
AGENTS_MAX = 10_000


async def as_probe[T](work: Awaitable[T]) -> T:
    """Await work that only adds warnings or details to a response, without recording its permissions as needed."""
    with IS_PROBE.set(True):
        return await work


class Servers(Protocol):
    """The interface through which an agent sends its reports of used ACL permissions to the servers."""

    async def ask[QueryResultT](self, call: Call[QueryResultT]) -> QueryResultT: ...


class UsageCollector:
    """The leader's in-memory collection of the agents' reports of used ACL permissions. A new leader starts empty."""

    def __init__(self, permissions_of: Callable[[str], AclAuthorizer]) -> None:
        """Create the collection. `permissions_of` returns the current permissions of a token, by its accessor ID."""
        self._permissions_of = permissions_of
        self._of: dict[str, tuple[UsageRecord, ...]] = {}

    async def take(self, call: UsageReportCall) -> None:
        """Store an agent's report of used ACL permissions, replacing that agent's previous report."""
        if call.node in self._of or len(self._of) < AGENTS_MAX:
            self._of[call.node] = call.notes

    async def gather(self, _: UsageGatherCall) -> tuple[UsageRecord, ...]:
        """Return the used ACL permissions that all agents have reported, merged, and decided by the current rules."""
        notes, permissions_of = (note for notes in self._of.values() for note in notes), cache(self._permissions_of)
        return merge_records(with_current_rules(note, permissions_of(note.accessor)) for note in merge_records(notes))


async def report(servers: Servers, usage: Usage, node: str) -> None:
    """Send the leader the ACL permissions that this agent's callers have used, if any. Raises MeshError on failure."""
    notes = usage.notes()
    if notes:
        await servers.ask(UsageReportCall(node, notes))


async def keep_reporting(servers: Servers, usage: Usage, node: str) -> NoReturn:
    """Report the ACL permissions that this agent's callers have used to the leader periodically, until cancelled."""
    reported, reported_at = 0, 0.0

    def is_due() -> bool:
        return usage.changes != reported or trio.current_time() >= reported_at + REPEAT_S

    while True:
        await poll_on_ticks(is_due, REPORT_S)
        changes, now = usage.changes, trio.current_time()
        try:
            await report(servers, usage, node)
        except MeshError:
            continue  # the next report is complete, so nothing is lost
        reported, reported_at = changes, now
