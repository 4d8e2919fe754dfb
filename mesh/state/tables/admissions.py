"""The admission list. `mesh.ca.admission` decides by it."""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from mesh.model.command import AdmissionsChange
from mesh.model.security.admissions import LOOPBACK, MACHINE, PRIVATE, AdmissionEntry
from mesh.model.security.agent_tls import AgentTls, Approval, JoinToken

HOSTS_MAX: Final = 100_000  # hosts that vanish without a leave stay listed; beyond this, the oldest entry ends


class AdmissionTable:
    """The entries by ID, oldest first. The members' entries are apart in `hosts`, so that no join reads them all."""

    def __init__(self, entries: Iterable[AdmissionEntry] = (), index: int = 0) -> None:
        self.hosts: dict[str, AdmissionEntry] = {}
        self.others: dict[str, AdmissionEntry] = {}
        self.index = index
        self.put(entries)

    def all(self) -> tuple[AdmissionEntry, ...]:
        """Return every entry, also those that have ended since the last change."""
        return (*self.others.values(), *self.hosts.values())

    def get(self, entry_id: str) -> AdmissionEntry | None:
        """Return the entry with this ID, or None."""
        return self.hosts.get(entry_id) or self.others.get(entry_id)

    def put(self, entries: Iterable[AdmissionEntry]) -> None:
        """Add entries, or replace those with the same IDs."""
        for entry in entries:
            (self.hosts if entry.kind == "host" and not entry.pin else self.others)[entry.entry_id] = entry

    def apply(self, command: AdmissionsChange, index: int) -> None:
        """Make a change, and remove the entries that have ended by themselves."""
        ended = [entry_id for entry_id, entry in self.others.items() if entry.has_ended(command.now_s)]
        for entry_id in (*ended, *command.end):
            self.hosts.pop(entry_id, None)
            self.others.pop(entry_id, None)
        self.put(command.put)
        while len(self.hosts) > HOSTS_MAX:
            del self.hosts[next(iter(self.hosts))]
        self.index = index


def first_admissions(state: AgentTls) -> AdmissionTable:
    """Return the list of a cluster that has not changed it yet: a new one, or one of an earlier format level."""
    entries = [
        AdmissionEntry(kind="key", role="client"),
        AdmissionEntry(kind="key", role="server"),
        AdmissionEntry(kind="network", role="client", address=MACHINE),
        AdmissionEntry(kind="network", role="server", address=LOOPBACK),
        *(AdmissionEntry(kind="token", **asdict(token)) for token in state.join_tokens),
        *(AdmissionEntry(kind="host", **asdict(approval)) for approval in state.admission.approvals),
    ]
    if until_s := state.admission.open_until_s:
        entries.append(AdmissionEntry(kind="network", role="client", address=PRIVATE, expires_at_s=until_s))
    return AdmissionTable(entries, state.modify_index)


def with_admissions(state: AgentTls, table: AdmissionTable) -> AgentTls:
    """Return `state` with the entries for which servers of `PREVIOUS` have a field."""
    entries, private = table.others.values(), table.get(f"network:{PRIVATE}")
    tokens = (msgspec.convert(one, JoinToken, from_attributes=True) for one in entries if one.kind == "token")
    approvals = (msgspec.convert(one, Approval, from_attributes=True) for one in entries if one.pin)
    admission = replace(
        state.admission, approvals=tuple(approvals), open_until_s=private.expires_at_s if private else 0.0
    )
    return replace(
        state,
        join_tokens=tuple(tokens),
        admission=admission,
        clients_by_token=state.clients_by_token or not table.get("key:client"),
        servers_by_token=state.servers_by_token or not table.get("key:server"),
    )
