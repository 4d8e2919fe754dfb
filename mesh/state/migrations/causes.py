"""The causes of checks. Up to 0.9.0, a check had no `cause`, and a fixed sentence in its output stood for it."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from mesh.model.check import Check, CheckCause
from mesh.state.migrations.tables import Tables
from mesh.state.watch import WatchKey

_MAINTENANCE: Final = 'Aliased check "Service Maintenance Mode" failing'
_LAST_RESORT: Final = " (it gets calls only while no other instance is healthy)"
# The first match counts.
_ENDINGS: Final[Mapping[str, CheckCause]] = {
    "The pod is terminating, and gets calls only while no other instance is healthy": "terminating",
    "The pod is not ready, or is terminating": "not_ready",
    " (only the check of its port fails)": "port_closed",
    f"It is stopping or restarting{_LAST_RESORT}": "stopping",
    f"Its own health check has not passed yet{_LAST_RESORT}": "starting",
    _LAST_RESORT: "unhealthy_container",  # also for "unregistered", which has the same rank
}
_READY_CHECKS: Final = ("The container is ready", "The unit is ready", "The command is ready")


def migrate_causes(store: Tables, index: int, changed: set[WatchKey]) -> None:
    """Give each critical check without a cause the one in its output.

    The others keep None, because any cause makes callers assume that an agent runs the check.
    """
    for (node, _), check in list(store.catalog.checks.items()):
        if check.cause is None and check.status == "critical" and (cause := _cause_of(check)):
            store.catalog.put_check(node, replace(check, cause=cause), index, changed)


def cause_in(output: str) -> CheckCause:
    """Return the cause whose sentence an output has, or ""."""
    if output.startswith(_MAINTENANCE):
        return "maintenance"
    return next((cause for ending, cause in _ENDINGS.items() if output.endswith(ending)), "")


def _cause_of(check: Check) -> CheckCause:
    if check.name in _READY_CHECKS and check.output.endswith(" is starting"):
        return "unreported"
    return cause_in(check.output)
