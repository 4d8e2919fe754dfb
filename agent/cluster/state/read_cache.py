"""The agent's cache. One background blocking query per entry keeps it up to date for all callers.

`?cached` reads its entries, and `last_known` pins those with which it answers lookups during an outage.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import cast

import msgspec
import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import Contact, follow
from agent.cluster.state.guard import Guard
from agent.common.rpc.calls import Principal
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import with_jitter
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.selectors import selects_by_hidden_nodes
from mesh.discovery.results import UNUSED_S
from mesh.model.query import GetAclMode, IndexedResult, ReadOptions, ReadQuery

# Each entry holds a subscription, so the least recently used ones are evicted. Pins do not count.
ENTRIES_MAX = 4096
LASTING_ENTRIES_MAX = 256  # further ones are evicted after `UNUSED_S` without a read
_SWEEP_S = 600.0

Key = tuple[str, type[object], bytes]  # (datacenter, query type, encoded query)


class CacheUse(msgspec.Struct, frozen=True):
    """The cache status of a response: hit or miss, and the age of a hit.

    `age_s` is the number of seconds since the cache entry lost contact with the servers, or 0 while it is in contact.
    """

    is_hit: bool
    age_s: float = 0.0

    @property
    def headers(self) -> tuple[tuple[str, str], ...]:
        """The HTTP response headers for this cache status: `X-Cache`, and also `Age` for a cache hit."""
        return (("X-Cache", "HIT"), ("Age", f"{self.age_s:.0f}")) if self.is_hit else (("X-Cache", "MISS"),)


class _Entry:
    """The latest result of one query, with an event that signals the next change."""

    def __init__(self) -> None:
        self.answer: IndexedResult[object] | None = None
        self.pin: tuple[Callable[[IndexedResult[object]], None], Contact] | None = None
        self.has_readers = False  # besides the pin
        self.changed = trio.Event()
        self.scope = trio.CancelScope()
        self.lost_at = math.inf  # when contact with the servers was lost

    def take(self, answer: IndexedResult[object]) -> None:
        """Store a newer result and wake the waiters."""
        self.answer = answer
        self.changed.set()
        self.changed = trio.Event()
        if self.pin is not None:
            self.pin[0](answer)

    def note_contact(self, *, reached: bool) -> None:
        """Record whether the entry's latest background query reached a server, which determines the `Age` header."""
        self.lost_at = math.inf if reached else min(self.lost_at, trio.current_time())
        if self.pin is not None:
            self.pin[1](reached=reached)

    @property
    def use(self) -> CacheUse:
        """The cache status to report when this entry serves a request: a hit, with the entry's current age."""
        return CacheUse(is_hit=True, age_s=max(0.0, trio.current_time() - self.lost_at))


