"""The metrics and the log of the calls that root's process has seen fail before they reached a sidecar."""

import logging
import shlex
from typing import Final

import trio

from agent.host.workers.external_traffic import ProxyTraffic
from mesh.model.host_workloads import FailedCalls

_LOG = logging.getLogger("mesh.workloads")

LOG_INTERVAL_S: Final = 60.0  # for each pair of services
LINES_MAX: Final = 64  # in that time
_REPEATED_S: Final = 180.0  # a refusal is normal while a stack starts, so only its repeated line is a warning
_DENIED: Final = "a call from %s to %s was denied; to allow it, run: mesh intention create -replace %s"
_REFUSED: Final = "a connection from %s to %s was refused, because no usable instance listens on its port"


class FailedCallLog:
    """The recorder of those calls. `traffic` is a part of the service graph."""

    def __init__(self, traffic: ProxyTraffic) -> None:
        self._traffic = traffic
        self._logged_at: dict[tuple[str, str, bool], float] = {}

    def record(self, calls: FailedCalls) -> None:
        pair, now = (calls.service, calls.destination), trio.current_time()
        tally = self._traffic.edge(*pair, http=False)
        tally.metrics.relays += calls.count
        if calls.denied:
            tally.denied += calls.count
        else:
            tally.metrics.relays_failed += calls.count
        self._logged_at = {key: at for key, at in self._logged_at.items() if now < at + _REPEATED_S}
        recent = {key for key, at in self._logged_at.items() if now < at + LOG_INTERVAL_S}
        if (key := (*pair, calls.denied)) not in recent and len(recent) < LINES_MAX:
            level = logging.WARNING if calls.denied or key in self._logged_at else logging.INFO
            self._logged_at[key] = now
            _LOG.log(level, _DENIED % (*pair, shlex.join(pair)) if calls.denied else _REFUSED % pair)
