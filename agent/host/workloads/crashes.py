"""Crashed containers in the catalog, where every host's `mesh check` and the web UI find them.

Each is a critical instance without a port or a sidecar, so no proxy calls it. Only the instance's record is stored.
"""

import logging
from contextlib import suppress

from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.host.services.records import ServiceRecords
from agent.host.workloads.definition import NEVER
from mesh.errors import MeshError, NotFound
from mesh.model.host_workloads import CRASH_CHECK_NAME, CRASHED_KEY, health_check_id
from mesh.workloads.lifecycle.instances import Crash, Instance

_LOG = logging.getLogger("mesh.workloads")


class CrashRegistrations:
    def __init__(self, state: LocalState, records: ServiceRecords) -> None:
        self._state = state
        self._records = records
        self._registered: set[Crash] = set()

    async def update(self) -> None:
        """Make the registrations match the records."""
        crashes = {crash: instance for instance, crash in self._records.instances.crashed()}
        for crash in self._registered - crashes.keys():
            with suppress(NotFound):  # an operator has deregistered it
                await self._state.remove_service(crash.report_id)
        for crash in crashes.keys() - self._registered:
            try:
                await self._register(crashes[crash], crash)
            except MeshError as error:
                _LOG.warning("cannot show the crash of %s in the catalog: %s", crashes[crash].record.name, error)
        self._registered = set(crashes)

    async def _register(self, instance: Instance, crash: Crash) -> None:
        check_id, meta = health_check_id(crash.report_id), (instance.record.labels or {}) | {CRASHED_KEY: "true"}
        check = {"CheckID": check_id, "Name": CRASH_CHECK_NAME, "TTL": NEVER}
        definition = service_definition({"ID": crash.report_id, "Name": instance.service, "Meta": meta, "Check": check})
        await self._state.add_service(definition, source="config", token=self._records.token_for(instance.service))
        self._state.update_check(check_id, status="critical", output=crash.reason)
