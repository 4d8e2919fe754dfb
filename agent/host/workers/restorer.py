"""Serving from the configuration that an earlier release stored, until the agent has rendered its first one."""

import logging
from collections.abc import Callable, Sequence

import trio

from agent.host.workers.configurator import Configurator
from agent.host.workers.former_configs import FormerConfigs
from agent.host.workers.place import WorkerSlot
from mesh.errors import Refused, Unreachable
from mesh.proxy.sidecar_config import WorkerConfig

_LOG = logging.getLogger("mesh.supervisor")

CHECK_S = 0.25


async def restore(
    stored: FormerConfigs,
    group: str,
    configurator: Configurator,
    places: Sequence[WorkerSlot],
    start_workers: Callable[[], None],
) -> None:
    """Give the stored configuration to the slots that have no serving worker, and remove what is deregistered later.

    Adopted workers keep their own, which may have newer endpoints and more proxies.
    """
    contact, is_adopted = stored.contact, any(place.serves for place in places)

    def is_needed() -> bool:
        return not all(place.serves for place in places) if is_adopted else contact.is_cut_off

    await _until(lambda: contact.is_rejected or is_needed(), configurator)
    if contact.is_rejected:
        await trio.to_thread.run_sync(stored.discard, group)
    if configurator.has_rendered:
        return
    if not (config := stored.still_registered(await trio.to_thread.run_sync(stored.read, group))).sidecars:
        return
    async with configurator.lock:
        if not await configurator.restore(config):
            return
    _LOG.warning("starting %d proxies from their stored configuration until a server responds", len(config.sidecars))
    start_workers()
    await _follow_deregistrations(stored, configurator, config)
    await trio.to_thread.run_sync(stored.discard, group)


async def _follow_deregistrations(stored: FormerConfigs, configurator: Configurator, config: WorkerConfig) -> None:
    while config.sidecars and not configurator.has_rendered:
        await trio.sleep(4 * CHECK_S)
        if (kept := stored.still_registered(config)) is not config:
            try:
                async with configurator.lock:
                    await configurator.reduce(kept)
                config = kept
            except (Refused, Unreachable) as error:
                _LOG.debug("cannot remove a deregistered proxy yet: %s", error)


async def _until(condition: Callable[[], bool], configurator: Configurator) -> None:
    while not (configurator.has_rendered or condition()):  # noqa: ASYNC110 - no event reports these conditions
        await trio.sleep(CHECK_S)
