"""The incidents that a scheduled `mesh check` keeps open at a paging service, such as PagerDuty.

Such a service keeps state. It opens an incident for a trigger with a new key, only logs a trigger whose key is open,
and closes the incident when that key is resolved. Each lasting problem (`mesh.notifications`) therefore gets an
incident of its own, unless it shares that of its cause. All hosts derive the same key for a shared problem.

An open incident pages nobody again. So it is resolved and opened again when its *extent* grows: when a warning becomes
a failure, or another node fails. Services process events asynchronously, so the next run repeats that trigger.
"""

import hashlib
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.notifications import RUNS, Claim, History, Incident, Problem, Tracked

_OF_EARLIER_RELEASE: Final = "earlier"  # the one incident of a host of 0.8.0
_SHARED: Final = "shared "


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """A request to the service. It triggers the incident with these problems, or resolves it if there are none."""

    incident: Incident
    problems: tuple[Problem, ...] = ()
    outcome: Incident | None = None  # the incident after the delivery, unless it has ended


def incident_key(cluster: str, node: str, name: str) -> str:
    """Return the key of an incident. It is valid in a URL, and reveals no name."""
    parts = cluster, "" if name.startswith(_SHARED) else node, name
    return f"mesh-{hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:32]}"


def adopt_earlier_incident(history: History, key: str) -> History:
    """Return a history of 0.8.0 with the incident that has all its problems. `key` is that of the URL, if any."""
    tracked = (replace(entry, incident=_OF_EARLIER_RELEASE) if entry.delivered else entry for entry in history.tracked)
    incidents = (Incident(name=_OF_EARLIER_RELEASE, key=key),) if key else ()
    return replace(history, tracked=tuple(tracked), incidents=incidents)


def without_incidents(history: History) -> History:
    """Return the history for another receiver, which has none of the incidents."""
    return replace(history, tracked=tuple(replace(entry, incident="") for entry in history.tracked), incidents=())


def assign_incidents(history: History, node: str, claims: Collection[Claim]) -> History:
    """Return the history in which each of this host's problems has an incident. Call it once after each run."""
    history = replace(history, tracked=_with_names(history.tracked))
    rivals = frozenset((claim.node, claim.topic) for claim in claims if claim.topic in history.topics)
    # A host that has given up its claim may have resolved a problem that still lasts here.
    given_up = {topic for _node, topic in history.rivals - rivals}
    incidents = {incident.name: incident for incident in history.incidents}
    for name, members in _members_by_incident(history).items():
        if name == _OF_EARLIER_RELEASE:
            continue
        extent = _extent(members)
        if (incident := incidents.get(name)) is None:
            incident = Incident(name=name, key=incident_key(history.cluster, node, name), extent=extent, triggers_due=1)
        if any(entry.problem.topic in given_up for entry in members):
            incident = replace(incident, triggers_due=incident.triggers_due or 1)
        if all(entry.is_steady for entry in members):
            incident = replace(incident, extent=incident.extent & extent)
        incidents[name] = incident
    return replace(history, incidents=tuple(incidents.values()), rivals=rivals)


def due_events(history: History) -> list[Sequence[Event]]:
    """Return the events of each incident that has some, the most important incident first."""
    incidents = {incident.name: incident for incident in history.incidents}
    due: list[Sequence[Event]] = [
        tuple(_events(incident, members))
        for name, members in _members_by_incident(history).items()
        if (incident := incidents.pop(name, None)) and name != _OF_EARLIER_RELEASE
    ]
    return [*filter(None, due), *([Event(incident=ended)] for ended in incidents.values())]


def after_event(history: History, event: Event) -> History:
    """Return the history after the service has accepted an event."""
    changed = (event.outcome if incident.name == event.incident.name else incident for incident in history.incidents)
    return replace(history, incidents=tuple(filter(None, changed)))


def _events(incident: Incident, members: Sequence[Tracked]) -> Iterator[Event]:
    present = [entry for entry in members if entry.streak > 0]
    if growth := _extent([entry for entry in present if entry.is_steady and entry.streak >= RUNS]) - incident.extent:
        reopened = replace(incident, extent=incident.extent | growth, triggers_due=2)
        yield Event(incident=incident, outcome=reopened)
        incident = reopened
    if present and incident.triggers_due:
        present.sort(key=lambda entry: _own_name(entry.problem) != incident.name)  # the cause first
        problems = tuple(entry.problem for entry in present)
        yield Event(
            incident=incident, problems=problems, outcome=replace(incident, triggers_due=incident.triggers_due - 1)
        )


def _extent(members: Sequence[Tracked]) -> frozenset[str]:
    failures = ("failure" for entry in members if entry.problem.level == "failure")
    return frozenset((*failures, *(f"node {name}" for entry in members for name in entry.problem.failed_nodes)))


def _is_open(entry: Tracked) -> bool:
    return entry.is_own and entry.streak > -RUNS


def _members_by_incident(history: History) -> dict[str, list[Tracked]]:
    members: dict[str, list[Tracked]] = {}
    for entry in filter(_is_open, history.tracked):
        members.setdefault(entry.incident, []).append(entry)
    return members


def _own_name(problem: Problem) -> str:
    return f"{_SHARED if problem.topic else ''}{problem.code} {problem.group} {problem.name} {problem.qualifier}"


def _with_names(tracked: Sequence[Tracked]) -> tuple[Tracked, ...]:
    """Return the entries with the names of their incidents."""
    open_entries = list(filter(_is_open, tracked))
    ending = {entry.incident for entry in open_entries if entry.streak < 0 and entry.problem.cause is None}
    causes: dict[tuple[str, str] | None, str] = {}

    def name_of(entry: Tracked) -> str:
        if entry.incident == _OF_EARLIER_RELEASE and not entry.is_due:
            return entry.incident
        own = _own_name(entry.problem)
        # The loss of the servers makes a host's own problem look shared, which is no reason for another incident.
        is_own = entry.incident.removeprefix(_SHARED) == own.removeprefix(_SHARED)
        is_unsettled = entry.streak < RUNS or not entry.is_steady
        awaits_end_of_cause = entry.incident in ending
        if entry.incident and (is_own or is_unsettled or awaits_end_of_cause):
            return entry.incident
        return causes.get(entry.problem.cause, own)

    for entry in open_entries:
        if entry.problem.cause is None and (name := name_of(entry)) != _OF_EARLIER_RELEASE:
            causes.setdefault(entry.problem.subject, name)
    return tuple(replace(entry, incident=name_of(entry)) if _is_open(entry) else entry for entry in tracked)
