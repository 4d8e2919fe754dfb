"""Change tracking for this host's services. Handling one changed registration does not scan the others."""

from collections.abc import Callable
from typing import Protocol

from agent.cluster.ca.declarations import Declaration, declaration_of
from mesh.model.catalog import Service
from mesh.names import fold

Replaced = tuple[Service | None, Service | None]  # a service's previous and current registration


class LocalServices(Protocol):
    """The part of `agent.host.services.local_state.LocalState` that is needed here."""

    def service(self, service_id: str) -> Service | None:
        """Return the service with this ID, which may be folded, or None."""
        ...

    def token_of(self, service_id: str) -> str:
        """Return the secret of the ACL token that registered the service, or "" if there was none."""
        ...

    def keys(self) -> tuple[str, ...]:
        """Return the folded IDs of all services. The result may contain other IDs too."""
        ...

    def track(self) -> dict[str, None]:
        """Return a dict that receives the folded ID of each service that changes from now on."""
        ...

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for every change. Return a function that removes it."""
        ...


class Registrations:
    """This agent's services as of the last call to `look`."""

    def __init__(self, services: LocalServices) -> None:
        self.by_id: dict[str, Service] = {}
        self.declarations: dict[str, Declaration] = {}  # by ID, of the services that declare a namespace
        self._services = services
        self._known: dict[str, Service] = {}  # by folded ID
        self._updates = services.track()
        self._updates.update(dict.fromkeys(services.keys()))

    def tokens_changed(self) -> None:
        """Read the tokens again at the next `look`: services from configuration files use a token of the agent."""
        self._updates.update(dict.fromkeys(map(fold, self.declarations)))

    def look(self) -> list[Replaced]:
        """Return the services that have changed since the last call."""
        found: list[Replaced] = []
        for key in tuple(self._updates):
            del self._updates[key]
            former, service = self._known.pop(key, None), self._services.service(key)
            if service is not None:
                self._known[fold(service.service_id)] = service
            declared = None if service is None else declaration_of(service.meta, self._services.token_of(key))
            earlier = None if former is None else self.declarations.pop(former.service_id, None)
            if service is not None and declared is not None:
                self.declarations[service.service_id] = declared
            if service is not former or declared != earlier:  # else only a check has changed
                found.append((former, service))
        for former, _ in found:
            if former is not None:
                del self.by_id[former.service_id]
        self.by_id.update((service.service_id, service) for _, service in found if service is not None)
        return found
