"""The applications' own registrations, in the order of their arrival, and the runs to which they belong.

Many applications register a new ID at each start, and a killed one never deregisters. When a unit's new registration is
linked, those of its ended runs with the same name, address and port are superseded: the agent keeps them with their
checks, and the catalog does not list them. Their checks keep running, so it keeps only a service's latest ones.

With `-port auto`, so are those at the port that the unit has left, unless a program listens there.

A registration does not name its process, so it belongs to the run during which it has arrived. Root's process can
report a crash after the next run has registered, and an agent misses the stops while it is down. The times of the
starts then decide. Without those times, only the latest registration counts as the next run's.
If the count of restarts shows that whole runs went unreported, each registration of that period has its own run.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from mesh.model.catalog import Service
from mesh.model.host_workloads import KIND_KEY, WorkloadSpec, is_superseded
from mesh.names import fold

AGENT_START: Final = 0  # the sequence number before that of the first request
UNORDERED: Final = -(2.0**34)  # that of a registration in a configuration file, or one without a stored time
SUPERSEDED_MAX: Final = 32  # for each service
_ENDS_MAX: Final = 32


def restored_sequence(registered_at_s: float) -> float:
    """Return the sequence number of a registration that the previous agent has stored, given its Unix time or 0."""
    return UNORDERED + registered_at_s


@dataclass(eq=False, kw_only=True)
class _Entry:
    service: Service
    arrived_at: float  # a sequence number
    time_s: float  # the Unix time of its arrival, or 0 if that is unknown
    is_replaceable: bool


class RunEnds:
    """The places of a unit's latest stops among the sequence numbers."""

    def __init__(self) -> None:
        # The earliest and the latest place of each. The previous agent may have missed one.
        self._ends: deque[tuple[float, float]] = deque([(AGENT_START, AGENT_START)], _ENDS_MAX)
        self._run: str | None = None  # of the latest update
        self._process: str | None = None
        self._reported_at = UNORDERED  # of the latest start or stop
        self._is_end_known = False
        self._started_at_s = 0.0
        self._starts_s: deque[float] = deque(maxlen=_ENDS_MAX)  # the Unix times of the reported starts
        self._restarts: int | None = None
        # The periods in which whole runs may have gone unreported: from a sequence number until a Unix time.
        self._gaps: deque[tuple[float, float]] = deque(maxlen=_ENDS_MAX)

    def separate(self, earlier: _Entry, later: _Entry, *, was_missed: bool) -> bool:
        """Return whether a run has ended between two registrations. With `was_missed`, any stop may be unknown."""
        if earlier.arrived_at >= later.arrived_at:
            return False
        between = [end for end in self._ends if earlier.arrived_at < end[1] and end[0] < later.arrived_at]
        if any(AGENT_START < earliest == latest for earliest, latest in between):
            return True
        gaps = [(UNORDERED, self._started_at_s)] if was_missed else self._gaps
        if any(since < later.arrived_at and 0 < later.time_s < until_s for since, until_s in gaps):
            return True
        has_times = self._started_at_s and 0 < earlier.time_s <= later.time_s  # unless the clock was set back
        may_differ = not has_times or any(earlier.time_s < start_s <= later.time_s for start_s in self._starts_s)
        return may_differ and (was_missed or bool(between))

    def receive_drain(self, sequence: int) -> None:
        self._ends.append((sequence, sequence))
        self._is_end_known = True

    def receive_update(self, spec: WorkloadSpec, registered_run: str | None, sequence: int) -> None:
        """Look for a start or a stop. After the agent's restart, only the registered run is known."""
        run, process = registered_run if self._run is None else self._run, self._process
        self._run, self._process, self._started_at_s = spec.run, spec.process, spec.started_at
        if spec.started_at not in self._starts_s:
            self._starts_s.append(spec.started_at)
        has_gap, self._restarts = self._restarts is None or spec.restarts > self._restarts + 1, spec.restarts
        is_same_run = spec.run == run
        is_unchanged = (is_same_run or spec.process == process) if spec.process else (is_same_run and process == "")
        if run is None:
            self._reported_at = sequence
        elif not is_unchanged:
            if has_gap and not is_same_run:
                self._gaps.append((self._reported_at, spec.started_at))
            if not is_same_run and (spec.result or has_gap or not self._is_end_known):  # it may have registered unseen
                self._ends.append((self._reported_at, sequence))
            elif not spec.process:
                if not is_same_run:  # two runs have ended, and the known end may be the later one
                    self._ends.append((self._reported_at, sequence))
                self._ends.append((sequence, sequence))
            self._reported_at, self._is_end_known = sequence, not spec.process


