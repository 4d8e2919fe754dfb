"""A loop that repeats a blocking query, passes each new result to a callback, and retries during server outages."""

import logging
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NoReturn, Protocol

import trio

from agent.cluster.state.backend import Backend
from agent.system.backoff import Backoff
from mesh.errors import MeshError, NoLeader
from mesh.model.query import Consistency, IndexedResult, QueryResultT, ReadOptions, ReadQuery, StandingRead

_LOG = logging.getLogger("mesh.follow")

WAIT_S = 60.0  # duration of one blocking query; repeating it verifies that the server is still reachable
BACKOFF_S_MIN = 0.2
BACKOFF_S_MAX = 10.0
_HELD_S = 5.0  # an attempt that took this long needs no pause, which would only delay the next change
_BUSY_S = 0.01  # prevents a busy loop if a server returns the same index without blocking


class Contact(Protocol):
    """A callback that is called after each query attempt, with `reached` set to True if the query succeeded."""

    def __call__(self, *, reached: bool) -> None: ...


async def follow(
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
    await follow_reads(read, deliver, name=name, rng=rng, contact=contact, for_sidecars=for_sidecars)


async def follow_reads(
    read: Callable[[ReadOptions], Awaitable[IndexedResult[QueryResultT]]],
    deliver: Callable[[IndexedResult[QueryResultT]], None],
    *,
    name: str,
    rng: random.Random,
    contact: Contact = lambda *, reached: None,
    for_sidecars: bool = False,
) -> NoReturn:
    """Repeat the blocking query function `read` until cancelled, passing the first result and each change to `deliver`.

    `name` is the query's name for log messages.
    """
    index, backoff = 0, Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX, rng)
    known: IndexedResult[QueryResultT] | None = None
    stale = False
    while True:
        consistency: Consistency = "stale" if stale else "default"
        options = StandingRead(index, WAIT_S, consistency, for_sidecars=for_sidecars)
        started = trio.current_time()
        try:
            result = await read(options)
        except MeshError as error:
            contact(reached=False)
            stale = not stale and index == 0 and isinstance(error, NoLeader)  # in turn, since a leader may be back
            pause_s = backoff.fail()
            if trio.current_time() - started >= _HELD_S:
                pause_s = 0.0
            _LOG.log(
                logging.WARNING if backoff.failures == 3 else logging.DEBUG,
                "%s: %s; keeping the last answer, trying again in %.1f s",
                name,
                error,
                pause_s,
            )
            await trio.sleep(pause_s)
            continue
        contact(reached=True)
        backoff.reset()
        stale = False
        if result.meta.index < index:
            index = 0  # the index went backwards (a snapshot was restored), so deliver the result
        # Compare values too: servers that restarted without their data may have reached the same index.
        if result.meta.index != index or known is None or result.value != known.value:
            index, known = result.meta.index, result
            deliver(result)
        elif trio.current_time() - started < _BUSY_S:
            await trio.sleep(_BUSY_S)
