"""Notices tags that a tool has changed in the catalog, for services with `enable_tag_override`.

Such a tag can be a role, and callers in the mesh read it from the sidecar. The sidecar cannot wait for the next full
sync to get it.
"""

import random
from collections.abc import Callable
from typing import NoReturn

import trio

from agent.cluster.state.backend import Backend
from agent.cluster.state.follow import follow
from agent.host.services.local_state import LocalState
from mesh.model.catalog import NodeServices
from mesh.model.query import GetNodeServices, IndexedResult
from mesh.names import fold


class TagOverrides:
    """Watches this node in the catalog while one of its services has that setting. `notify` starts a full sync."""

    def __init__(self, state: LocalState, backend: Backend, notify: Callable[[], None]) -> None:
        self._state = state
        self._backend = backend
        self._notify = notify
        self._updates = state.track()
        self._keys: set[str] = set()
        self._is_needed = trio.Event()
        self._watch = trio.CancelScope()
        self._updates.update(dict.fromkeys(state.keys()))
        self._find_services()
        state.subscribe(self._find_services)

    async def run(self, rng: random.Random) -> NoReturn:
        """Watch until cancelled."""
        while True:
            await self._is_needed.wait()
            with trio.CancelScope() as self._watch:
                if self._keys:
                    await follow(self._backend, GetNodeServices(self._state.node_name), self._compare, rng=rng)

    def _find_services(self) -> None:
        for key in self._updates:
            self._keys.discard(key)
            if (service := self._state.service(key)) and service.enable_tag_override:
                self._keys.add(key)
        self._updates.clear()
        if self._keys:
            self._is_needed.set()
        elif self._is_needed.is_set():
            self._is_needed = trio.Event()
            self._watch.cancel()

    def _compare(self, result: IndexedResult[NodeServices | None]) -> None:
        for row in result.value.services if result.value else ():
            service = self._state.service(row.service_id) if fold(row.service_id) in self._keys else None
            if service is not None and service.tags != row.tags:
                self._notify()
                return
