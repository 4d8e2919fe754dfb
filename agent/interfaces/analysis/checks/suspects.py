"""The suspects of an incident among the findings of `mesh check`.

Slowness alone is a hint, which neither notifies nor changes the exit status. A suspect whose callers fail is as severe
as their findings, so that the cause comes first, also in a notification.

A problem keeps its code when its service becomes a suspect, because the ranking can change while the problem lasts.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from agent.interfaces.analysis.checks.finding import Finding, list_names
from agent.interfaces.analysis.traffic_metrics import RouteRow, Traffic
from mesh.findings import kinds
from mesh.findings.declaration import Level
from mesh.findings.objects import service_ref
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
        finding = Finding.of(kinds.SUSPECT, text, fix, service_ref(name))
        if (own := rest.pop(fold(name), None)) and own.level != "well":
            finding = own._replace(name=name, text=f"{own.text}; {text}")
        yield finding._replace(level="well" if fold(name) in reported else level, is_suspect=True)
    for key, finding in rest.items():
        cause = causes.get(key)
        yield finding._replace(mend=f"start with {cause}, on which it depends", caused_by=cause) if cause else finding
    if traffic.unexplained:
        yield Finding.of(kinds.TRAFFIC_UNEXPLAINED, traffic.unexplained, "check the hosts' CPU load and the network")
