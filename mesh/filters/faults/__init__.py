"""Fault injection: a route delays or fails some of its requests."""

import msgspec

from mesh.filters.checks import Location, check_not_negative, check_percent, check_status


class Delay(msgspec.Struct, frozen=True):
    """Fault injection that delays a percentage of requests (response flag DI)."""

    delay_s: float
    percent: float = 100.0

    def describe(self) -> str:
        """Describe the delay for `mesh explain`."""
        return f"delay {self.delay_s:g}s for {self.percent:g}%"

    def check(self, place: Location) -> None:
        """Raise InvalidRoute for an invalid field. `place` is the rule."""
        check_not_negative(self.delay_s, place.inside("delay"))
        check_percent(self.percent, place.inside("delay, percent"))


class Abort(msgspec.Struct, frozen=True):
    """Fault injection that fails a percentage of requests with `status` (flag FI, body `fault filter abort`)."""

    status: int
    percent: float = 100.0
    grpc_status: int | None = None  # for gRPC calls, instead of the one that `status` maps to

    def describe(self) -> str:
        """Describe the abort for `mesh explain`."""
        status = self.status if self.grpc_status is None else f"with gRPC status {self.grpc_status}"
        return f"abort {status} for {self.percent:g}%"

    def check(self, place: Location) -> None:
        """Raise InvalidRoute for an invalid field. `place` is the rule."""
        check_status(self.status, place.inside("abort"))
        place.inside("abort").require_value(0 <= (self.grpc_status or 0) <= 16, self.grpc_status, "is no gRPC status")
        check_percent(self.percent, place.inside("abort, percent"))
