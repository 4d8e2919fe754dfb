"""The DNS resolver: decodes a query, looks up the records and encodes the response.

Each lookup reads the catalog. While a service's instances stay the same, a template (`mesh.dns.templates`) encodes it.
"""

import logging
import math
import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import cast

import msgspec
import trio
from msgspec.structs import replace

from agent.cluster.state.backend import Backend
from agent.cluster.state.last_known import Answer, LastKnown, Lookup
from agent.cluster.state.steps import read_anywhere, run_steps, with_captured
from agent.cluster.subscriptions.views import allows_stale
from agent.dns.recursors import Recursors
from agent.system.logs.repeats import RepeatedLog
from mesh.dns.message import (
    MESSAGE_BYTES_MAX,
    SERVFAIL,
    UDP_BYTES_DEFAULT,
    UDP_BYTES_MAX,
    Query,
    Reply,
    decode_query,
    encode_failure,
    encode_reply,
)
from mesh.dns.records import SRV
from mesh.dns.templates import Template
from mesh.dns.zone import RecursorQuery, Zone
from mesh.errors import MeshError
from mesh.model.check import ServiceHealth
from mesh.model.prepared_query import PreparedQuery
from mesh.model.query import IndexedResult, ListServiceHealth, ReadMeta, ReadOptions, ReadQuery
from mesh.model.steps import NonLocalQuery, Steps

_LOG = logging.getLogger("mesh.dns")

ANSWER_S = 10.0  # DNS clients have timed out by then
_TEMPLATES_MAX = 8192  # the oldest makes room
_UDP_ANSWERS_MAX = 8  # Consul's upper bound for udp_answer_limit
_ANSWERS_MAX = 4096  # the most A records that fit in a message; a quarter as many SRV records fit


class Question(msgspec.Struct, frozen=True):
    """A received DNS query, with the client's IP address and whether it arrived over TCP or UDP."""

    message: bytes
    query: Query
    client: str
    tcp: bool

    @property
    def _udp_bytes(self) -> int:
        edns = self.query.edns
        return UDP_BYTES_DEFAULT if edns is None else min(max(edns.udp_bytes, UDP_BYTES_DEFAULT), UDP_BYTES_MAX)

    @property
    def bytes_max(self) -> int:
        """The maximum size of the response in bytes. Over UDP it depends on the client's advertised buffer size."""
        return MESSAGE_BYTES_MAX if self.tcp else self._udp_bytes

    def items_max(self, udp_answer_limit: int) -> int:
        """Return the maximum number of answer records in the response.

        `udp_answer_limit` applies only to UDP queries that allow no more than the default response size.
        """
        if not self.tcp and self._udp_bytes == UDP_BYTES_DEFAULT:
            return min(udp_answer_limit, _UDP_ANSWERS_MAX)
        return _ANSWERS_MAX // 4 if self.query.type == SRV else _ANSWERS_MAX


