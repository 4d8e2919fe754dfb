"""Instances of one service that share a host do not share their namespaces. No test here opens a connection."""

import pytest

from mesh.acl.ports import PortUse
from tests.agent.host.services.shared_host import SHOP, host, meshed, register, upstream, withheld


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_an_instance_cannot_send_requests_with_the_namespace_of_another_token(order):
    state = host()
    prod = meshed("shop", 8080, Upstreams=upstream(9191)) | {"ID": "prod", "Meta": {"namespace": "prod"}}
    borrowing = meshed("shop", 9191) | {"Check": {"HTTP": "http://localhost:9191/", "Interval": "10s"}}
    for at in order:
        state.tenants.unsettled.clear()
        await register(state, (prod, borrowing)[at], SHOP, token=f"token-{at}")
    assert "shop-sidecar-proxy" in state.tenants.unsettled
    assert withheld(state, "shop", "forward", 9191)
    assert state.tenants.check_objection("shop", PortUse("check", 9191)) is not None
    assert state.tenants.objection("prod-sidecar-proxy", "shop", PortUse("forward", 8080)) is None
    await register(state, borrowing, SHOP, token="token-0")
    assert not withheld(state, "shop", "forward", 9191)
