"""Requests between pods, from the Kubernetes objects to the application. Only the kernel's redirection is simulated."""

import contextlib
import socket

import pytest
import trio
from msgspec.structs import replace

from agent.dataplane import called_ports
from agent.dataplane.process.responder import page_of
from agent.host.workers.series import Series
from mesh.kubernetes.outsiders.rejections import Rejections
from mesh.model.command import VirtualIpsBegin
from tests.support.host.loopback import free_ports, loopback_address
from tests.support.sidecars import kubernetes
from tests.support.sidecars.manifest_mesh import CLOSE, manifest_mesh
from tests.support.sidecars.running_pods import Pods

pytestmark = [pytest.mark.slow, pytest.mark.sources]

HTTP = {"name": "http", "port": 80, "targetPort": 8080}
BACK_IP, OTHER_IP, THIRD_IP = (loopback_address() for _ in range(3))  # a call that passes through stays on loopback


def service(name, *ports, **spec):
    return kubernetes.service(name, *ports, **{"clusterIPs": [BACK_IP if name == "back" else THIRD_IP], **spec})


def intentions(destination, **sources):
    rules = [
        {
            "Name": name if name == "*" else f"{name}_shop",
            **({"Action": one} if isinstance(one, str) else {"Permissions": [one]}),
        }
        for name, one in sources.items()
    ]
    return {"Kind": "service-intentions", "Name": f"{destination}_shop", "Sources": rules}


def lax(name):
    settings = {"MutualTLSMode": "permissive", "Meta": {"mesh-intentions": "audit"}}
    return {"Kind": "service-defaults", "Name": f"{name}_shop", **settings}


DENY_ALL = {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]}
MAY_BE_PERMISSIVE = {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True}
ALLOW_CLIENT = DENY_ALL, intentions("back", client="allow")


@pytest.fixture
def pods(monkeypatch):
    @contextlib.asynccontextmanager
    async def start(manifests, *services, **options):
        async with manifest_mesh() as mesh:
            await mesh.backend.apply(VirtualIpsBegin())
            await mesh.apply(*manifests)
            started = Pods(mesh, monkeypatch, *services, **options)
            await started.apply()
            yield started

    return start


async def test_an_intention_for_an_account_opens_every_port(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, all_ports=True) as shop:
        assert [await shop.call(port) for port in (8080, 9090, 9091)] == ["8080", "9090", "9091"]
        assert await shop.call(9090, caller="stranger") == 403
        assert await shop.call(*free_ports(1)) == 503


async def test_an_intention_for_a_service_opens_only_its_ports(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, service("back", HTTP), all_ports=True) as shop:
        assert [await shop.call(port) for port in (8080, 9090)] == ["8080", 403]


async def test_other_ports_stay_closed_without_all_ports(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, service("back", HTTP)) as shop:
        assert await shop.call(8080) == "8080"
        listeners = [one for sidecar in shop.mesh.tables.config.sidecars for one in sidecar.outbound]
        assert {one.bind_port for one in listeners if one.bind_address == shop.back} == {8080}
        inbound = [sidecar.inbound for sidecar in shop.mesh.tables.config.sidecars if sidecar.inbound]
        assert [port.local_port for one in inbound for port in one.ports] == [8080]


