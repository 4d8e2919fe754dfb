"""Fault injection as settings of Envoy's fault filter."""

from typing import Final

from mesh.envoy.proto import duration, fraction, typed_config
from mesh.envoy.resources import Json
from mesh.filters.faults import Abort, Delay

FAULT_FILTER: Final = "envoy.filters.http.fault"


def fault_settings(delay: Delay | None, abort: Abort | None) -> Json:
    """Return a route's entry in `typed_per_filter_config`, if it needs one."""
    faults: Json = {}
    if delay is not None and delay.delay_s:
        faults["delay"] = {"fixed_delay": duration(delay.delay_s), "percentage": fraction(delay.percent)}
    if abort is not None:
        status = {"http_status": abort.status} if abort.grpc_status is None else {"grpc_status": abort.grpc_status}
        faults["abort"] = {**status, "percentage": fraction(abort.percent)}
    return {FAULT_FILTER: typed_config("filters.http.fault.v3.HTTPFault", faults)} if faults else {}
