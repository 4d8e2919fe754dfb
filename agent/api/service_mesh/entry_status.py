"""The `Status` of api-gateway, http-route and tcp-route entries, which is computed for each read."""

import threading
from collections.abc import Mapping
from typing import Final

from agent.api.common.json_forms import JsonObject, config_entry_json
from agent.sidecars.chain_check import offload
from agent.sidecars.scopes import ENTRIES_BY_KIND, merge_entries
from agent.state.backend import Backend
from mesh.effective.compiler import ConfigCompiler
from mesh.gateways.consul.compiler import ConsulCompiler
from mesh.gateways.model import Condition, Status
from mesh.model.config_entry import ConfigEntry
from mesh.model.query import ReadOptions
from mesh.traffic.effective import Entries
from mesh.traffic.gateways import API_GATEWAY, HTTP_ROUTE, TCP_ROUTE
from mesh.traffic.graph import by_name
from mesh.traffic.sources import Source, entry_source

KINDS_WITH_STATUS: Final = (API_GATEWAY, HTTP_ROUTE, TCP_ROUTE)


class EntryStatuses:
    """The source of the statuses. It keeps what it has compiled between reads."""

    def __init__(self, datacenter: str) -> None:
        self._configs = ConfigCompiler()
        self._compiler = ConsulCompiler(datacenter)
        self._lock = threading.Lock()  # a compilation may run in a thread, and continues if its request is cancelled

    async def read(self, backend: Backend, options: ReadOptions) -> Mapping[Source, Status]:
        """Return the status of every entry. A route's status depends on entries that its reader need not see."""
        stored = by_name(merge_entries([(await backend.read(query, options)).value for query in ENTRIES_BY_KIND]))
        return await offload(stored, lambda: self._statuses(stored))

    def _statuses(self, stored: Entries) -> Mapping[Source, Status]:
        with self._lock:
            return self._compiler.compile(self._configs.compile(stored)).statuses


def json_with_status(entry: ConfigEntry, statuses: Mapping[Source, Status]) -> JsonObject:
    """Convert an entry to JSON, with its conditions in Consul's form."""
    conditions = statuses.get(entry_source(entry), Status()).conditions
    return config_entry_json(entry) | {"Status": {"Conditions": [_condition(entry, one) for one in conditions]}}


def _condition(entry: ConfigEntry, condition: Condition) -> JsonObject:
    """Convert a condition. Its `Resource` is a route's parent, a gateway's listener, or the entry itself."""
    kind, name, section = entry.kind, entry.name, condition.subject
    if kind != API_GATEWAY and condition.subject:
        kind, (name, _colon, section) = API_GATEWAY, condition.subject.partition(":")
    return {
        "Type": condition.type,
        "Status": str(condition.status),
        "Reason": condition.reason,
        "Message": condition.message,
        "Resource": {"Kind": kind, "Name": name, "SectionName": section},
        "LastTransitionTime": None,
    }
