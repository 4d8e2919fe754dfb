"""Session timers on the leader: TTL expiry, renewal and lock delays."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice

import trio

from agent.server.state.watches import Watches
from mesh.errors import MeshError, NoLeader
from mesh.model.command import Change
from mesh.model.session import Session
from mesh.state.session_timers import SessionTimers
from mesh.state.store import Store
from mesh.state.watch import SESSIONS

_LOG = logging.getLogger("mesh.leader")

# Pause between scans of all sessions. A scan takes about a millisecond per 10,000 sessions.
PAUSE_S = 0.05
RETRY_INTERVAL_S = 1.0
COMMITS_MAX = 64  # concurrent commits; after an outage many sessions expire together, and Raft batches them


class SessionKeeper:
    """A task on the leader that expires sessions and lock delays. Sessions can be renewed only while this task runs."""

    def __init__(self, store: Store, watches: Watches, commit: Callable[[Change], Awaitable[object]]) -> None:
        self._store = store
        self._watches = watches
        self._commit = commit
        self._timers: SessionTimers | None = None

    async def run(self) -> None:
        """Expire sessions and lock delays when they are due, until cancelled.

        Call this only after the leader has applied all Raft log entries from earlier terms.
        """
        self._timers = timers = SessionTimers()
        try:
            while True:
                await self._turn(timers)
                await trio.sleep(PAUSE_S)
        finally:
            self._timers = None

    async def _turn(self, timers: SessionTimers) -> None:
        now = trio.current_time()
        timers.follow(self._store, now)
        due = list(islice(timers.due(now), COMMITS_MAX))
        if not due:
            await self._attempt(partial(self._watches.wait, (SESSIONS,), until=timers.next_deadline()))
        async with trio.open_nursery() as nursery:
            for command in due:
                nursery.start_soon(self._attempt, partial(self._commit, command))

    async def _attempt(self, action: Callable[[], Awaitable[object]]) -> None:
        """Run `action`, a step of session expiry, and sleep for a second instead of raising if it fails.

        Sessions that could not be expired are found again by the next scan.
        """
        try:
            await action()
        except MeshError as error:
            _LOG.debug("expiring sessions failed: %s", error)
            await trio.sleep(RETRY_INTERVAL_S)

    def renew(self, session_id: str) -> Session | None:
        """Reset a session's TTL and return the session, or None if it has expired or does not exist.

        Raises NoLeader if the session timers are not running on this server.
        """
        if self._timers is None:
            raise NoLeader("the new leader has not started the session timers yet; try again")
        session = self._store.sessions.rows.get(session_id)
        if session is None or not self._timers.renew(session, trio.current_time()):
            return None
        return session