class Resolver:
    """A resolver that answers from the catalog, and forwards queries for other domains to the recursors."""

    def __init__(
        self,
        zone: Zone,
        backend: Backend,
        cache: LastKnown | None,
        recursors: Recursors,
        rng: random.Random,
        unix_time_s: Callable[[], float],
        *,
        token: Callable[[], str] = str,
        serves_host: Callable[[], bool] = bool,
    ) -> None:
        """Create the resolver.

        `cache`, if given, answers while no server does. `token` is a function that returns the current ACL token for
        DNS queries. While there is none and `serves_host` returns true, queries from loopback have the agent's own
        permissions.
        """
        self._serves_host = serves_host
        self._token = token
        settings = zone.settings
        self._settings = settings
        self._zone = zone
        self._backend = backend
        self._cache = cache
        self._recursors = recursors
        self._rng = rng
        self._unix_time_s = unix_time_s
        self._repeats = RepeatedLog(_LOG)
        self._options = ReadOptions(
            consistency="stale" if settings.allow_stale else "default",
            max_stale_s=settings.max_stale_s if settings.allow_stale else None,
        )
        self._templates: OrderedDict[Hashable, tuple[ReadQuery[object], Template]] = OrderedDict()
        configured_age_s = settings.max_stale_s if settings.allow_stale else 0.0
        self._stored_age_s_max = math.inf if settings.sets_use_cache else configured_age_s

    def question(self, message: bytes, client: str, *, tcp: bool) -> Question:
        """Decode the DNS query in `message`, which came from the IP address `client`.

        Raises ProtocolError if the query is invalid. If the client should get an error response, the exception is the
        subclass Malformed, which carries that response.
        """
        return Question(message, decode_query(message), client.removeprefix("::ffff:"), tcp)

    def answer_at_once(self, question: Question) -> bytes | None:
        """Return the encoded DNS response if it can be built without waiting, or None if the caller must use `answer`.

        On a server, the response can nearly always be built without waiting.
        """
        if self._cache is not None and self._cache.is_catching_up:
            return None
        query = question.query
        key = query.labels, query.type, query.flags, query.edns, question.tcp, len(query.question)
        try:
            if known := self._templates.get(key):
                result = self._read_at_once(question, known[0])
                if result is None:
                    return None
                if result.value is known[1].rows or result.value == known[1].rows:
                    return known[1].response(query, self._rng, self._unix_time_s())
                del self._templates[key]
            return self._look_up_at_once(question, key)
        except MeshError:
            return None  # `answer` hits the same error and logs it
        except Exception:
            return self._internal_error(question)

    def _look_up_at_once(self, question: Question, key: Hashable) -> bytes | None:
        steps, reads = self._steps(question), list[tuple[ReadQuery[object], object]]()
        captured: Backend | None = None  # has the token of a prepared query
        try:
            query = next(steps)
            while not isinstance(query, NonLocalQuery):
                if (result := self._read_at_once(question, query, captured)) is None:
                    return None
                reads.append((query, result.value))
                backend = captured or self._backend_for(self._token_for(question))
                if (following := with_captured(backend, result.value)) is not backend:
                    captured = following
                query = steps.send(result.value)
        except StopIteration as done:
            if (reply := cast(Reply | None, done.value)) is None:
                return None
            response = self._encode_reply(question, reply)
            if len(reads) == 1 and isinstance(reads[0][0], ListServiceHealth):
                rows = cast(Sequence[ServiceHealth], reads[0][1])
                if template := self._zone.template(question.query, rows, reply, response):
                    self._templates[key] = reads[0][0], template
                    if len(self._templates) > _TEMPLATES_MAX:
                        self._templates.popitem(last=False)
            return response
        return None

    def _read_at_once(
        self, question: Question, query: ReadQuery[object], captured: Backend | None = None
    ) -> IndexedResult[object] | None:
        token, cache = self._token_for(question), self._cache
        # Without ACLs, the subscription with which the cache follows a result serves every token.
        is_shared = cache is not None and captured is None and cache.are_acls_off
        result = self._backend.read_at_once(query, self._options) if is_shared else None
        result = result or (captured or self._backend_for(token)).read_at_once(query, self._options)
        if result is not None:
            if cache is not None and captured is None and self._stored_age_s_max:
                cache.note(query, result, self._lookup(token))
            self._note_hidden(question, result.meta)
        return result

    async def answer(self, question: Question) -> bytes:
        """Return the encoded DNS response, querying servers or recursors as needed.

        If the lookup fails or takes longer than 10 seconds, the response is SERVFAIL.
        """
        try:
            with trio.fail_after(ANSWER_S):
                reply = await run_steps(self._steps(question), self._reader(question))
                if reply is not None:
                    return self._encode_reply(question, reply)
                forwarded = await self._recursors.forward(question.message, tcp=question.tcp)
                if forwarded is not None:
                    return forwarded
        except (MeshError, trio.TooSlowError) as error:
            self._repeats.warning("failed", "lookup of %s failed: %s", question.query.name, str(error) or "timed out")
        except Exception:
            return self._internal_error(question)
        return self._failure(question)

    def _internal_error(self, question: Question) -> bytes:
        _LOG.exception("internal error in the lookup of %s; please report this bug", question.query.name)
        return self._failure(question)

    def _failure(self, question: Question) -> bytes:
        return encode_failure(question.query, SERVFAIL, recursion_available=bool(self._settings.recursors))

    def _token_for(self, question: Question) -> str | None:
        """Return the ACL token for a query, or None if the agent reads for itself."""
        token, client = self._token(), question.client
        is_own = not token and (client.startswith("127.") or client == "::1") and self._serves_host()
        return None if is_own else token

    def _lookup(self, token: str | None) -> Lookup:
        return Lookup(token=token, max_age_s=self._stored_age_s_max, needs_index=False)

    def _backend_for(self, token: str | None) -> Backend:
        return self._backend if token is None else self._backend.on_behalf(token)

    def _reader(self, question: Question) -> Callable[[ReadQuery[object]], Awaitable[object]]:
        token = self._token_for(question)
        first = backend = self._backend_for(token)
        lookup = self._lookup(token)

        async def ask_servers(query: ReadQuery[object], options: ReadOptions) -> Answer[object]:
            # The entries of `?cached` serve the reads that no subscription may serve, and tokens that are not stored.
            # An entry can be behind the servers, so by default it answers only while the host is cut off.
            cache, is_explicit = self._cache, self._settings.sets_use_cache
            if cache is not None and (cache.authorizer(lookup) is None if allows_stale(options) else is_explicit):
                answer, use = await cache.read_cached(query, options, token)
                is_fresh = use is None or not use.is_hit
                is_allowed = cache.contact.is_cut_off and (use is None or use.age_s <= lookup.max_age_s)
                if is_explicit or is_fresh or is_allowed:
                    return answer, use
            return await backend.read(query, options), None

        async def read(query: ReadQuery[object]) -> object:
            nonlocal backend, lookup
            if isinstance(query, RecursorQuery):
                return await self._recursors.addresses(query.name)
            if self._cache is not None and backend is first and not isinstance(query, NonLocalQuery):
                answer, _ = await self._cache.read(query, self._options, lookup, partial(ask_servers, query))
            else:
                answer = await read_anywhere(backend, query, self._options)
            self._note_hidden(question, answer.meta)
            backend = with_captured(backend, answer.value)
            if isinstance(answer.value, PreparedQuery) and answer.value.service.tags:
                lookup = replace(lookup, by_tag=True)
            return answer.value

        return read

    def _note_hidden(self, question: Question, meta: ReadMeta) -> None:
        """Log a warning if ACLs hid records from a lookup. To the DNS client, a hidden name seems not to exist."""
        if meta.is_less:
            self._repeats.warning(
                "hidden",
                "%s: results were filtered by ACLs: the DNS token lacks service:read or node:read. DNS uses "
                "acl.tokens.dns, then acl.tokens.default, then the anonymous token",
                question.query.name,
            )

    def _steps(self, question: Question) -> Steps[Reply | None]:
        # Request one extra record to detect truncation.
        items_max = question.items_max(self._settings.udp_answer_limit) + 1
        return self._zone.answer(
            question.query, question.client, self._rng, unix_s=self._unix_time_s(), items_max=items_max
        )

    def _encode_reply(self, question: Question, reply: Reply) -> bytes:
        settings = self._settings
        return encode_reply(
            question.query,
            reply,
            bytes_max=question.bytes_max,
            items_max=question.items_max(settings.udp_answer_limit),
            compress=not settings.disable_compression,
            announce_truncation=settings.enable_truncate,
            recursion_available=bool(settings.recursors),
        )
