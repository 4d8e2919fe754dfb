"""The checks that are registered on this agent, and their latest results."""

from collections.abc import Callable, Collection, Iterable, Iterator

from msgspec.structs import replace

from agent.common.definitions import check_row
from agent.host.services.entries import (
    CheckEntry,
    Source,
    with_result,
)
from agent.host.services.local_files import StoredResult
from mesh.model.catalog import Service
from mesh.model.check import (
    INHERITED_HEALTH_PREFIX,
    Check,
    CheckDefinition,
    worst_status,
)
from mesh.names import fold


class CheckTable:
    """The checks by their key, which is the case-folded ID. The table notifies nobody and writes no file."""

    def __init__(self, node_name: str, *, uses_agent_tls: bool) -> None:
        self._node_name = node_name
        self._uses_agent_tls = uses_agent_tls
        self._entries: dict[str, CheckEntry] = {}
        self._by_service: dict[str, set[str]] = {}  # node checks are under the empty ID
        self._restored_expiries: dict[str, float] = {}
        # Checks that predate this process and have not run yet. Their status in the catalog is a better guess than
        # critical, which would take all services of a restarting agent out of rotation.
        self._unproven: set[str] = set()
        self._rows: tuple[Check, ...] | None = None  # cached until the next change

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def __getitem__(self, key: str) -> CheckEntry:
        return self._entries[key]

    def get(self, key: str) -> CheckEntry | None:
        return self._entries.get(key)

    def rows(self) -> tuple[Check, ...]:
        """Return all checks, sorted by ID."""
        if self._rows is None:
            self._rows = tuple(self._entries[key].row for key in sorted(self._entries))
        return self._rows

    def rows_of(self, service_key: str) -> tuple[Check, ...]:
        """Return a service's checks sorted by ID, or the node's checks for an empty key."""
        return tuple(self._entries[key].row for key in sorted(self._by_service.get(service_key, ())))

    def of_service(self, service_key: str) -> dict[str, CheckEntry]:
        """Return the entries of the same checks, by their key."""
        return {key: self._entries[key] for key in sorted(self._by_service.get(service_key, ()))}

    def put(self, key: str, entry: CheckEntry) -> None:
        """Add or replace a check. A replaced one that has not run yet still counts as such."""
        self._unlink(key)
        self._entries[key], self._rows = entry, None
        self._by_service.setdefault(fold(entry.definition.service_id), set()).add(key)

    def drop(self, key: str) -> None:
        self._unlink(key)
        self._unproven.discard(key)
        self._restored_expiries.pop(key, None)

    def _unlink(self, key: str) -> None:
        if (former := self._entries.pop(key, None)) is not None:
            self._rows, owner = None, fold(former.definition.service_id)
            self._by_service[owner].remove(key)
            if not self._by_service[owner]:
                del self._by_service[owner]

    def set_row(self, key: str, row: Check) -> None:
        self._entries[key], self._rows = replace(self._entries[key], row=row), None

    def new_entry(
        self, definition: CheckDefinition, service: Service | None, source: Source, *, with_service: bool
    ) -> CheckEntry:
        """Return the entry for a definition, with the result of the check that it will replace."""
        row = check_row(definition, node=self._node_name, service=service, status=definition.status or "critical")
        if self._uses_agent_tls and definition.uses_tls:
            row = replace(row, is_repeatable=False)  # no worker gets the agent's key
        earlier = self._entries.get(fold(definition.check_id))
        # Re-registering a service must not flap its health. A separately registered check may set a new status.
        if earlier is not None and (with_service or not definition.status):
            row = with_result(row, earlier.row)
        return CheckEntry(definition, row, source, with_service)

    def note_unproven(self, keys: Iterable[str], *, is_restored: bool = False) -> None:
        """Note the checks that have yet to run. An initial status is no result for a check from before a restart."""
        for key in keys:
            definition = self._entries[key].definition
            if definition.type not in ("", "ttl", "maintenance") and (is_restored or not definition.status):
                self._unproven.add(key)

    def restore_results(self, results: Iterable[StoredResult], now_s: float) -> None:
        """Give TTL checks their stored results, unless those have expired at the Unix time `now_s`."""
        for result in results:
            key = fold(result.check_id)
            entry = self._entries.get(key)
            # A clock set back must not stretch a result beyond one TTL.
            if entry is None or not now_s < result.expires_at_s <= now_s + entry.definition.ttl_s:
                continue
            row = replace(entry.row, status=result.status, output=result.output, cause=result.cause)
            self.set_row(key, replace(row, is_repeatable=result.is_repeatable))
            self._restored_expiries[key] = result.expires_at_s

    def restored_expiry_s(self, key: str) -> float | None:
        return self._restored_expiries.get(key)

    def is_proven(self, key: str) -> bool:
        return key not in self._unproven

    def set_result(self, key: str, row: Check) -> None:
        """Record the result of a run."""
        self._unproven.discard(key)
        self.set_row(key, row)

    def presume_result(self, key: str, mirrored: Collection[Check]) -> None:
        """Give an inherited check the status that it mirrors, so that adding it takes no instance out of rotation."""
        self.set_row(key, replace(self._entries[key].row, status=worst_status(mirrored)))
        if not all(self.is_proven(fold(check.check_id)) for check in mirrored):
            self._unproven.add(key)

    def adopt_results(
        self, rows: Iterable[Check], mirrored_by: Callable[[CheckDefinition], Collection[Check]]
    ) -> set[str]:
        """Copy the catalog's results into the checks that have not run yet. Return the keys of the changed services."""
        changed: set[str] = set()
        unlisted = {key for key in self._unproven if key.startswith(INHERITED_HEALTH_PREFIX)}
        for row in rows if self._unproven else ():
            key = fold(row.check_id)
            entry = self._entries.get(key)
            if entry is None or key not in self._unproven:
                continue
            unlisted.discard(key)
            if (adopted := with_result(entry.row, row)) != entry.row:
                changed.add(fold(entry.definition.service_id))
                self.set_row(key, adopted)
        for key in unlisted:
            definition = self._entries[key].definition
            self.presume_result(key, mirrored_by(definition))
            changed.add(fold(definition.service_id))
        return changed