async def test_paths_and_ports_in_rules_apply_to_unlisted_ports(pods, autojump_clock):
    scrape = intentions("back", client={"Action": "allow", "HTTP": {"PathExact": "/metrics"}})
    spec = {"action": "DENY", "rules": [{"to": [{"operation": {"ports": ["9091"]}}]}]}
    policy = {"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "spec": spec}
    policy["metadata"] = {"name": "admin", "namespace": "shop"}
    closed = intentions("back", client={"Action": "deny", "HTTP": {"PathPrefix": "/"}})["Sources"][0]["Permissions"]
    scrape["Sources"][0]["Permissions"] += closed
    async with pods((DENY_ALL, scrape), all_ports=True) as shop:
        assert [await shop.call(9091, "/metrics"), await shop.call(9090, "/admin")] == ["9091", 403]
        await shop.mesh.apply(DENY_ALL, scrape, policy)
        assert [await shop.call(9091, "/metrics"), await shop.call(9090, "/metrics")] == [403, "9090"]
        await shop.mesh.apply(DENY_ALL, scrape)
        assert await shop.call(9091, "/metrics") == "9091"


async def test_an_excluded_port_is_still_called_in_plaintext(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, all_ports=True, annotations={"mesh/exclude-inbound-ports": "9091"}) as shop:
        assert (await shop.allowed(9090), await shop.allowed(9091)) == (["client"], ["client", "stranger"])


async def test_a_caller_cannot_name_another_services_port_to_avoid_its_intentions(pods, autojump_clock):
    services = (service("admin", {"name": "http", "port": 9090}, clusterIPs=[OTHER_IP]),)
    async with pods(ALLOW_CLIENT, *services, all_ports=True) as shop:
        assert (await shop.call(9091), await shop.allowed(9090)) == ("9091", [])
        config = shop.mesh.tables.config
        sidecars = tuple(
            replace(
                one, outbound=tuple(replace(port, except_ports=()) for port in one.outbound if port.bind_port != 9090)
            )
            for one in config.sidecars
        )
        shop.mesh.tables.apply(replace(config, sidecars=sidecars, directory={}))
        assert [await shop.call(port) for port in (9091, 9090, 15001)] == ["9091", CLOSE, CLOSE]


async def test_an_open_connection_survives_other_changes_and_ends_with_a_deny(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, all_ports=True) as shop:
        with socket.create_server((shop.back, 7000)) as server:  # it speaks first
            async with await shop.connect(7000) as stream:
                await trio.lowlevel.wait_readable(server)
                with server.accept()[0] as accepted:
                    accepted.sendall(b"hello")
                    assert await stream.receive_some() == b"hello"
                    await stream.send_all(b"\0\1\2\n")
                    await shop.apply(service("metrics", {"name": "http", "port": 9090}))
                    accepted.sendall(b"again")
                    assert await stream.receive_some() == b"again"
                    await shop.mesh.apply(DENY_ALL)
                    with contextlib.suppress(trio.BrokenResourceError):
                        assert await stream.receive_some() == b""


@pytest.mark.parametrize("others", [(), ("preview",)], ids=["unlisted", "listed"])
@pytest.mark.parametrize("protocol", ["tcp", "http"])
async def test_a_call_outlasts_the_membership_in_a_service_with_the_accounts_name(
    pods, protocol, others, autojump_clock
):
    port = {"name": protocol, "port": 7000}
    services = [service(name, port) for name in ("back", *others)]
    async with pods(ALLOW_CLIENT, *services, all_ports=True) as shop:
        with socket.create_server((shop.back, 7000)) as server:
            async with await shop.connect(7000, BACK_IP) as stream:
                await stream.send_all(b"GET / HTTP/1.1\r\nHost: back\r\n\r\n")
                await trio.lowlevel.wait_readable(server)
                with server.accept()[0] as accepted:
                    await trio.lowlevel.wait_readable(accepted)
                    await shop.apply(service("back", port, selector={"app": "stranger"}))
                    accepted.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                    assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
                    if protocol == "tcp":
                        await shop.mesh.apply(DENY_ALL)
                        with contextlib.suppress(trio.BrokenResourceError):
                            assert await stream.receive_some() == b""


async def test_a_caller_that_tries_many_ports_leaves_few_listeners(pods, monkeypatch, autojump_clock):
    monkeypatch.setattr(called_ports, "IDLE_MAX", 3)
    async with pods(ALLOW_CLIENT, all_ports=True) as shop:
        before = len(shop.mesh.tables._acceptors)
        assert {await shop.call(port) for port in free_ports(20)} == {503}
        assert len(shop.mesh.tables._acceptors) <= before + 2 * 3
        assert await shop.call(9090) == "9090"


async def test_a_pod_that_a_service_no_longer_selects_gets_none_of_its_calls(pods, autojump_clock):
    async with pods(ALLOW_CLIENT, service("back", HTTP)) as shop:
        await shop.apply(service("back", HTTP, selector={"tier": "green"}))
        outside = await shop.mesh.add_unmeshed("back_shop", "green", namespace="shop")
        await shop.call(80, address=shop.listener_for("back_shop").bind_address)  # loads the service
        assert [one.port for one in shop.listener_for("back_shop").target.endpoints] == [outside.port]


@pytest.mark.parametrize("spec", [{"clusterIPs": [OTHER_IP]}, {"clusterIPs": ["None"]}], ids=["cluster IP", "headless"])
async def test_each_service_of_a_port_counts_at_every_address(pods, spec, autojump_clock):
    manifests = (*ALLOW_CLIENT, intentions("other", stranger="allow"))
    services = service("back", HTTP), service("other", HTTP, **spec)
    async with pods(manifests, *services, all_ports=True) as shop:
        assert await shop.allowed(8080) == await shop.allowed(80, address=BACK_IP) == ["client", "stranger"]
        await shop.mesh.apply(*ALLOW_CLIENT, intentions("other", stranger="allow", client="deny"))
        assert await shop.allowed(8080) == await shop.allowed(80, address=BACK_IP) == ["stranger"]
        await shop.delete("other")
        assert await shop.allowed(8080) == ["client"]


async def test_a_namespaces_intention_covers_its_services_outside_the_mesh(autojump_clock):
    opened = {"Kind": "service-intentions", "Name": "/ns/shop/", "Sources": [{"Name": "*", "Action": "allow"}]}
    async with manifest_mesh(default_allow=False) as mesh:
        names = {"api_shop": "shop", "api_bank": "bank", "api": "default", "vm_shop": "default"}
        for name, namespace in names.items():
            await mesh.add_unmeshed(name, name, namespace=namespace)
        await mesh.add("web", calls=tuple(names))
        await mesh.apply(opened)
        assert [name for name in names if (await mesh.request(to=name)).app] == ["api_shop"]


def targeting_api(kind, **spec):
    spec["targetRefs"] = [{"kind": "Service", "name": "api"}]
    metadata = {"name": "api", "namespace": "shop"}
    return {"apiVersion": "security.istio.io/v1", "kind": kind, "metadata": metadata, "spec": spec}


async def start_canary(shop, *others):
    shop.cluster.index.set_canaries([kubernetes.canary("api")])
    await shop.apply(kubernetes.generated(service("api-primary", HTTP)), *others)


STRANGER = {"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/stranger"]}}]}
ORIGINAL_RULES = {
    "an allow": (DENY_ALL, intentions("api", client="allow")),
    "a deny": (intentions("api", stranger="deny"), intentions("api-primary", stranger="allow")),
    "a wildcard": (intentions("api", client="allow", **{"*": "deny"}), intentions("api-primary", stranger="allow")),
    "its own deny": (intentions("api", **{"*": "allow"}), intentions("api-primary", stranger="deny")),
    "its own audit mode": (MAY_BE_PERMISSIVE, intentions("api", stranger="deny"), lax("api-primary")),
    "a policy": (targeting_api("AuthorizationPolicy", action="DENY", rules=[STRANGER]),),
}


