"""The suspects of an incident among the findings of `mesh check`.

Slowness alone is a hint, which neither notifies nor changes the exit status. A suspect whose callers fail is as severe
as their findings, so that the cause comes first, also in a notification.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from agent.interfaces.analysis.checks.finding import SUSPECT, Finding, Level, list_names
from agent.interfaces.analysis.traffic_metrics import RouteRow, Traffic
from mesh.names import fold

_LEVELS: Final[tuple[Level, ...]] = ("well", "warning", "failure")


def with_suspects(
    findings: Sequence[Finding],
    traffic: Traffic,
    find_routes: Callable[[str], Sequence[RouteRow]],
    reported: Collection[str],
) -> Iterator[Finding]:
    """Yield the suspects, and then the other `findings`. The `reported` services have a failure from another check."""
    rest = {fold(finding.name): finding for finding in findings}
    levels = {name: finding.level for name, finding in rest.items()}
    causes: dict[str, str] = {}
    for place, suspect in enumerate(traffic.suspects):
        name, text = suspect.service, suspect.describe(place)
        victims = [fold(caller) for caller in suspect.affected if caller in traffic.explained_by]
        causes = dict.fromkeys(victims, name) | causes
        level = max((levels.get(key, "well") for key in (fold(name), *victims)), key=_LEVELS.index)
        fix = f"check the load, the log and the latest changes of {name}; see its traffic: mesh traffic {name}"
        routes = find_routes(name)
        if 0 < len(slow := [route.name for route in routes if route.extra_ms]) < len(routes):
            text += f"; slow routes: {list_names(slow)}"
        if (own := rest.pop(fold(name), None)) and own.level != "well":
            text, fix = f"{own.text}; {text}", own.mend
        yield Finding("services", name, "well" if fold(name) in reported else level, text, fix, SUSPECT)
    for key, finding in rest.items():
        yield finding._replace(mend=f"start with {causes[key]}, on which it depends") if key in causes else finding
    if traffic.unexplained:
        yield Finding("services", "traffic", "well", traffic.unexplained, "check the hosts' CPU load and the network")
