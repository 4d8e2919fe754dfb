"""A token for one service reaches no other service on the same host. No test here opens a connection."""

import json
from copy import copy
from pathlib import Path

import pytest
import trio

from agent.common.config import AgentConfig
from agent.common.definitions import check_definition, service_definition
from agent.host.services.local_state import LocalState
from agent.host.sidecars.isolation import Isolation
from agent.host.sidecars.registered import Sidecar
from agent.migrations.data_dir import migrate_data_dir
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.ports import PortUse
from mesh.acl.tenants import Tenant, Tenants
from mesh.acl.usage import Usage
from mesh.errors import PermissionDenied
from mesh.model.catalog import Proxy, Service
from mesh.proxy.sidecar_config import InboundListener, SidecarConfig
from mesh.proxy.workers.any_port import inbound_at
from mesh.proxyconfig.inbound import with_ports
from tests.agent.host.services.shared_host import API_PORT, SHOP, host, meshed, register, upstream, withheld
from tests.support.state.acl_states import authorizer_with

BILLING = authorizer_with("service:write:billing*", "service:read:*")
BOTH = authorizer_with("service:write:shop*", "service:write:billing*")
CONTAINER = "192.0.2.7"  # a documentation address, which no host has


def named(*ports: int) -> list[dict]:
    return [{"Name": f"port-{port}", "Port": port} for port in ports]


def exposing(local_port: int, listener_port: int = 7001, path: str = "/x") -> dict:
    return {"Paths": [{"Path": path, "ListenerPort": listener_port, "LocalPathPort": local_port}]}


def proxy_for(name: str, destination_id: str, **proxy: object) -> dict:
    given = {"DestinationServiceName": name, "DestinationServiceID": destination_id, **proxy}
    return {"Name": f"{name}-proxy", "Kind": "connect-proxy", "Port": 7002, "Proxy": given}


def checked(**check: object) -> dict:
    return {"Name": "shop", "Check": {"Interval": "10s", **check}}


VICTIM = meshed(
    "billing", 8080, {"Port": 20000}, Upstreams=upstream(9191) + upstream(9192, "0.0.0.0"), Mode="transparent",
    Expose=exposing(9102, 7100),
) | {"Check": {"HTTP": "http://localhost:9090/health", "Interval": "10s"}}  # fmt: skip