@pytest.mark.parametrize("others", [(), (service("api", HTTP, clusterIPs=[OTHER_IP]),)], ids=["alone", "shared"])
@pytest.mark.parametrize("rules", ORIGINAL_RULES)
async def test_a_canarys_service_admits_whom_the_original_admits(pods, rules, others, autojump_clock):
    async with pods(ORIGINAL_RULES[rules]) as shop:
        await start_canary(shop, *others)
        assert await shop.allowed(80, address=THIRD_IP) == await shop.allowed(8080) == ["client"]


KEYS = '{"keys": [{"kty": "RSA", "e": "AQAB", "n": "' + "_" * 344 + '"}]}'
ISSUER = targeting_api("RequestAuthentication", jwtRules=[{"issuer": "login", "jwks": KEYS, "fromParams": ["jwt"]}])


@pytest.mark.parametrize("spec", [{"clusterIPs": [OTHER_IP]}, {"clusterIPs": ["None"]}], ids=["cluster IP", "headless"])
async def test_a_services_jwts_are_verified_at_its_port_through_any_other(pods, spec, autojump_clock):
    other = service("peers", HTTP, {"name": "http-own", "port": 9090}, **spec)
    async with pods((ISSUER,), service("api", HTTP), service("back", HTTP), other) as shop:
        calls = (80, THIRD_IP), (80, BACK_IP), (8080, ""), (9090, "")
        assert [await shop.call(port, "/?jwt=invalid", address=address) for port, address in calls] == [
            401,
            401,
            401,
            "9090",
        ]


async def test_a_service_that_relays_tcp_cannot_avoid_anothers_jwts(pods, autojump_clock):
    async with pods((ISSUER,), service("api", HTTP), service("back", HTTP | {"name": "tcp"})) as shop:
        assert [await shop.call(80, address=address) for address in (THIRD_IP, BACK_IP)] == ["8080", CLOSE]


async def test_another_services_deny_closes_an_open_connection(pods, autojump_clock):
    port = {"name": "tcp", "port": 7000}
    async with pods(ALLOW_CLIENT, service("back", port), service("api", port)) as shop:
        with socket.create_server((shop.back, 7000)) as server:
            async with await shop.connect(7000, BACK_IP) as stream:
                await trio.lowlevel.wait_readable(server)
                with server.accept()[0] as accepted:
                    accepted.sendall(b"hello")
                    assert await stream.receive_some() == b"hello"
                    await shop.mesh.apply(
                        *ALLOW_CLIENT, targeting_api("AuthorizationPolicy", action="DENY", rules=[{}])
                    )
                    with contextlib.suppress(trio.BrokenResourceError):
                        assert await stream.receive_some() == b""


async def test_a_canarys_service_verifies_the_originals_jwts(pods, autojump_clock):
    async with pods((ISSUER,)) as shop:
        await start_canary(shop)
        assert [await shop.call(80, path, address=THIRD_IP) for path in ("/", "/?jwt=invalid")] == ["8080", 401]


@pytest.mark.parametrize("name", ["http", "tcp"])
async def test_the_proxies_counters_reveal_a_refused_port_and_an_outside_caller(pods, name, autojump_clock):
    (closed,) = free_ports(1)
    async with pods(ALLOW_CLIENT, service("back", {"name": name, "port": 80, "targetPort": closed})) as shop:
        workload = shop.cluster.placement("back").workload
        outside = (lambda: trio.open_tcp_stream(shop.back, workload.services[0].proxy_port),)
        for connect in (*[lambda: shop.connect(80, BACK_IP)] * 3, *outside):
            async with await connect() as stream:
                await stream.send_all(b"GET / HTTP/1.1\r\nHost: back\r\n\r\n")
                with contextlib.suppress(trio.BrokenResourceError):
                    await stream.receive_some()
        series = Series()
        series.add(page_of(shop.mesh.tables.compact_samples()))
    problems = Rejections().receive_metrics("".join(series.text()), [workload])
    found = [(problem.reason, problem.port, problem.callers) for problem in problems]
    assert found == [("OutsideCallersCutOff", closed, ("127.0.0.1",)), ("PortRefused", closed, ())]
