"""The role of an agent that runs in the pod that it serves, beside an application or as a gateway."""

from collections.abc import Mapping

from agent.integrations.kubernetes.proxy.pods import Pods


class SidecarRole:
    """A sidecar is ready when its proxies listen. The pod's readiness depends on that, and so cannot be part of it."""

    def __init__(self) -> None:
        self.serves_own_pod = True
        self.agent_settings: Mapping[str, object] = {}

    async def run(self, pods: Pods) -> None:
        """Do nothing, because the pod's address is known from the start."""

    def why_not_ready(self, pods: Pods) -> str:
        """Return the reason why the probes fail, or ""."""
        if not pods.roster.workloads():
            return "the controller does not list this pod; see its events"
        return next((f"{key}: {reason}" for key, reason in pods.registrar.obstacles().items()), "")
