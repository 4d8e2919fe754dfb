"""Fault injection as settings of Envoy's fault filter."""

from typing import Final

from mesh.envoy.proto import duration, fraction, typed_config
from mesh.envoy.resources import Json
from mesh.filters.faults import Abort, Delay

FAULT_FILTER: Final = "envoy.filters.http.fault"


def fault_settings(delay: Delay | None, abort: Abort | None, *, is_grpc: bool = False) -> Json:
    """Return a route's entry in `typed_per_filter_config`, if it needs one."""
    faults: Json = {}
    if delay is not None and delay.delay_s:
        faults["delay"] = {"fixed_delay": duration(delay.delay_s), "percentage": fraction(delay.percent)}
    if abort is not None:
        code = abort.grpc_status if is_grpc else None  # with a code, Envoy responds to other requests with 200
        status = {"http_status": abort.status} if code is None else {"grpc_status": code}
        faults["abort"] = {**status, "percentage": fraction(abort.percent)}
    return {FAULT_FILTER: typed_config("filters.http.fault.v3.HTTPFault", faults)} if faults else {}