class Applications:
    """The registrations that can describe a unit. `expected` has those that are not stored yet, by sequence number."""

    def __init__(self) -> None:
        self.expected: dict[int, Service] = {}
        self._entries: dict[str, _Entry] = {}  # by folded ID
        self._by_name: dict[str, dict[str, _Entry]] = {}
        self._superseded: dict[str, _Entry] = {}  # by folded ID; these are in neither of the others

    def get(self, service_id: str) -> Service | None:
        entry = self._entries.get(fold(service_id))
        return entry.service if entry else None

    def has(self, name: str) -> bool:
        return name in self._by_name

    @contextmanager
    def expecting(self, service: Service, sequence: int) -> Iterator[None]:
        self.expected[sequence] = service
        try:
            yield
        finally:
            del self.expected[sequence]

    def may_store(self, sequence: int) -> bool:
        """Return False while an earlier request could still replace this one's registration, or take its link."""
        own = self.expected[sequence]
        earlier = (service for other, service in self.expected.items() if other < sequence)
        rivals = (service for service in earlier if fold(service.service) == fold(own.service))
        return not any(rival.port == own.port or fold(rival.service_id) == fold(own.service_id) for rival in rivals)

    def receive(
        self, service_id: str, service: Service | None, sequence: float, time_s: float, *, is_replaceable: bool
    ) -> None:
        """Take over an entry of the agent, or its absence. One that is not replaceable is never superseded."""
        key = fold(service_id)
        self._superseded.pop(key, None)
        if former := self._entries.pop(key, None):
            del self._by_name[name := fold(former.service.service)][key]
            if not self._by_name[name]:
                del self._by_name[name]
        if service is None or service.kind or service.connect_native or KIND_KEY in service.meta:
            return
        if former and former.service is service:  # only its checks have changed
            sequence = former.arrived_at
        else:
            sequence = next((number for number, other in self.expected.items() if other == service), sequence)
        entry = _Entry(service=service, arrived_at=sequence, time_s=time_s, is_replaceable=is_replaceable)
        if is_superseded(service):
            self._superseded[key] = entry
        else:
            self._entries[key] = self._by_name.setdefault(fold(service.service), {})[key] = entry

    def of_service(self, name: str, linked_id: str = "") -> list[Service]:
        """Return a service's registrations, the latest first. Among the unordered ones, `linked_id` comes first."""

        def order(entry: _Entry) -> tuple[float, bool, str]:
            return -entry.arrived_at, entry.service.service_id != linked_id, entry.service.service_id

        return [entry.service for entry in sorted(self._by_name.get(name, {}).values(), key=order)]

    def excess(self, name: str) -> Service | None:
        """Return a service's oldest superseded registration, if it has more than SUPERSEDED_MAX."""
        entries = [entry for entry in self._superseded.values() if fold(entry.service.service) == name]
        return min(entries, key=lambda entry: entry.time_s).service if len(entries) > SUPERSEDED_MAX else None

    def superseded_by(
        self, linked_id: str, ends: RunEnds, *, is_new_link: bool, left_port: int = 0
    ) -> Iterator[Service]:
        """Yield the registrations of a unit's ended runs that its linked one replaces, also at a port it has left."""
        if (linked := self._entries.get(fold(linked_id))) is None:
            return
        address, ports = linked.service.address, (linked.service.port, left_port or linked.service.port)
        was_missed = is_new_link and linked.arrived_at < AGENT_START  # the previous agent has stopped before the link
        for entry in self._by_name[fold(linked.service.service)].values():
            is_in_place = entry.service.address == address and entry.service.port in ports
            if entry.is_replaceable and is_in_place and ends.separate(entry, linked, was_missed=was_missed):
                yield entry.service
