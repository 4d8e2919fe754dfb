"""The interface between the agent and whatever runs its proxies."""

from collections.abc import Callable, Mapping
from typing import Protocol

from mesh.proxy.sidecar_config import ListenerKey, WorkerConfig


class DataPlane(Protocol):
    """A runner of proxies. `agent.host.workers.supervisor.WorkerSupervisor` runs them in worker processes."""

    @property
    def running(self) -> bool:
        """True if the data plane may be serving proxies, so that it also has to receive an empty configuration."""

    @property
    def fresh(self) -> bool:
        """True if no proxy of an earlier agent serves traffic, so that a partial configuration interrupts nothing."""

    def listens(self, port: int) -> bool:
        """Return True if the data plane has a listening socket on this port of the host."""

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for when the configuration must be sent again. Return a function that removes it."""

    async def configure(self, config: WorkerConfig) -> Mapping[ListenerKey, str]:
        """Serve exactly the proxies of `config`, and return the reason for each listener that could not be bound.

        Raises Refused if the configuration is rejected; the previous one then stays in effect. Raises Unreachable if
        the data plane does not respond.
        """
