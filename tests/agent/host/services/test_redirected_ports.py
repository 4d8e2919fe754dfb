"""A port that `mesh redirect-traffic` has closed stays with its service. A set stands in for the kernel's rules."""

import re

import pytest

from mesh.capture.redirection import Redirection, nftables_script
from mesh.errors import PermissionDenied
from tests.agent.host.services.shared_host import SHOP, host, meshed, register, withheld
from tests.support.state.acl_states import authorizer_with

pytestmark = pytest.mark.sources

LEDGER = authorizer_with("service:write:ledger*", "service:read:*")
TAKING = {
    "sidecar": meshed("shop", 7003),
    "no sidecar": {"Name": "shop", "Port": 7003},
    "check": {"Name": "shop", "Check": {"HTTP": "http://127.0.0.1:7003/", "Interval": "9s"}},
    "the sidecar's port": meshed("shop", 81, {"Port": 21000}),
}


@pytest.fixture
def dropped(monkeypatch):
    addresses = set()
    monkeypatch.setattr("agent.host.services.redirected_ports.is_dropped", addresses.__contains__)
    return addresses


def probes(proxy_id):
    rules = Redirection(proxy_id=proxy_id, service_port=7003, inbound_port=21000, local_users=frozenset({1}))
    lines = (line for line in nftables_script(rules).splitlines() if "l4proto udp" in line)
    return {address for line in lines for address in re.findall(r"127[0-9.]+", line)}


async def start_ledger(state, service_id, port=7003):
    await register(state, meshed("ledger", port) | {"ID": service_id}, LEDGER)
    return state.service(f"{service_id}-sidecar-proxy").port


async def stopped_ledger(dropped, data_dir=None, proxy_id="ledger-1-sidecar-proxy"):
    state = host(data_dir)
    assert await start_ledger(state, "ledger-1") == 21000
    dropped |= probes(proxy_id)
    await state.remove_service("ledger-1")
    return state


@pytest.mark.parametrize("body", TAKING.values(), ids=TAKING)
async def test_a_redirected_port_stays_reserved_through_a_restart_until_its_rules_are_removed(body, dropped, tmp_path):
    state = await stopped_ledger(dropped, tmp_path)
    await state.flush()
    restarted = host(tmp_path)
    await restarted.restore()
    for agent in (state, restarted):
        with pytest.raises(PermissionDenied, match="'service:write' on \"ledger\""):
            await register(agent, body, SHOP)
    dropped.clear()
    await register(restarted, body, SHOP)


@pytest.mark.parametrize("proxy_id", ["ledger-1-sidecar-proxy", "ledger-sidecar-proxy"])
async def test_the_sidecar_of_each_new_id_gets_the_port_to_which_the_rules_lead(proxy_id, dropped):
    state = await stopped_ledger(dropped, proxy_id=proxy_id)
    assert await start_ledger(state, "ledger-elsewhere", 7005) != 21000
    for service_id in ("ledger-2", "ledger-3", "ledger-1"):
        assert await start_ledger(state, service_id) == 21000
        assert not withheld(state, service_id, "forward", 7003)
        await state.remove_service(service_id)


async def test_two_instances_never_get_the_same_sidecar_port(dropped):
    state = await stopped_ledger(dropped)
    assert [await start_ledger(state, service_id) for service_id in ("ledger-2", "ledger-3")] == [21000, 21001]


async def test_another_service_with_the_former_id_does_not_get_the_redirected_calls(dropped):
    state = await stopped_ledger(dropped)
    await register(state, meshed("shop", 81) | {"ID": "ledger-1"}, authorizer_with("service:write:*"))
    assert state.service("ledger-1-sidecar-proxy").port != 21000


async def test_a_reservation_returns_with_rules_that_were_flushed(dropped):
    state = await stopped_ledger(dropped)
    dropped.clear()
    await register(state, {"Name": "shop", "Port": 81}, SHOP)
    dropped |= probes("ledger-1-sidecar-proxy")
    with pytest.raises(PermissionDenied):
        await register(state, meshed("shop", 7003), SHOP)


async def test_a_service_that_declared_the_port_meanwhile_does_not_lock_the_owner_out(dropped):
    state = host()
    await start_ledger(state, "ledger-1")
    dropped |= probes("ledger-1-sidecar-proxy")
    await register(state, TAKING["no sidecar"], SHOP)
    await state.remove_service("ledger-1")
    assert await start_ledger(state, "ledger-2") == 21000
    assert not withheld(state, "ledger-2", "forward", 7003)
