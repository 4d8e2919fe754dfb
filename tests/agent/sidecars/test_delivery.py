"""The delivery of configurations to a data plane."""

import random
from types import SimpleNamespace

from agent.sidecars.delivery import Delivery
from agent.sidecars.tracing import Tracing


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
