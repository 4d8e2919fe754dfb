"""The clients and caches that the controller's tasks share."""

import trio

from agent.http.api_client import AgentClient
from agent.kubernetes.backends import Backends
from agent.kubernetes.client import KubeClient
from agent.kubernetes.events import Events
from agent.kubernetes.exposures import Exposures
from agent.kubernetes.informer import Informer
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.kinds import NAMESPACE, POD, SERVICE
from mesh.kubernetes.objects import Object, Pod, Service


class Context:
    """The shared state of one controller. A task that alone needs a kind runs its own informer."""

    def __init__(self, config: ControllerConfig, kube: KubeClient, agent: AgentClient) -> None:
        self.config = config
        self.kube = kube
        self.agent = agent
        self.events = Events(kube)
        self.backends = Backends()
        self.exposures = Exposures()
        self.namespaces = Informer(kube, NAMESPACE, Object)
        self.pods = Informer(kube, POD, Pod)
        self.services = Informer(kube, SERVICE, Service)

    def is_synced(self) -> bool:
        """Return whether the caches are complete."""
        return all(informer.synced.is_set() for informer in (self.namespaces, self.pods, self.services))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the caches current until cancelled. The task has started once they are complete."""
        informers = (self.namespaces, self.pods, self.services)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.events.run)
            for informer in informers:
                nursery.start_soon(informer.run)
            for informer in informers:
                await informer.synced.wait()
            task_status.started()
