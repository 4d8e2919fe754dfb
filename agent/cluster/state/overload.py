"""The driver of overload protection (`mesh.overload`): identifies callers, measures reads and reports rejections."""

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple, Never

import trio
from msgspec.structs import replace

from agent.common.config.values import LimitMode
from agent.common.rpc.calls import Origin, OverloadStatus, Principal, ReadCall, ThrottledCaller
from agent.common.telemetry import Metrics
from agent.system.logs.repeats import RepeatedLog
from agent.system.tasks.loop_load import LoopLoad
from agent.system.tasks.slices import measure_slices
from mesh.acl.agents import ANY_NODE, REMOTE_DATACENTER
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import OverBudget
from mesh.overload import COSTLY_S, FREE, Budgets, Read, ReadDecision, Reader

_LOG = logging.getLogger("mesh.limits")

BYTE_S = 2e-9  # CPU time to copy, encrypt and send one byte of a response, which happens after its handler returns
COSTLY_BYTES = math.ceil(COSTLY_S / BYTE_S)  # less than a part, so that every result in parts is costly
REJECTION_DELAY_S = 0.25  # otherwise callers that retry immediately would keep the agent busy with rejections
REPORTED_S = 300.0
REPORTED_MAX = 64  # callers in the status report; also the label sets of the metric, which never forgets one
NAME_CHARS_MAX = 128  # of the names that another agent reports


# A limit on the costly reads that one caller has in flight.
SLOTS = 4
WAIT_S = 5.0  # then the read runs without a slot, so that this limit never makes a read fail


class Attempt(NamedTuple):
    """A read whose caller is not resolved yet. `target` is a hash of the object that it reads."""

    token: str
    origin: Origin
    target: int

    def __repr__(self) -> str:  # omits the secret
        return f"Attempt(origin={self.origin!r})"


