"""The health of the instances that a worker's sidecars serve (`mesh.proxy.confirmation`)."""

from collections.abc import Iterable

from mesh.proxy.confirmation import AgentPresence, Confirmer
from mesh.proxy.sidecar_config import SidecarConfig


class OwnHealths:
    """The confirmer of each sidecar, by proxy ID."""

    def __init__(self, agent: AgentPresence) -> None:
        self._agent = agent
        self.confirmers: dict[str, Confirmer] = {}

    def update(self, before: Iterable[SidecarConfig], after: Iterable[SidecarConfig]) -> None:
        """Replace the confirmers of the changed and removed sidecars."""
        for sidecar in before:
            self.confirmers.pop(sidecar.proxy_id, None)
        for sidecar in after:
            if sidecar.own_health is not None:
                self.confirmers[sidecar.proxy_id] = Confirmer(self._agent, sidecar.own_health, sidecar.service_metadata)