class ReadCache:
    """An agent's cache of query results. Start its `run` task before calling `read`."""

    def __init__(self, backend: Backend, runtime: Runtime, guard: Guard | None = None) -> None:
        """Create the cache.

        Results are fetched with the agent's own permissions. `guard` is the ACL filter that is then applied for each
        caller.
        """
        self._guard = guard
        self._backend = backend
        self._rng = runtime.random_source("read-cache")
        self._entries: dict[Key, _Entry] = {}
        self._unpinned: OrderedDict[Key, float] = OrderedDict()  # the time of the last read, oldest first
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the entries up to date until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            while True:
                await trio.sleep(_SWEEP_S)
                self._trim(LASTING_ENTRIES_MAX, read_before=trio.current_time() - UNUSED_S)

    async def read[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions, *, datacenter: str, token: str | None = ""
    ) -> tuple[IndexedResult[QueryResultT], CacheUse]:
        """Return a query's result from the cache, blocking for a newer one if `options.min_index` is set.

        A cache miss reads from the servers and may raise the backend's errors. Raises ACL errors if `token` does not
        permit the query. With None, the agent reads for itself.
        """
        if self._guard is None or token is None:
            return await self._read(query, options, datacenter)
        authorizer = (
            None
            if await self._is_authorized_remotely(datacenter)
            else await self._authorizer(self._guard, token, query)
        )
        if authorizer is None or selects_by_hidden_nodes(authorizer, query):  # only servers can filter the answer
            servers = self._backend.on_behalf(token).in_datacenter(datacenter)
            return await servers.read(query, options), CacheUse(is_hit=False)
        self._guard.require_read(authorizer, query)  # before an entry is made
        result, use = await self._read(query, options, datacenter)
        if options.min_index and await self._is_authorized_remotely(datacenter):  # since the wait began
            return await self.read(query, replace(options, min_index=0), datacenter=datacenter, token=token)
        return await self._guard.seen_in_slices(await self._authorizer(self._guard, token, query), query, result), use

    @property
    def are_acls_off(self) -> bool:
        """True if every token may read everything."""
        return self._guard is not None and self._guard.is_off

    def has_result(self, query: ReadQuery[object], *, datacenter: str) -> bool:
        """Return whether an entry has a result for a query."""
        entry = self._entries.get((datacenter, type(query), msgspec.msgpack.encode(query)))
        return entry is not None and entry.answer is not None

    def pin(
        self,
        query: ReadQuery[object],
        deliver: Callable[[IndexedResult[object]], None],
        contact: Contact,
        *,
        datacenter: str,
    ) -> Callable[[], None]:
        """Follow a query until the returned function is called, with the callbacks of `follow`. Nothing is filtered."""
        key = (datacenter, type(query), msgspec.msgpack.encode(query))
        entry = self._entries.get(key) or self._add(key, query)
        entry.pin = deliver, contact
        self._unpinned.pop(key, None)
        if entry.answer is not None:
            deliver(entry.answer)
            contact(reached=entry.lost_at == math.inf)

        def unpin() -> None:
            entry.pin = None
            if not entry.has_readers:
                self._entries.pop(key).scope.cancel()
            else:
                self._note_read(key, entry)

        return unpin

    async def read_as_agent[QueryResultT](self, query: ReadQuery[QueryResultT], *, datacenter: str) -> QueryResultT:
        """Return a query's cached result without ACL filtering.

        Use the result only for the agent's internal decisions, and never send it to a caller.
        """
        result, _ = await self._read(query, ReadOptions(), datacenter)
        return result.value

    @staticmethod
    def _authorizer[QueryResultT](guard: Guard, token: str, query: ReadQuery[QueryResultT]) -> Awaitable[AclAuthorizer]:
        return guard.authorizer(Principal(token or guard.default_token()), query)

    async def _is_authorized_remotely(self, datacenter: str) -> bool:
        """Return True if `datacenter` is a remote datacenter with ACLs enabled.

        Reads from such a datacenter bypass the cache, because only its servers know what a token may read there.
        """
        if self._backend.in_datacenter(datacenter) is self._backend:
            return False
        result, _ = await self._read(GetAclMode(), ReadOptions(), datacenter)
        return result.value.mode != "off"

    async def _read[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions, datacenter: str
    ) -> tuple[IndexedResult[QueryResultT], CacheUse]:
        """Return a query's result without ACL filtering, and its cache status. A cache miss creates a cache entry."""
        backend = self._backend.in_datacenter(datacenter)
        key = (datacenter, type(query), msgspec.msgpack.encode(query))
        entry = self._entries.get(key)
        if entry is not None and entry.answer is not None:
            use = entry.use
        else:
            use, first = CacheUse(is_hit=False), await backend.read(query, replace(options, min_index=0))
            entry = self._entries.get(key) or self._add(key, query)  # a concurrent cache miss may have added it
            entry.answer = entry.answer or cast(IndexedResult[object], first)
        self._note_read(key, entry)
        await self._wait(entry, options)
        return cast(IndexedResult[QueryResultT], entry.answer), use

    async def _wait(self, entry: _Entry, options: ReadOptions) -> None:
        wait_s = with_jitter(options.wait_s, self._rng) if options.min_index else 0.0
        with trio.move_on_after(wait_s):
            while entry.answer is None or entry.answer.meta.index <= options.min_index:
                await entry.changed.wait()

    def _note_read(self, key: Key, entry: _Entry) -> None:
        entry.has_readers = True
        if entry.pin is None:
            self._unpinned[key] = trio.current_time()
            self._unpinned.move_to_end(key)
            self._trim(ENTRIES_MAX)

    def _trim(self, count_max: int, *, read_before: float = math.inf) -> None:
        while len(self._unpinned) > count_max and next(iter(self._unpinned.values())) < read_before:
            key, _ = self._unpinned.popitem(last=False)
            self._entries.pop(key).scope.cancel()

    def _add(self, key: Key, query: ReadQuery[object]) -> _Entry:
        assert self._nursery is not None, "the cache runs before the API listens"
        entry = self._entries[key] = _Entry()
        backend = self._backend.in_datacenter(key[0])

        async def keep() -> None:
            with entry.scope:
                await follow(backend, query, entry.take, rng=self._rng, contact=entry.note_contact)

        self._nursery.start_soon(keep)
        return entry
