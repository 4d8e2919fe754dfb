"""The delivery of configurations to a data plane."""

import random
from types import SimpleNamespace

import trio
from msgspec.structs import replace

from agent.host.sidecars.delivery import PUSH_S, Delivery
from agent.host.sidecars.tracing import Tracing
from mesh.errors import Refused, Unreachable
from tests.support.agents.workers import Authority


async def test_a_change_of_the_data_plane_during_a_push_causes_another_push():
    pushes = []

    async def configure(config):
        pushes.append(config)
        if len(pushes) == 1:
            delivery.worker_changed()
        return {}

    delivery = Delivery(SimpleNamespace(running=True, configure=configure), Tracing(), random.Random(1))
    for _ in range(3):
        await delivery.push({})
    assert len(pushes) == 2


async def test_a_sidecar_is_pending_until_it_is_served_and_again_while_the_workers_do_not_respond(autojump_clock):
    errors = []

    async def configure(config):
        if errors and config.sidecars:
            raise errors[0]
        return {}

    delivery = Delivery(SimpleNamespace(running=True, configure=configure), Tracing(), random.Random(1))
    first = {"web": Authority().sidecar("web")}
    second = {"web": replace(first["web"], trust_domain="other")}
    assert delivery.sync_state(first) == "pending"
    await delivery.push(first)
    assert delivery.sync_state(first) == "synced"
    errors[:] = [Unreachable("no worker")]
    await delivery.push(second)
    assert delivery.sync_state(second) == "syncing"
    await trio.sleep(PUSH_S + 1)
    assert delivery.sync_state(second) == "pending"
    errors[:] = [Refused("invalid")]
    await delivery.push(second)
    assert delivery.sync_state(second) == "rejected"
    errors.clear()
    delivery.worker_changed()
    await delivery.push(second)
    assert delivery.sync_state(second) == "synced"