REACHING = {
    "own port": meshed("shop", 8080),
    "local service port": meshed("shop", 81, LocalServicePort=8080),
    **{
        f"local service address {address}": meshed("shop", 8080, LocalServiceAddress=address)
        for address in ("127.0.0.9", "localhost", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1")
    },
    "named port": meshed("shop", 81) | {"Ports": named(81, 8080)},
    "named local port": meshed("shop", 81, LocalServicePorts=named(81, 9191)),
    "workload's port": meshed("shop", 81, Config={"workload_ports": {"direct": {"8080": []}}}),
    "exposed application": meshed("shop", 81, Expose=exposing(8080)),
    "exposed second port": meshed("shop", 81, Expose=exposing(9102)),
    "exposed port of a check": meshed("shop", 81, Expose=exposing(9090)),
    "exposed upstream": meshed("shop", 81, Expose=exposing(9191)),
    "upstream as application": meshed("shop", 9191),
    "same upstream": meshed("shop", 81, Upstreams=upstream(9191)),
    **{
        f"upstream on {address} {port}": meshed("shop", 81, Upstreams=upstream(port, address))
        for address, port in (("0.0.0.0", 9191), ("::", 9191), ("::1", 9191), ("localhost", 9191), ("127.0.0.9", 9192))
    },
    "upstream on the application": meshed("shop", 81, Upstreams=upstream(8080)),
    "upstream on the port of a check": meshed("shop", 81, Upstreams=upstream(9090)),
    "upstream on the sidecar": meshed("shop", 81, Upstreams=upstream(20000)),
    "sidecar port": meshed("shop", 81, {"Port": 20000}),
    "bind_port": meshed("shop", 81, Config={"bind_port": 9191}),
    "listener port": meshed("shop", 81, Expose=exposing(81, 7100)),
    "transparent": meshed("shop", 81, Mode="transparent"),
    "outbound listener port": meshed("shop", 81, TransparentProxy={"OutboundListenerPort": 9191}),
    "destination ID": proxy_for("shop", "BILLING", LocalServicePort=81),
    "http check": checked(HTTP="http://127.0.0.1:8080/pay", Method="POST"),
    "grpc check": checked(GRPC="localhost:9191/db"),
}


async def restarted(data_dir: Path) -> LocalState:
    state = host(data_dir)
    await state.restore()
    return state


@pytest.mark.parametrize("body", REACHING.values(), ids=REACHING)
async def test_a_port_or_id_of_another_service_takes_write_permission_on_it(body):
    state = host()
    await register(state, VICTIM, BILLING)
    before = state.services()
    with pytest.raises(PermissionDenied, match="'service:write' on \"billing\""):
        await register(state, body, SHOP)
    assert state.services() == before
    await register(state, body, BOTH)
    await register(state, VICTIM, BILLING)  # what came later does not keep it from registering again
    await register(state, body, SHOP)


@pytest.mark.parametrize("body", REACHING.values(), ids=REACHING)
async def test_a_service_is_denied_what_another_has_taken_first_also_after_a_restart(body, tmp_path):
    await register(host(tmp_path), body, SHOP)
    with pytest.raises(PermissionDenied, match="'service:write' on \"shop\""):
        await register(await restarted(tmp_path), VICTIM, BILLING)


@pytest.mark.parametrize(
    "body",
    [
        meshed("shop", 81, Upstreams=upstream(9191, "127.0.0.2")),
        meshed("shop", 8080, LocalServiceAddress=CONTAINER) | {"Address": CONTAINER},
        {"Name": "shop", "Address": "db.example", "Port": 9191},
        {"Name": "shop", "Port": API_PORT},
        checked(TCP="127.0.0.1:8080"),
        checked(HTTP=f"http://127.0.0.1:{API_PORT}/v1/status/leader"),
    ],
)
async def test_a_registration_without_overlap_needs_no_further_permission(body):
    state = host()
    await register(state, VICTIM, BILLING)
    await register(state, body, SHOP)
    assert state.service("shop") is not None


async def test_services_without_sidecars_and_instances_of_one_service_share_a_port():
    state = host()
    for name, who in (("billing", BILLING), ("shop", SHOP)):
        await register(state, {"Name": name, "Port": 80, "Check": {"HTTP": "http://localhost/", "Interval": "9s"}}, who)
    for instance in ("a", "b"):
        await register(state, meshed("shop", 81) | {"ID": instance}, SHOP)
    assert len(state.services()) == 6


async def test_a_denial_names_no_service_that_the_token_may_not_read():
    state = host()
    await register(state, VICTIM, BILLING)
    with pytest.raises(PermissionDenied, match=r"port 8080 \(LocalServicePort\) is used by another service") as denied:
        await register(state, meshed("shop", 8080), authorizer_with("service:write:shop*"))
    assert "billing" not in str(denied.value)


@pytest.mark.parametrize("port", [8080, API_PORT])
async def test_a_port_conflict_advises_another_port_and_no_permission_on_its_owner(port):
    state = host()
    await register(state, VICTIM, BILLING)
    token = copy(SHOP)
    token.accessor = "c151ab8f-c9cb-4457-b463-b85eb1a33ef2"
    assert "mesh acl grant" in str(token.denial("service", "write", "billing"))
    with pytest.raises(
        PermissionDenied, match=r"lacks permission '\w+:write'.*\nReason: .*Choose another port"
    ) as denied:
        await register(state, meshed("shop", port), token)
    assert "mesh acl grant" not in str(denied.value)


async def test_a_path_that_an_operator_exposed_cannot_be_changed_to_another():
    state = host()
    await register(state, VICTIM, BILLING)
    await register(state, meshed("shop", 81, Expose=exposing(8080, path="/metrics")), ALLOW_ALL)
    await register(state, meshed("shop", 81, Expose=exposing(8080, path="/metrics")), SHOP)
    assert not withheld(state, "shop", "forward", 8080)
    assert not withheld(state, "billing", "forward", 8080)
    with pytest.raises(PermissionDenied):
        await register(state, meshed("shop", 81, Expose=exposing(8080, path="/invoices")), SHOP)


async def test_the_port_that_a_separate_sidecar_takes_from_its_service_is_authorized():
    state = host()
    await register(state, {"Name": "billing", "Port": 8080}, BILLING)
    await register(state, {"Name": "shop", "Port": 81}, SHOP)
    await register(state, proxy_for("shop", "shop"), ALLOW_ALL)
    with pytest.raises(PermissionDenied, match="billing"):
        await register(state, {"Name": "shop", "Port": 8080}, SHOP)


@pytest.mark.parametrize("proxy", [{"LocalServicePort": API_PORT}, {"Upstreams": upstream(API_PORT, "::1")}])
async def test_a_port_of_the_agent_takes_agent_write(proxy):
    state = host()
    with pytest.raises(PermissionDenied, match="'agent:write'"):
        await register(state, meshed("shop", 81, **proxy), authorizer_with("service:write:*"))
    await register(state, meshed("shop", 81, **proxy), authorizer_with("service:write:shop*", "agent:write:n1"))


@pytest.mark.parametrize(
    ("body", "use", "port"),
    [
        (meshed("shop", 8080), "forward", 8080),
        (meshed("shop", 81, Expose=exposing(8080)), "forward", 8080),
        (meshed("shop", 9191), "forward", 9191),
        (meshed("shop", 81, Upstreams=upstream(9192)), "listen", 9192),
        (meshed("shop", 81, Upstreams=upstream(8080)), "listen", 8080),
    ],
)
async def test_a_port_that_was_taken_first_is_lost_to_a_registration_of_the_operator(body, use, port, tmp_path):
    state = host(tmp_path)
    await register(state, body, SHOP)
    assert not withheld(state, "shop", use, port)
    await register(state, VICTIM, ALLOW_ALL)
    await register(state, body, SHOP)
    for one in (state, await restarted(tmp_path)):
        assert withheld(one, "shop", use, port)
        assert not withheld(one, "billing", "forward", 8080)
        assert not withheld(one, "billing", "listen", 9192, "0.0.0.0")
    await state.remove_service("billing")
    assert not withheld(state, "shop", use, port)


async def test_tokens_that_may_write_both_services_share_a_port_also_after_a_restart(tmp_path):
    state = host(tmp_path)
    await register(state, meshed("shop", 8080), BOTH, "one")
    await register(state, meshed("billing", 8080), BOTH, "another")
    for one in (state, await restarted(tmp_path)):
        assert not withheld(one, "shop", "forward", 8080)
        assert not withheld(one, "billing", "forward", 8080)


async def test_a_config_entry_gets_no_port_of_another_service_regardless_of_the_sidecars_token():
    state = host()
    await register(state, VICTIM, BILLING)
    await register(state, meshed("shop", 81, Upstreams=upstream(9191, "127.0.0.2")), ALLOW_ALL)
    assert withheld(state, "shop", "forward", 8080)
    assert withheld(state, "shop", "forward", API_PORT)
    assert withheld(state, "shop", "listen", 9191, "0.0.0.0")
    assert not withheld(state, "shop", "forward", 82)
    state.tenants.inherit("billing-sidecar-proxy", [PortUse("listen", 7200)])
    with pytest.raises(PermissionDenied):
        await register(state, meshed("shop", 81, Upstreams=upstream(7200)), SHOP)


async def test_registrations_without_stored_permissions_load_and_lose_only_ports_of_others(tmp_path):
    state = host(tmp_path)
    await register(state, VICTIM, ALLOW_ALL, "billing's")
    await register(state, meshed("shop", 8080, Expose=exposing(9191), Upstreams=upstream(9192)), ALLOW_ALL, "shop's")
    await register(state, meshed("report", 82, Expose=exposing(8080, 7003)), ALLOW_ALL, "billing's")
    await register(state, meshed("spy", 83, Expose=exposing(8080, 7004)), ALLOW_ALL, "spy's")
    for path in (tmp_path / "services").iterdir():
        path.write_text(json.dumps({k: v for k, v in json.loads(path.read_text()).items() if k != "grant"}))
    state = await restarted(tmp_path)
    assert len(state.services()) == 8
    assert withheld(state, "spy", "forward", 8080)
    assert withheld(state, "shop", "forward", 9191)
    assert withheld(state, "shop", "listen", 9192)
    assert not withheld(state, "billing", "forward", 8080)
    assert not withheld(state, "shop", "forward", 8080)  # two services for one port


async def test_a_draining_sidecar_gives_up_a_port_that_another_service_takes_without_an_error(caplog):
    state = host()
    await register(state, meshed("shop", 81), SHOP)
    service = state.service("shop-sidecar-proxy")
    await state.remove_service("shop")
    await register(state, {"Name": "billing", "Port": service.port}, BILLING)
    inbound = InboundListener("0.0.0.0", service.port, "127.0.0.1", 81)
    wanted = SidecarConfig(service.service_id, "shop", "", "", "", "", "", (), inbound)
    served = Isolation(state.tenants, lambda: True).confine(Sidecar(service, service.proxy, 81, (), ()), wanted)
    assert served.inbound is None
    assert "is not served" not in caplog.text


async def test_migrated_named_ports_are_served_unless_they_are_another_services(tmp_path):
    state = host(tmp_path)
    await register(state, VICTIM, ALLOW_ALL, "billing's")
    await register(state, meshed("shop", 81) | {"Ports": named(81, 82, 8080, API_PORT)}, ALLOW_ALL, "shop's")
    for path in (tmp_path / "services").iterdir():
        stored = json.loads(path.read_text())
        del stored["grant"]
        (stored["service"]["proxy"] or {}).pop("local_service_ports", None)
        path.write_text(json.dumps(stored))
    migrate_data_dir(AgentConfig(node_name="n1", data_dir=str(tmp_path)), "id")
    state = await restarted(tmp_path)
    ports = [one.port for one in state.service("shop-sidecar-proxy").proxy.local_service_ports]
    assert ports == [81, 82, 8080, API_PORT]
    default, *others = (
        InboundListener("127.0.0.1", 21001, "127.0.0.1", port, port_name=str(port), is_default_port=port == 81)
        for port in ports
    )
    service = state.service("shop-sidecar-proxy")
    wanted = SidecarConfig(service.service_id, "shop", "", "", "", "", "", (), with_ports((default, *others)))
    isolation = Isolation(state.tenants, lambda: True)
    served = isolation.confine(Sidecar(service, service.proxy, 81, (), ()), wanted)
    assert [one.local_port for one in served.inbound.ports] == [81, 82]
    assert "named 8080 is not served: port 8080 is also used by service billing" in next(
        isolation.problems(service.service_id)
    )
    assert not withheld(state, "billing", "forward", 8080)


async def test_of_two_concurrent_registrations_for_one_id_the_second_is_denied(tmp_path):
    state, denied = host(tmp_path), []

    async def attempt(name: str, who: AclAuthorizer) -> None:
        try:
            await register(state, {"Name": name, "ID": "one"}, who)
        except PermissionDenied:
            denied.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(attempt, "shop", SHOP)
        nursery.start_soon(attempt, "billing", BILLING)
    assert {state.service("one").service, *denied} == {"shop", "billing"}


async def test_replacing_a_sidecar_takes_write_permission_on_its_destination():
    state = host()
    await register(state, proxy_for("billing", "") | {"Name": "shop-sidecar-proxy"}, BOTH)
    with pytest.raises(PermissionDenied, match="billing"):
        await register(state, meshed("shop", 81), SHOP)


async def test_an_assigned_sidecar_port_is_used_by_nothing_else():
    state = host()
    await register(state, meshed("shop", 81, Upstreams=upstream(21001), Expose=exposing(21002)), SHOP)
    await register(state, meshed("billing", 8080), BILLING)
    assert state.service("billing-sidecar-proxy").port == 21003


@pytest.mark.parametrize(
    "check",
    [
        {"HTTP": "http://localhost:8080/", "Interval": "10s"},
        {"ID": "service:billing:2", "TTL": "1m"},
        {"ID": "service:billing", "TTL": "1m"},
        {"AliasService": "billing"},
        {"AliasService": "billing", "AliasNode": "n2"},
        {"AliasNode": "n1"},
    ],
)
async def test_a_separate_check_does_not_reach_another_service(check):
    state = host()
    await register(state, VICTIM, BILLING)
    await register(state, {"Name": "shop"}, SHOP)
    definition = check_definition({"Name": "c", "ServiceID": "shop", **check})
    with pytest.raises(PermissionDenied):
        await state.add_check(definition, authorizer=authorizer_with("service:write:shop"))
    await state.add_check(definition, authorizer=authorizer_with("service:write:*", "node:read:*"))


async def test_a_check_of_the_api_does_not_keep_a_configuration_file_from_loading():
    state = host()
    await register(state, {"Name": "shop", "Check": {"CheckID": "service:billing", "TTL": "1m"}}, SHOP)
    await state.add_service(service_definition(VICTIM), source="config")
    assert state.check("service:billing").service_id == "billing"


async def test_warn_mode_allows_a_shared_port_and_records_only_the_missing_permission():
    state, usage = host(), Usage()
    await register(state, VICTIM, BILLING)
    await register(state, meshed("shop", 8080), usage.recording(SHOP))
    assert [(one.resource, one.access, one.name) for one in usage.notes() if one.refused] == [
        ("service", "write", "billing")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("who", [SHOP, ALLOW_ALL])
def test_a_registration_looks_at_no_unrelated_service(who):
    class Counting(dict):
        reads = 0

        def __getitem__(self, key):
            Counting.reads += 1
            return super().__getitem__(key)

        def __iter__(self):
            raise AssertionError("all registrations were visited")

        items = keys = values = __iter__

    def sidecar(name: str, port: int) -> Tenant:
        proxy = Proxy(destination_service_name=name, destination_service_id=name, local_service_port=port + 1)
        return Tenant(Service(name, f"{name}-proxy", kind="connect-proxy", port=port, proxy=proxy))

    def reads(count: int) -> int:
        tenants = Tenants("n1", (), lambda _address: False)
        tenants._tenants = Counting()
        for number in range(count):
            for one in (
                sidecar(f"s{number}", 10000 + 2 * number),
                Tenant(Service(f"s{number}", f"s{number}", port=80)),
            ):
                tenants.put(one.key, one)
        Counting.reads = 0
        tenants.unsettled.clear()
        parts = (sidecar("shop", 5000), Tenant(Service("shop", "shop", port=80)))
        tenants.authorize(parts, who)
        for part in parts:
            tenants.put(part.key, part)
        assert tenants.unsettled == {"shop-proxy"}
        return Counting.reads

    assert reads(2000) == reads(2)


async def test_a_check_gains_no_permissions_when_an_operator_registers_its_service_again(tmp_path):
    state = host(tmp_path)
    await register(state, checked(CheckID="old", HTTP="http://localhost:8080/"), SHOP)
    await register(state, {"Name": "shop"}, ALLOW_ALL)
    await register(state, VICTIM, ALLOW_ALL)
    for one in (state, await restarted(tmp_path)):
        assert one.tenants.check_objection(one.check_policy.tenant_of("old").key, PortUse("check", 8080)) is not None


async def test_a_sidecar_for_the_servers_takes_operator_write():
    with pytest.raises(PermissionDenied, match="operator:write"):
        await register(host(), proxy_for("consul", ""), authorizer_with("service:write:*"))


async def test_to_register_the_port_of_a_service_with_a_sidecar_is_allowed_and_gives_no_access():
    state = host()
    await register(state, VICTIM, BILLING)
    await register(state, {"Name": "shop", "Port": 8080}, SHOP)
    for body in (meshed("shop", 8080), checked(HTTP="http://localhost:8080/") | {"Port": 8080}):
        with pytest.raises(PermissionDenied):
            await register(state, body, SHOP)
    assert state.tenants.check_objection("shop", PortUse("check", 8080)) is not None  # as after a redirect
    await register(state, meshed("billing", 8080, Expose=exposing(8080, path="/new")), BILLING)
    assert not withheld(state, "billing", "forward", 8080)
    assert state.tenants.shared_ports("billing-sidecar-proxy") == [(8080, "shop")]


async def test_a_listener_for_any_port_leads_to_no_other_service_and_not_to_the_agent():
    state = host()
    await register(state, meshed("shop", 81, Config={"workload_ports": {"all": True}}), SHOP)
    service, isolation = state.service("shop-sidecar-proxy"), Isolation(state.tenants, lambda: True)
    own = InboundListener("0.0.0.0", service.port, "127.0.0.1", 81)
    general = InboundListener(
        "0.0.0.0", service.port, "127.0.0.1", 0, port_name="*", is_default_port=False, on_demand=True
    )
    wanted = SidecarConfig(service.service_id, "shop", "", "", "", "", "", (), with_ports((own, general)))

    def served():
        inbound = isolation.confine(Sidecar(service, service.proxy, 81, (), ()), wanted).inbound
        return [port for port in (82, 8080, 9191, API_PORT) if inbound_at(inbound, port)]

    assert served() == [82, 8080, 9191]
    await register(state, VICTIM, BILLING)
    assert service.service_id in isolation.take_outdated()
    assert served() == [82]


@pytest.mark.parametrize("is_kept_first", [False, True])
async def test_a_pod_may_keep_a_port_that_another_of_its_services_lists(is_kept_first):
    state = host()
    bodies = [meshed("billing", 8080), meshed("shop", 0, Config={"workload_ports": {"direct": {"8080": ["old"]}}})]
    for body in reversed(bodies) if is_kept_first else bodies:
        await register(state, body, BOTH)
    assert not withheld(state, "shop", "forward", 8080)
    assert not withheld(state, "billing", "forward", 8080)
