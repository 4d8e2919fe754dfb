"""A loop that repeats a blocking query, passes each new result to a callback, and retries during server outages."""

import logging
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import NoReturn, Protocol

import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.system.tasks.backoff import Backoff
from agent.system.tasks.polling import poll_until
from agent.system.tasks.turn import Turn
from mesh.errors import Code, MeshError, NoLeader
from mesh.model.query import Consistency, IndexedResult, ReadOptions, ReadQuery, StandingRead
from mesh.subscriptions.messages import Report

_LOG = logging.getLogger("mesh.follow")

WAIT_S = 60.0  # duration of one blocking query; repeating it verifies that the server is still reachable
BACKOFF_S_MIN = 0.2
BACKOFF_S_MAX = 10.0
_HELD_S = 5.0  # an attempt that took this long needs no pause, which would only delay the next change
_BUSY_S = 0.01  # prevents a busy loop if a server returns the same index without blocking


class Contact(Protocol):
    """A callback that is called after each query attempt, with `reached` set to True if the query succeeded."""

    def __call__(self, *, reached: bool) -> None: ...


CurrentIndex = Callable[[ReadQuery[object], ReadOptions], int | None]
"""A function that returns the index of a query's current result, or None if only a server knows it."""
Settle = Callable[[CurrentIndex], Awaitable[Report]]
"""A function that waits until this host's proxies enforce the current results of their queries."""


class _Follower:
    """The progress of one loop. It reads without blocking until `refreshed` has reached `wanted`."""

    __slots__ = ("is_rejected", "options", "refreshed", "wait", "wanted")

    def __init__(self) -> None:
        self.options = ReadOptions()  # `min_index` is that of the delivered result
        self.is_rejected = False  # the servers do not serve the query
        self.wanted = self.refreshed = 0
        self.wait = trio.CancelScope()  # of the blocking read, or of the pause after a failure


class Followers:
    """The loops that some components run to follow queries."""

    def __init__(self) -> None:
        self._queries: dict[_Follower, ReadQuery[object]] = {}

    async def track(self, run: Callable[[], Awaitable[object]]) -> object:
        """Run a component as the only work of the calling task, and include the loops that it starts."""
        _TRACKED.set(self._queries)
        return await run()

    async def catch_up(self, current_index: CurrentIndex) -> None:
        """Wait until each loop has delivered a current result. Those that may be behind read again."""
        await trio.lowlevel.checkpoint()  # the loops that an update has just woken need no further read
        behind, turn = {}, Turn()
        for follower, query in tuple(self._queries.items()):
            if not follower.is_rejected and current_index(query, follower.options) != follower.options.min_index:
                behind[follower] = follower.wanted = follower.wanted + 1
                follower.wait.cancel()
            await turn.share()
        await poll_until(
            lambda: all(one.refreshed >= behind[one] or one.is_rejected for one in behind if one in self._queries)
        )

    def has_unknown(self, current_index: CurrentIndex) -> bool:
        """Return whether only a server knows the index of some query."""
        return any(current_index(query, one.options) is None for one, query in self._queries.items())


_TRACKED: ContextVar[dict[_Follower, ReadQuery[object]]] = ContextVar("followers")


@contextmanager
def _following(query: ReadQuery[object] | None) -> Iterator[_Follower]:
    follower, tracked = _Follower(), _TRACKED.get({})
    if query is not None:
        tracked[follower] = query
    try:
        yield follower
    finally:
        tracked.pop(follower, None)


async def follow[QueryResultT](
    backend: Backend,
    query: ReadQuery[QueryResultT],
    deliver: Callable[[IndexedResult[QueryResultT]], None],
    *,
    rng: random.Random,
    contact: Contact = lambda *, reached: None,
    for_sidecars: bool = False,
) -> NoReturn:
    """Watch a query until cancelled, calling `deliver` with the first result and with every change.

    `deliver` must not raise. It is not called while the servers are unreachable. Failed queries are retried with a
    jittered backoff of at most 10 s. If there is no leader, the first result may come from a stale read. A client
    agent follows the query by a subscription. If `for_sidecars` is true, results may lack fields that sidecars ignore.
    """
    read, name = partial(backend.read, query), type(query).__name__
    await follow_reads(read, deliver, name=name, rng=rng, contact=contact, for_sidecars=for_sidecars, query=query)


async def follow_reads[QueryResultT](
    read: Callable[[ReadOptions], Awaitable[IndexedResult[QueryResultT]]],
    deliver: Callable[[IndexedResult[QueryResultT]], None],
    *,
    name: str,
    rng: random.Random,
    contact: Contact = lambda *, reached: None,
    for_sidecars: bool = False,
    query: ReadQuery[object] | None = None,
) -> NoReturn:
    """Repeat the blocking query function `read` until cancelled, passing the first result and each change to `deliver`.

    `name` is the query's name for log messages. With the `query` that `read` runs, `Followers` can wait for the loop.
    """
    index, backoff = 0, Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX, rng)
    known: IndexedResult[QueryResultT] | None = None
    stale = False
    with _following(query) as follower:
        while True:
            consistency: Consistency = "stale" if stale else "default"
            options = follower.options = StandingRead(index, WAIT_S, consistency, for_sidecars=for_sidecars)
            started, wanted = trio.current_time(), follower.wanted
            try:
                if index and wanted == follower.refreshed:
                    with trio.CancelScope() as follower.wait:
                        result = await read(options)
                    if follower.wait.cancelled_caught:
                        continue
                else:
                    result = await read(replace(options, min_index=0))
            except MeshError as error:
                contact(reached=False)
                stale = not stale and index == 0 and isinstance(error, NoLeader)  # in turn, since a leader may be back
                pause_s = backoff.fail()
                if trio.current_time() - started >= _HELD_S:
                    pause_s = 0.0
                is_outage = error.code in (Code.NO_LEADER, Code.NO_SERVERS)  # logged once for the whole host
                _LOG.log(
                    logging.WARNING if backoff.failures == 3 and not is_outage else logging.DEBUG,
                    "%s: %s; keeping the last answer, trying again in %.1f s",
                    name,
                    error,
                    pause_s,
                )
                with trio.CancelScope() as follower.wait:
                    await trio.sleep(pause_s)
                continue
            contact(reached=True)
            backoff.reset()
            follower.refreshed, follower.is_rejected = follower.refreshed if stale else wanted, not result.meta.index
            stale = False
            if result.meta.index < index:
                index = 0  # the index went backwards (a snapshot was restored), so deliver the result
            # Compare values too: servers that restarted without their data may have reached the same index.
            if result.meta.index != index or known is None or result.value != known.value:
                index, known = result.meta.index, result
                deliver(result)
            elif trio.current_time() - started < _BUSY_S:
                await trio.sleep(_BUSY_S)
