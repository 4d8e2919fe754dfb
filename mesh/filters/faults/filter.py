"""The filter that injects faults."""

import random

from mesh.filters.base import Call, HttpFilter
from mesh.filters.faults import Abort, Delay
from mesh.proxy.replies import FAULT_ABORT_BODY, FAULT_ABORT_DETAILS, Reply


def is_sampled(percent: float, rng: random.Random) -> bool:
    """Return True for `percent` of the calls."""
    return percent >= 100.0 or rng.random() * 100.0 < percent


def delay_s(delay: Delay | None, rng: random.Random) -> float:
    """Return the seconds by which to delay this request, or 0 for no delay."""
    return delay.delay_s if delay is not None and is_sampled(delay.percent, rng) else 0.0


def abort_status(abort: Abort | None, rng: random.Random) -> int:
    """Return the status with which to abort this request, or 0 to continue. As in Envoy, a delay comes first."""
    return abort.status if abort is not None and is_sampled(abort.percent, rng) else 0


def _abort_reply(abort: Abort) -> Reply:
    code = b"" if abort.grpc_status is None else b"%d" % abort.grpc_status
    return Reply(abort.status, FAULT_ABORT_BODY, "FI", (), FAULT_ABORT_DETAILS, grpc_status=code)


class FaultFilter(HttpFilter):
    """The delay and the abort of a route. The response of an abort gets the route's headers."""

    def __init__(self, delay: Delay | None, abort: Abort | None, rng: random.Random) -> None:
        self._delay = delay
        self._abort = abort
        self._rng = rng

    def on_request(self, call: Call) -> bool:
        if call.reply is None and self._abort is not None and abort_status(self._abort, self._rng):
            call.reply = _abort_reply(self._abort)
        call.delay_s = delay_s(self._delay, self._rng)
        return True

    def explain(self, call: Call) -> bool:
        if self._abort is not None and self._abort.percent:
            call.chances += ((_abort_reply(self._abort), self._abort.percent),)
        return True
