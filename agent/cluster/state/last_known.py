"""The part of the agent's cache that answers lookups while no server does (`dns_config.use_cache`).

A lookup goes to the servers first, so its result is as fresh as without the cache. The cache then follows that
result and stores it. It answers while the host is cut off, and for a lookup to which the servers do not respond in
time. After an outage it keeps answering, with unchanged results, until the host has caught up (`CatchUp`).
`mesh.discovery` decides what is kept and what a caller gets.
"""

import logging
import math
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol, cast

import msgspec
import trio
from msgspec.structs import replace

from agent.cluster.state.read_cache import CacheUse, ReadCache
from agent.cluster.state.stored_inputs import Kind, StoredInputs
from agent.common.telemetry import Metrics
from agent.system.cgroups import usable_memory_bytes
from agent.system.logs.repeats import RepeatedLog
from agent.system.tasks.backoff import WAIT_JITTER_SHARE, with_jitter
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.discovery.lookups import HostView, may_select_role, row_count
from mesh.discovery.results import Record, Result, Results, capacity_bytes
from mesh.dns.settings import DnsSettings
from mesh.errors import Code, NoLeader, NotLeader, OutcomeUnknown, ProtocolError, UnknownToken, Unreachable
from mesh.model.query import GetCaRoots, IndexedResult, ReadOptions, ReadQuery
from mesh.model.security.ca import LEAF_LIFETIME_S, CaRoots
from mesh.wire import Codec

_LOG = logging.getLogger("mesh.discovery")

FILE: Final = "discovery-results"  # in the data directory
PATIENCE_S: Final = 2.0  # for a server's response; resolvers give up after 5 s
OUTAGE_ERRORS: Final = (Unreachable, NoLeader, NotLeader, OutcomeUnknown)
_CHECK_S: Final = 1.0  # a waiting query notices the end of its token or its result this late
_PREFIX: Final = b"result "
_TOLERANCE: Final = b"tolerance"
_RECORDS: Final[Codec[Record | None]] = Codec(Record)
_SECONDS: Final[Codec[float]] = Codec(float)

type Answer[QueryResultT] = tuple[IndexedResult[QueryResultT], CacheUse | None]


class LocalKnowledge(Protocol):
    """The facts that a host knows without a server. `changes` is notified when `view` may have changed."""

    changes: Subscribers[[]]

    def view(self) -> HostView: ...

    def is_catching_up(self) -> bool:
        """Return whether a leader is back, but calls to the addresses that it lists might fail on this host."""

    def note_reader(self, token: str) -> None:
        """Keep the permissions of a token, with which a lookup has succeeded."""

    def authorizer(self, token: str) -> AclAuthorizer | None:
        """Return a token's last known permissions, or None if it must get no stored result."""

    def has_ended(self, token: str) -> bool:
        """Return whether a token is known to be deleted or expired."""


class Lookup(msgspec.Struct, frozen=True, kw_only=True):
    """The caller of a read. With the token None, the agent reads for itself."""

    token: str | None
    by_tag: bool = False  # it selects by tags after the read
    max_age_s: float = math.inf  # 0: it accepts no stored result, and none is kept for it
    needs_index: bool = True  # false for DNS

    def __repr__(self) -> str:  # omits the token
        return f"Lookup(by_tag={self.by_tag}, max_age_s={self.max_age_s})"


