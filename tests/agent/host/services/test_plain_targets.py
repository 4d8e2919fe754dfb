"""No registration or config entry makes a proxy connect to another service's port on its host."""

import pytest

from agent.host.sidecars.isolation import Isolation
from mesh.acl.authorizer import ALLOW_ALL
from mesh.envoy.options import Options
from mesh.envoy.render import render
from mesh.model.catalog import Service
from mesh.model.check import ServiceHealth
from mesh.proxy.sidecar_config import EndpointConfig, GatewayListener, OutboundListener, TargetConfig
from tests.agent.host.services.shared_host import API_PORT, SHOP, host, meshed, register, upstream
from tests.support.agents.workers import Authority
from tests.support.gateways.terminating import NODE, rendered
from tests.support.state.acl_states import authorizer_with

BILLING = authorizer_with("service:write:billing*")
DB = authorizer_with("service:write:db")
CA = Authority()
APPLICATION, UPSTREAM, LEDGER = 8080, 9191, 5432


@pytest.fixture
async def state():
    state = host()
    await register(state, meshed("billing", APPLICATION, Upstreams=upstream(UPSTREAM)), BILLING)
    await register(state, {"Name": "billing-ledger", "Port": LEDGER}, BILLING)
    return state


def proxy(**parts):
    return CA.sidecar("out", **parts)


def terminating(address, port, *, as_destination=False):
    """Return a terminating gateway whose linked service `db` has this address."""
    if as_destination:
        link = rendered(
            [], {"Kind": "service-defaults", "Name": "db", "Destination": {"Addresses": [address], "Port": port}}
        )
    else:
        link = rendered([ServiceHealth(NODE, Service("db", "db", address=address, port=port), ())])
    return proxy(gateway=(GatewayListener("127.0.0.1", 8443, 8443, link.chains),))


def calling(endpoint_id, port, address="127.0.0.1"):
    target = TargetConfig("db", (), (EndpointConfig(endpoint_id, address, port),), service="db", plain=True)
    return proxy(outbound=(OutboundListener("127.0.0.1", 7000, target),))


def endpoints(state, config, isolation=None):
    served = (isolation or Isolation(state.tenants, lambda: True)).confine(None, config)
    targets = [one.target for one in served.outbound]
    targets += (target for one in served.gateway for chain in one.chains for target in chain.targets)
    return [endpoint for target in targets for endpoint in target.endpoints]


@pytest.mark.parametrize("port", [APPLICATION, UPSTREAM, LEDGER, API_PORT])
async def test_a_linked_or_directly_called_service_reaches_no_port_of_another(state, port):
    for address in ("127.0.0.1", "localhost", "0.0.0.0", "::1", "::ffff:127.0.0.1"):
        assert endpoints(state, terminating(address, port)) == []
        assert endpoints(state, calling("n1/db", port, address)) == []
    assert endpoints(state, terminating("127.0.0.1", port, as_destination=True)) == []
    assert len(endpoints(state, terminating("192.0.2.7", port))) == 1


async def test_an_external_host_may_be_any_port_that_does_not_bypass_a_sidecar(state):
    served = [port for port in (APPLICATION, UPSTREAM, LEDGER, API_PORT) if endpoints(state, calling("host", port))]
    assert served == [LEDGER, API_PORT]


async def test_an_endpoint_goes_when_another_service_takes_its_port_and_returns_afterwards(state):
    isolation, config = Isolation(state.tenants, lambda: True), terminating("127.0.0.1", 81)
    assert isolation.confine(None, config) is config
    await register(state, meshed("shop", 81), SHOP)
    assert isolation.take_outdated() == {config.proxy_id}
    assert endpoints(state, config, isolation) == []
    assert "port 81 is used by service shop on this host" in "".join(isolation.problems(config.proxy_id))
    await state.remove_service("shop")
    assert len(endpoints(state, config, isolation)) == 1


async def test_registering_the_same_port_gives_access_only_with_the_permission_for_both(state):
    for port in (APPLICATION, LEDGER):
        for _ in range(2):
            await register(state, {"Name": "db", "Port": port}, DB)
            assert endpoints(state, terminating("127.0.0.1", port)) == []
        for both in (ALLOW_ALL, authorizer_with("service:write:db", "service:write:billing*")):
            await register(state, {"Name": "db", "Port": port}, both)
            assert len(endpoints(state, terminating("127.0.0.1", port))) == 1


async def test_a_later_registration_of_the_same_port_does_not_cut_off_a_linked_service(state):
    await register(state, {"Name": "db", "Port": 81}, DB)
    await register(state, {"Name": "shop", "Port": 81}, SHOP)
    await register(state, {"Name": "db", "Port": 81}, DB)
    assert len(endpoints(state, terminating("127.0.0.1", 81))) == 1


async def test_a_host_name_is_checked_by_the_workers_and_not_called_by_envoy(state):
    assert [one.denied for one in endpoints(state, terminating("db.example", 81))] == [()]
    assert [one.denied for one in endpoints(state, terminating("db.example", APPLICATION))] == [("",)]
    served = Isolation(state.tenants, lambda: True).confine(None, calling("n1/db", APPLICATION, "db.example"))
    resources = render(served, Options())
    assert "db.example" not in str((resources.clusters, resources.endpoints))
    assert "the host name db.example" in str(resources.approximations)


async def test_nothing_is_removed_unless_acls_are_enforced(state):
    is_enforced = []
    isolation, config = Isolation(state.tenants, lambda: bool(is_enforced)), terminating("127.0.0.1", APPLICATION)
    assert isolation.confine(None, config) is config
    is_enforced.append(True)
    assert endpoints(state, config, isolation) == []
