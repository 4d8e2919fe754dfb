"""Starts both directions of the catalog sync."""

import trio

from agent.integrations.kubernetes.context import Context
from agent.integrations.kubernetes.informer import Informer
from agent.integrations.kubernetes.sync.to_kubernetes import ServiceWriter
from agent.integrations.kubernetes.sync.to_mesh import CatalogWriter
from mesh.kubernetes.kinds import ENDPOINT_SLICE
from mesh.kubernetes.sync.endpoints import EndpointSlice


async def run_sync(context: Context) -> None:
    """Synchronize until cancelled."""
    slices = Informer(context.kube, ENDPOINT_SLICE, EndpointSlice)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slices.run)
        await slices.synced.wait()
        nursery.start_soon(CatalogWriter(context, slices).run)
        if context.config.sync.to_kubernetes:
            nursery.start_soon(ServiceWriter(context, slices).run)