class LastKnown:
    """The last results of this host's lookups. Call `load`, and start `run` once the cache runs."""

    def __init__(
        self,
        cache: ReadCache,
        stored: StoredInputs,
        host: LocalKnowledge,
        settings: DnsSettings,
        *,
        datacenter: str,
        unix_time_s: Callable[[], float],
        rng: random.Random,
        metrics: Metrics,
    ) -> None:
        self._pin = partial(cache.pin, datacenter=datacenter)
        self._cache, self._datacenter = cache, datacenter
        self.contact = stored.contact
        self._stored = stored
        self._host = host
        self._settings = settings
        self._unix_time_s = unix_time_s
        self._rng = rng
        self._metrics = metrics
        self._repeats = RepeatedLog(_LOG)
        self._results = Results(self._follow, capacity_bytes(usable_memory_bytes()))
        self._unpin: dict[bytes, Callable[[], None]] = {}
        self._tolerance_s = LEAF_LIFETIME_S
        self._is_used = trio.Event()
        self._changed = trio.Event()
        self._is_answering = False
        self._deferred: dict[Result, IndexedResult[object]] = {}  # until the host has caught up
        host.changes.add(self._handle_host)
        self.contact.changes.add(self._handle_contact)
        metrics.gauge("mesh.discovery.results", lambda: float(len(self._results)))
        metrics.gauge("mesh.discovery.used_ratio", self._used_ratio)
        metrics.gauge("mesh.discovery.age_seconds", self._outage_age_s)
        for name in ("cached", "rejected", "not_stored"):
            metrics.count(f"mesh.discovery.{name}", 0)

    @property
    def is_enabled(self) -> bool:
        return self._settings.use_cache

    @property
    def is_catching_up(self) -> bool:
        """True while lookups must use `read`, although a server or a subscription could answer immediately."""
        return self.is_enabled and self._host.is_catching_up()

    @property
    def are_acls_off(self) -> bool:
        return self._cache.are_acls_off

    @property
    def _prefers_stored(self) -> bool:
        return self.contact.is_cut_off or self._host.is_catching_up()

    def statistics(self) -> dict[str, str]:
        """Return the `discovery` section of /v1/agent/self."""
        usage = self._results.usage(trio.current_time())
        return {
            "capacity_bytes": str(usage.capacity_bytes),
            "has_overflowed": str(usage.has_overflowed and self.is_enabled).lower(),
            "results": str(len(self._results)),
            "used_bytes": str(usage.used_bytes),
        }

    def _used_ratio(self) -> float:
        usage = self._results.usage(trio.current_time())
        return usage.used_bytes / usage.capacity_bytes

    async def load(self) -> None:
        """Read the previous agent's results. Raises OSError if a damaged file cannot be deleted."""
        await self._stored.load(doubt="" if self.is_enabled else "dns_config.use_cache is off")
        self._tolerance_s = self._stored.get(_TOLERANCE, _SECONDS, self._tolerance_s)
        for key in self._stored:
            if key.startswith(_PREFIX) and (record := self._stored.get(key, _RECORDS, None)):
                try:
                    result = Result.restored(
                        key.removeprefix(_PREFIX), record, trio.current_time(), self._unix_time_s()
                    )
                except ProtocolError as error:
                    _LOG.warning("ignoring an entry of %s: %s", FILE, error)
                    self._stored.delete(key)
                else:
                    self._results.restore(result)

    async def run(self) -> None:
        """Follow and store the results until cancelled."""
        for result in self._results:
            self._follow(result)
        await self._is_used.wait()
        self._pin(GetCaRoots(), self._receive_roots, lambda *, reached: None)
        await self._stored.run()

    async def flush(self) -> None:
        """Store the dates of the results before the agent stops. The caller sets the deadline."""
        for result in self._results:
            self._save(result, "setting", is_stopping=True)
        await self._stored.flush()

    def reload(self, settings: DnsSettings) -> None:
        self._settings = settings
        if not self.is_enabled:
            self._results.evict_all()
        self._wake()

    # -- keeping results

    def note[QueryResultT](
        self, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT], lookup: Lookup
    ) -> None:
        """Keep the result of a lookup that a server has answered, unless ACLs have hidden all of it."""
        if not self.is_enabled:
            return
        if lookup.token is not None:
            self._host.note_reader(lookup.token)
        has_rows, caller = row_count(answer.value) > 0, (lookup.token, lookup.needs_index)
        if answer.meta.is_less and not has_rows:
            return
        if self._results.use(query, answer.value, trio.current_time(), caller) is None and has_rows:
            self._metrics.count("mesh.discovery.not_stored")
            text = "%s will fail without a server: the cache of lookups is full; see `mesh check`"
            self._repeats.warning("full", text, _describe(query))

    def _follow(self, result: Result) -> None:
        """Start or stop following a result."""
        if result.is_kept and result.key not in self._unpin:
            self._is_used.set()
            self._unpin[result.key] = self._pin(
                result.query, partial(self._receive, result), partial(self._note_contact, result)
            )
        if not result.is_kept:  # also if the pin has delivered a result that is too large
            self._unpin.pop(result.key, lambda: None)()
            self._save(result, "setting")

    def _receive_roots(self, answer: IndexedResult[object]) -> None:
        roots = cast(CaRoots, answer.value)
        outage_s = next((root.outage_s for root in roots.roots if root.root_id == roots.active_root_id), 0.0)
        self._tolerance_s = outage_s or LEAF_LIFETIME_S
        self._stored.put(_TOLERANCE, self._tolerance_s, "setting")

    def _receive(self, result: Result, answer: IndexedResult[object]) -> None:
        is_outdated = not answer.meta.known_leader and answer.meta.index < result.server_index
        if not result.is_kept or (result.has_value and is_outdated):
            return
        if result.has_value and answer.meta.known_leader and self._prefers_stored:
            self._deferred[result] = answer
            return
        self._deferred.pop(result, None)
        self._results.receive(result, answer.value, answer.meta.index, trio.current_time())
        result.is_followed = result.is_kept and answer.meta.known_leader
        self._save(result, "setting" if result.is_ahead else "instances")
        self._wake()

    def _note_contact(self, result: Result, *, reached: bool) -> None:
        is_followed = reached and result.has_value and self.contact.has_leader()
        if is_followed != result.is_followed:
            self._date(result)
            result.is_followed = is_followed
            self._save(result, "instances")

    def _handle_host(self) -> None:
        if self._deferred and not self._prefers_stored:
            deferred, self._deferred = self._deferred, {}
            for result, answer in deferred.items():
                self._receive(result, answer)
        self._wake()

    def _handle_contact(self) -> None:
        for result in self._results:
            self._save(result, "setting")
        if self._is_answering and not self.contact.is_cut_off:
            self._is_answering = False
            _LOG.info("the servers answer lookups again")
        self._wake()

    def _date(self, result: Result) -> None:
        if result.is_followed and result not in self._deferred:
            result.lost_at = result.confirmed_at = max(result.confirmed_at, self.contact.confirmed_at)

    def _save(self, result: Result, kind: Kind, *, is_stopping: bool = False) -> None:
        self._date(result)
        record = result.record(self._unix_time_s() - trio.current_time())
        if record is None:
            self._stored.delete(_PREFIX + result.key)
        else:
            is_current = result.is_followed and self.contact.has_leader() and not is_stopping
            self._stored.put(_PREFIX + result.key, replace(record, lost_at_s=0.0) if is_current else record, kind)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _outage_age_s(self) -> float:
        is_in_use = self.contact.is_cut_off
        return max((self._age_s(result) for result in self._results if is_in_use and result.has_value), default=0.0)

    def _age_s(self, result: Result) -> float:
        self._date(result)
        return min(trio.current_time() - result.confirmed_at, self._unix_time_s())

    # -- answering

    async def read[QueryResultT](
        self,
        query: ReadQuery[QueryResultT],
        options: ReadOptions,
        lookup: Lookup,
        ask_servers: Callable[[ReadOptions], Awaitable[Answer[QueryResultT]]],
    ) -> Answer[QueryResultT]:
        """Return the result of `ask_servers`, or the last known one if the servers do not respond."""
        until = trio.current_time() + (options.wait_s if options.min_index else 0.0)
        if options.consistency == "consistent":
            lookup = replace(lookup, max_age_s=0.0)
        while True:
            options = replace(options, wait_s=max(0.0, until - trio.current_time())) if options.min_index else options
            if self._prefers_stored and lookup.token is not None and self._host.has_ended(lookup.token):
                raise UnknownToken
            if self._objection(query, lookup) is not None:
                try:
                    return await self._read_without_fallback(query, options, lookup, ask_servers)
                except OUTAGE_ERRORS:
                    if self._objection(query, lookup) is not None:  # the result or the token may have been stored since
                        raise
            elif not self._prefers_stored:
                try:
                    with self.contact.until_cut_off(), trio.move_on_after(self._timeout_s(query, options)):
                        return await self._read_from_servers(query, options, lookup, ask_servers)
                except OUTAGE_ERRORS as error:
                    _LOG.debug("%s: %s", _describe(query), error)
            if answer := await self._wait_for_stored(query, options, lookup, until):
                return cast(Answer[QueryResultT], answer)

    async def read_cached[QueryResultT](
        self, query: ReadQuery[QueryResultT], options: ReadOptions, token: str | None
    ) -> Answer[QueryResultT]:
        """Read as with `?cached`."""
        return await self._cache.read(query, options, datacenter=self._datacenter, token=token)

    async def _read_from_servers[QueryResultT](
        self,
        query: ReadQuery[QueryResultT],
        options: ReadOptions,
        lookup: Lookup,
        ask_servers: Callable[[ReadOptions], Awaitable[Answer[QueryResultT]]],
    ) -> Answer[QueryResultT]:
        answer, use = await ask_servers(self._for_servers(query, options))
        return self.from_servers(query, answer, lookup), use

    def _for_servers(self, query: ReadQuery[object], options: ReadOptions) -> ReadOptions:
        result = self._results.find(query) if options.min_index else None
        return replace(options, min_index=result.min_index_for_servers(options.min_index)) if result else options

    def _timeout_s(self, query: ReadQuery[object], options: ReadOptions) -> float:
        is_blocking = self._for_servers(query, options).min_index > 0
        return PATIENCE_S + (options.wait_s * (1 + WAIT_JITTER_SHARE) if is_blocking else 0.0)

    def from_servers[QueryResultT](
        self, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT], lookup: Lookup
    ) -> IndexedResult[QueryResultT]:
        """Keep the result of a lookup, and return it with the index that callers see."""
        if lookup.max_age_s:
            self.note(query, answer, lookup)
        if lookup.needs_index and (result := self._results.find(query)):
            was_ahead, former = result.is_ahead, result.index
            index = result.index_for(answer.meta.index)
            if result.index != former and (was_ahead or result.is_ahead):
                self._save(result, "setting")
            if index != answer.meta.index:
                return IndexedResult(answer.value, replace(answer.meta, index=index))
        return answer

    async def _read_without_fallback[QueryResultT](
        self,
        query: ReadQuery[QueryResultT],
        options: ReadOptions,
        lookup: Lookup,
        ask_servers: Callable[[ReadOptions], Awaitable[Answer[QueryResultT]]],
    ) -> Answer[QueryResultT]:
        """Read from the servers. If they have been gone for so long that the stored result is too old, fail early."""
        objection = self._objection(query, lookup) if self.contact.is_cut_off else None
        # A blocking query still waits, so that its caller does not spin.
        is_hopeless = self.contact.is_isolated and not (options.min_index or self.contact.is_rejected)
        if is_hopeless and not objection and not self._may_be_cached(query, lookup):
            raise Unreachable("No known Consul servers", code=Code.NO_SERVERS)
        if objection and not is_hopeless:  # a server without a leader still answers a stale read
            try:
                with trio.move_on_after(self._timeout_s(query, options)):
                    answer, use = await self._read_from_servers(query, options, lookup, ask_servers)
                    if use is None or not use.is_hit:  # an entry of `?cached` is just as old
                        return answer, use
            except OUTAGE_ERRORS as error:
                _LOG.debug("%s: %s", _describe(query), error)
        elif not objection:
            answer, use = await self._read_from_servers(query, options, lookup, ask_servers)
            if use is not None and use.is_hit and self.contact.is_cut_off:
                objection = self._tag_objection(query, lookup, trio.current_time() - self.contact.confirmed_at)
            if not objection:
                return answer, use
        self._metrics.count("mesh.discovery.rejected")
        self._repeats.warning("rejected", "%s failed: no server responds, and %s", _describe(query), objection)
        raise Unreachable(f"no server responds, and {objection}")

    def _may_be_cached(self, query: ReadQuery[object], lookup: Lookup) -> bool:
        """Return whether an entry of `?cached` might answer a lookup that has no stored result."""
        return lookup.max_age_s > 0 and self._cache.has_result(query, datacenter=self._datacenter)

    def _objection(self, query: ReadQuery[object], lookup: Lookup) -> str | None:
        """Return None if a stored result may answer a lookup. Otherwise return why it is too old, or ""."""
        result = self._results.find(query)
        if result is None or not (result.has_value and lookup.max_age_s) or self.contact.is_rejected:
            return ""
        if self.authorizer(lookup) is None:
            return ""
        age_s = self._age_s(result)
        if trio.current_time() - result.lost_at >= self._tolerance_s:
            return "the last known result is older than the outage tolerance"
        if age_s > lookup.max_age_s:
            return "the last known result is older than the request allows"
        return self._tag_objection(query, lookup, age_s)

    def _tag_objection(self, query: ReadQuery[object], lookup: Lookup, age_s: float) -> str | None:
        age_s_max = self._settings.tag_cache_max_age_s
        if age_s >= age_s_max and (lookup.by_tag or may_select_role(query, self._settings.stable_tags)):
            return (
                f"a lookup by tag needs a result of the last {age_s_max:.0f} s (dns_config.tag_cache_max_age), "
                "unless dns_config.stable_tags lists the tag"
            )
        return None

    def authorizer(self, lookup: Lookup) -> AclAuthorizer | None:
        """Return a caller's last known permissions, or None if it must get no stored result."""
        return ALLOW_ALL if lookup.token is None else self._host.authorizer(lookup.token)

    async def _wait_for_stored(
        self, query: ReadQuery[object], options: ReadOptions, lookup: Lookup, until: float
    ) -> Answer[object] | None:
        """Return the stored result once it is due. Return None if the servers must be asked again."""
        if options.min_index and until > trio.current_time():
            until = trio.current_time() + with_jitter(until - trio.current_time(), self._rng)
        while self._objection(query, lookup) is None:
            result, authorizer = self._results.find(query), self.authorizer(lookup)
            assert result is not None, "otherwise there is an objection"
            assert authorizer is not None, "likewise"
            former, result.used_at = result.index, trio.current_time()
            answer = result.answer(query, authorizer, self._host.view(), options.min_index)
            if result.index != former:
                self._save(result, "rule")
            if answer.meta.index > options.min_index or trio.current_time() >= until:
                age_s = self._age_s(result)
                self._report(age_s)
                with trio.move_on_after(PATIENCE_S if lookup.needs_index else 0.0):
                    await self._stored.wait_for_rule_changes()  # so that a crash cannot take the index back
                meta = replace(answer.meta, last_contact_s=age_s)
                return IndexedResult(answer.value, meta), CacheUse(is_hit=True, age_s=age_s)
            with trio.move_on_at(min(until, trio.current_time() + _CHECK_S)):
                await self._changed.wait()
            if not self._prefers_stored and trio.current_time() < until:
                break
        return None

    def _report(self, age_s: float) -> None:
        self._metrics.count("mesh.discovery.cached")
        if not self._is_answering:
            self._is_answering = self.contact.is_cut_off
            text = "no server responds, so lookups get their last known results, from %.0f s ago"
            self._repeats.warning("cached", text, age_s)


def _describe(query: ReadQuery[object]) -> str:
    service = getattr(query, "service", "")
    return f"the lookup of service {service!r}" if service else f"the lookup {type(query).__name__}"