class OverloadProtection:
    """An agent's admission of its callers' reads. Writes and the agents' own reads do not pass through it."""

    def __init__(
        self, mode: LimitMode, metrics: Metrics, authorizer_of: Callable[[Principal], AclAuthorizer | None]
    ) -> None:
        """Create the protection. `authorizer_of` returns a caller's permissions if they are known without an RPC."""
        self.mode = mode
        self.budgets = Budgets()
        self.is_active = False
        """True if a read could be rejected. While it is false, cheap reads may bypass this object."""
        self._slots = ReadSlots()
        self._metrics = metrics
        self._authorizer_of = authorizer_of
        self._repeats = RepeatedLog(_LOG)
        self._labelled: set[tuple[Reader, str]] = set()
        self._throttled: dict[tuple[Reader, str], tuple[int, float]] = {}  # count and latest time, oldest first
        metrics.gauge("mesh.overload.contended", lambda: float(self.budgets.is_contended))

    async def run(self) -> None:
        """Measure the event loop's load until cancelled."""
        await LoopLoad(self.observe).run()

    def observe(self, elapsed_s: float, *, busy_s: float, cpu_s: float) -> None:
        """Pass one measurement of the event loop to the budgets."""
        self.budgets.observe(elapsed_s, busy_s=busy_s, cpu_s=cpu_s)
        self.is_active = self.mode != "disabled" and self.budgets.is_contended and len(self.budgets) > 0

    def admit(self, attempt: Attempt) -> ReadDecision:
        """Decide whether a read may run, and report its caller if not. Pass a rejection to `reject`."""
        read = self._identify(attempt) if self.is_active else None
        if read is None:
            return FREE
        verdict = self.budgets.admit(read)
        if not verdict.retry_after_s:
            return verdict
        self._report(read)
        return verdict if self.mode == "enforcing" else FREE

    def slot_for(self, attempt: Attempt) -> AbstractAsyncContextManager[None] | None:
        """Return the context in which a non-blocking read must run if it is expected to be costly, or else None."""
        read = self._identify(attempt) if self.mode == "enforcing" and len(self.budgets) else None
        return self._slots.slot(read.reader) if read is not None and self.budgets.is_costly(read) else None

    @staticmethod
    async def reject(verdict: ReadDecision) -> Never:
        """Raise OverBudget after a short delay."""
        await trio.sleep(REJECTION_DELAY_S)
        raise OverBudget(math.ceil(verdict.retry_after_s))

    async def measure[T](
        self, attempt: Attempt, verdict: ReadDecision, read: Awaitable[T], size_of: Callable[[T], int]
    ) -> T:
        """Await an admitted read and charge its caller, even if it fails. `size_of` returns a response's bytes."""
        size = 0
        with measure_slices() as cost:
            try:
                response = await read
                size = size_of(response)
                return response
            finally:
                self.charge(attempt, verdict, size, cost.cpu_s)

    def charge(self, attempt: Attempt, verdict: ReadDecision, size: int, cpu_s: float = 0.0) -> None:
        """Charge a caller for a read that used `cpu_s` of CPU time and has a response of `size` bytes."""
        cost_s = cpu_s + size * BYTE_S
        if (cost_s >= COSTLY_S or verdict.prepaid_s) and (read := self._identify(attempt)) is not None:
            self.budgets.charge(read, cost_s, verdict.prepaid_s)

    async def serve(self, call: ReadCall, read: Callable[[], Awaitable[bytes]]) -> bytes:
        """Admit another agent's read, run it with the function `read`, and return its response. Raises OverBudget."""
        principal = call.asker
        if principal.token is None:
            return await read()
        origin = principal.origin or Origin()
        # Prefer the name in the calling agent's certificate. Only a server forwards for other agents.
        node = origin.node if principal.agent in ("", ANY_NODE, REMOTE_DATACENTER) and origin.node else principal.agent
        origin = replace(origin, node=node, request=origin.request or type(call.query).__name__)
        attempt = Attempt(principal.token, origin, hash(repr(call.query)))
        if call.part.result_id:
            return await self._serve_later_part(attempt, read)
        verdict = self.admit(attempt)
        if verdict.retry_after_s:
            await self.reject(verdict)
        return await self.measure(attempt, verdict, read(), len)

    async def _serve_later_part(self, attempt: Attempt, read: Callable[[], Awaitable[bytes]]) -> bytes:
        """Charge for a later part of a result. It is never rejected, because that would waste the earlier parts."""
        with measure_slices() as cost:
            response = await read()
        if (identified := self._identify(attempt)) is not None:
            self.budgets.charge_more(identified, cost.cpu_s + len(response) * BYTE_S)
        return response

    def status(self) -> OverloadStatus:
        """Return the mode, and the callers that exceeded their share in the last five minutes, most rejected first."""
        now = trio.current_time()
        callers = [
            ThrottledCaller(reader.accessor, reader.node, reader.address, kind, count, now - at)
            for (reader, kind), (count, at) in self._throttled.items()
            if now - at < REPORTED_S
        ]
        callers.sort(key=lambda caller: -caller.count)
        return OverloadStatus(self.mode, self.budgets.is_contended, tuple(callers))

    def _identify(self, attempt: Attempt) -> Read | None:
        """Return the read with its caller, or None for an unknown token, which is denied before it costs anything.

        The accessor ID identifies the token. Without ACLs it is empty, so made-up tokens do not get new budgets.
        """
        authorizer = self._authorizer_of(Principal(attempt.token))
        if authorizer is None:
            return None
        origin = attempt.origin
        reader = Reader(authorizer.accessor, origin.node[:NAME_CHARS_MAX], origin.address[:NAME_CHARS_MAX])
        return Read(reader, origin.request[:NAME_CHARS_MAX], attempt.target)

    def _report(self, read: Read) -> None:
        reader, key, now = read.reader, (read.reader, read.kind), trio.current_time()
        count, at = self._throttled.pop(key, (0, now))
        self._throttled[key] = (count + 1 if now - at < REPORTED_S else 1), now
        if len(self._throttled) > REPORTED_MAX:
            del self._throttled[next(iter(self._throttled))]
        if len(self._labelled) < REPORTED_MAX:
            self._labelled.add(key)
        labels = {"accessor": reader.accessor, "node": reader.node, "address": reader.address, "query": read.kind}
        shown = labels if key in self._labelled else dict.fromkeys(labels, "other")
        self._metrics.count("mesh.overload.throttled", 1, mode=self.mode, **shown)
        self._repeats.warning(
            "throttled",
            "this agent is overloaded, and %r from address %r at agent %r with token accessor %r exceeds its share of "
            "CPU time (limits.overload_protection is %s); run `mesh check` to list such callers",
            read.kind,
            reader.address,
            reader.node,
            reader.accessor,
            self.mode,
        )


class ReadSlots:
    """A limit on the costly reads that one caller has in flight.

    Each caller has a first-in, first-out queue, which the limit on connections bounds.

    An agent's reads share a few connections to the servers. Dozens of large responses for one caller would delay the
    small responses for all others, even while no event loop is saturated.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, trio.CapacityLimiter] = {}

    def __len__(self) -> int:
        return len(self._queues)

    @asynccontextmanager
    async def slot(self, caller: Hashable) -> AsyncIterator[None]:
        """Wait until the caller has fewer than four reads in flight, for at most 5 seconds."""
        queue = self._queues.setdefault(caller, trio.CapacityLimiter(SLOTS))
        has_slot = False
        try:
            with trio.move_on_after(WAIT_S):
                try:
                    queue.acquire_nowait()  # without a checkpoint, at which another read could delete the queue
                except trio.WouldBlock:
                    await queue.acquire()
                has_slot = True
            yield
        finally:
            if has_slot:
                queue.release()
                if not queue.borrowed_tokens:
                    del self._queues[caller]
