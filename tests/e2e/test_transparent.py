"""Applications that know nothing of the mesh, on hosts that redirect their connections to sidecars."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.proxies import CALLER, WORKERS, Proxies
from tests.support.agents.proxy_fixtures import run_on
from tests.support.host.namespaces import Host, hosts, needs_namespaces
from tests.support.peers.socket_peers import Application, Peer, get
from tests.support.resources.field_table import manifest

pytestmark = needs_namespaces

APPLICATION_USER, TILL_USER = 1000, 1001  # not root, who runs the agents and their sidecars here


class World:
    """`web` on one host, `api` (HTTP) and `mail` (whose server speaks first) on a second, and a third outside."""

    def __init__(self, folder: Path, made: list[Host], proxies: Proxies) -> None:
        self.web, self.api, self.outside = made
        self._proxies, settings = proxies, proxies.agent_settings()
        flags = "-proxy-workers=1", f"-retry-join={self.web.address}", "-retry-interval=1s"
        self.agents = {
            self.web: AgentProcess(
                "web", folder, "-server", "-bootstrap-expect=1", "-proxy-workers=1", settings=settings
            ),
            self.api: AgentProcess("api", folder, *flags, settings=settings),
        }
        self.applications: list[Application] = []

    def start(self) -> None:
        for host, agent in self.agents.items():
            agent.address = host.address
            with host.entered():
                agent.start()
        for agent in self.agents.values():
            agent.wait_ready()
        for host, port, name in ((self.api, 8080, "api"), (self.api, 25, "mail"), (self.outside, 80, "outside")):
            with host.entered():
                kind = "greeter" if name == "mail" else "http"
                self.applications.append(Application("0.0.0.0", port, name=name, kind=kind))
        web, api = self.agents.values()
        web.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        web.register("web", 8080, sidecar_port=21000, proxy={"mode": "transparent", "config": {"preload_services": 0}})
        api.register("api", 8080, sidecar_port=21000, proxy={"transparent_proxy": {"dialed_directly": True}})
        # The default address: the sidecar's own check asks on loopback then, too.
        api.register("mail", 25, sidecar_port=21001, proxy={"local_service_address": "127.0.0.1"})
        self.start_sidecars(self.web, "web")
        self.start_sidecars(self.api, "api", "mail")
        wait_until(lambda: self.redirect(self.web, "-service=web").exit_code == 0)  # once its sidecar listens
        wait_until(lambda: self.redirect(self.api, "-service=api", "-proxy-outbound-port=0").exit_code == 0)
        wait_until(lambda: self.ask(self.virtual_address("api"), 80)[0] == 200)
        wait_until(self.greets)

    def start_sidecars(self, host: Host, *services: str) -> None:
        instances = [(self.agents[host], service) for service in services]
        with host.entered():
            self._proxies.start(**{"callers" if host is self.web else "callees": instances})

    def close(self) -> None:
        for application in self.applications:
            application.stop()
        for agent in self.agents.values():
            agent.kill()
            agent.kill_workers()

    def redirect(self, host: Host, *flags: str) -> Result:
        """`mesh redirect-traffic` there."""
        with host.entered():
            return CliRunner().invoke(cli, ["redirect-traffic", f"-http-addr={host.address}:8500", *flags])

    def virtual_address(self, service: str) -> str:
        (instance,) = json.loads(self.agents[self.web].get(f"/v1/health/connect/{service}"))
        return str(instance["Service"]["TaggedAddresses"]["consul-virtual"]["Address"])

    def ask(
        self, address: str, port: int, *, caller: Host | None = None, user_id: int = APPLICATION_USER
    ) -> tuple[int, bytes]:
        """What an application on web's host, or another, hears over HTTP; status 0 when it hears nothing."""
        try:
            with (caller or self.web).connect(address, port, user_id=user_id) as sock:
                return get(address, port, peer=Peer(sock))
        except (OSError, AssertionError) as error:
            return 0, repr(error).encode()

    def greets(self) -> bool:
        """Whether an application on web's host hears from `mail` before it says anything."""
        with self.web.connect(self.virtual_address("mail"), 25, user_id=APPLICATION_USER) as sock:
            return sock.recv(4) == b"mail"


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory, proxies: Proxies) -> Iterator[World]:
    """Every test leaves it as it was."""
    with hosts(3) as made, made[0].entered():
        built = World(tmp_path_factory.mktemp("transparent"), made, proxies)
        try:
            built.start()
            yield built
        finally:
            built.close()


def test_a_service_is_called_by_its_virtual_address(world: World) -> None:
    assert world.ask(world.virtual_address("api"), 80) == (200, b"api")


def test_an_instance_is_called_by_its_own_address_and_only_with_an_identity(world: World) -> None:
    assert world.ask(world.api.address, 8080) == (200, b"api")
    assert world.ask(world.api.address, 8080, caller=world.outside)[0] == 0


@run_on(WORKERS)
def test_only_a_port_on_the_network_without_a_redirection_is_reported_as_open(world: World) -> None:
    def bypasses(service: str) -> str:
        path = f"/v1/resources/explanation?source=web&destination={service}"
        return "".join(json.loads(world.agents[world.web].request("POST", path, b"")[1])["Bypasses"])

    world.agents[world.api].wait_for_proxies()
    assert "open port (25)" in bypasses("mail")
    assert bypasses("api") == bypasses("web") == ""


def test_a_server_may_speak_first(world: World) -> None:
    assert world.greets()


def test_destinations_outside_the_mesh_stay_reachable(world: World) -> None:
    assert world.ask(world.outside.address, 80) == (200, b"outside")


def test_an_intention_denies_and_allows_traffic_again(world: World) -> None:
    for action, status in (("deny", 0), ("allow", 200)):
        world.agents[world.web].intend("web", "api", action)
        world.agents[world.web].wait_for_proxies()
        assert world.ask(world.virtual_address("api"), 80)[0] == status
        assert world.ask(world.api.address, 8080)[0] == status


def test_services_of_one_host_keep_their_identities_by_their_users(world: World) -> None:
    agent, address = world.agents[world.web], world.virtual_address("api")
    transparent = {"mode": "transparent", "transparent_proxy": {"outbound_listener_port": 15002}}
    agent.register("till", 8090, sidecar_port=21002, proxy=transparent)
    world.start_sidecars(world.web, "till")
    wait_until(lambda: world.redirect(world.web, "-service=till", f"-only-uid={TILL_USER}").exit_code == 0)
    wait_until(lambda: world.ask(address, 80, user_id=TILL_USER)[0] == 200)
    agent.intend("till", "api", "deny")
    agent.wait_for_proxies()
    assert world.ask(address, 80, user_id=TILL_USER)[0] == 0
    assert world.ask(address, 80) == (200, b"api")
    with world.web.entered():
        world.applications += [Application("0.0.0.0", port, name="local") for port in (8080, 8090, 8099)]
    for local in (world.web.address, "127.0.0.1"):  # each reaches itself and a port outside the mesh, but not the other
        for user, expected in ((APPLICATION_USER, [200, 0, 200]), (TILL_USER, [0, 200, 200])):
            assert [world.ask(local, port, user_id=user)[0] for port in (8080, 8090, 8099)] == expected
    assert world.redirect(world.web, "-remove", "-service=till").exit_code == 0
    agent.put("/v1/agent/service/deregister/till", None)


@run_on(WORKERS)  # Envoy gets all services in advance
def test_a_service_is_loaded_at_its_first_use_and_stays_loaded(world: World) -> None:
    web, api = world.agents.values()

    def on_demand() -> dict[str, bool]:
        """Return whether each service is still to be loaded, or nothing while the agent looks for its workers."""
        status, body = web.request("GET", "/v1/agent/proxy/config?service=web")
        workers = json.loads(body)["Workers"] if status == 200 else []
        listeners = workers[0]["Listeners"] if workers else []
        return {one["Target"]: one["OnDemand"] for one in listeners if one["Direction"] == "virtual"}

    api.register("shop", 8080, sidecar_port=21002)
    wait_until(lambda: json.loads(web.get("/v1/health/connect/shop?passing")) and on_demand().get("shop"))
    wait_until(lambda: on_demand().keys() == {"api", "mail", "shop", "web"})  # other tests' services have left
    assert world.ask(world.virtual_address("shop"), 80) == (200, b"api")
    assert on_demand() == {"api": False, "mail": False, "shop": False, "web": True}
    web.put("/v1/agent/proxy/replace-workers", None)
    web.kill()
    with world.web.entered():
        web.start()
    web.wait_ready()
    api.put("/v1/agent/service/deregister/shop", None)
    wait_until(lambda: on_demand().keys() == {"api", "mail", "web"})  # the new agent has configured the workers
    assert on_demand() == {"api": False, "mail": False, "web": True}


@run_on(WORKERS)
def test_an_application_that_asks_for_it_sees_the_calling_host(world: World) -> None:
    web, api = world.agents.values()
    proxy = {"local_service_address": world.api.address, "config": {"preserve_source_ip": True}}
    api.register("ledger", 8200, sidecar_port=21004, proxy=proxy)
    wait_until(lambda: world.redirect(world.api, "-service=ledger", "-proxy-outbound-port=0").exit_code == 0)
    wait_until(lambda: json.loads(web.get("/v1/health/connect/ledger?passing")))
    with world.api.entered():
        world.applications.append(application := Application(world.api.address, 8200, name="ledger"))
    wait_until(lambda: world.ask(world.virtual_address("ledger"), 80) == (200, b"ledger"))
    assert application.sources == {world.web.address}
    assert world.redirect(world.api, "-remove", "-service=ledger").exit_code == 0
    api.put("/v1/agent/service/deregister/ledger", None)


def test_an_excluded_port_bypasses_the_mesh_and_removal_ends_redirection(world: World) -> None:
    assert world.redirect(world.web, "-service=web", "-exclude-outbound-port=8080").exit_code == 0
    assert world.ask(world.api.address, 8080)[0] == 0  # in clear, which api's sidecar refuses
    assert world.ask(world.virtual_address("api"), 8080) == (200, b"api")
    assert world.redirect(world.api, "-remove").exit_code == 0
    assert world.ask(world.api.address, 8080) == (200, b"api")
    assert world.ask(world.api.address, 8080, caller=world.outside) == (200, b"api")
    assert world.redirect(world.api, "-service=api", "-proxy-outbound-port=0").exit_code == 0
    assert world.redirect(world.web, "-service=web").exit_code == 0


def test_each_port_of_a_service_is_reached_by_its_number_and_has_its_own_mtls_mode(world: World, proxies) -> None:
    web, api = world.agents.values()
    ports = {"http": 8100, "admin": 8101}
    with world.api.entered():
        world.applications += [Application("0.0.0.0", port, name=name) for name, port in ports.items()]
    sidecar = {"port": 21003, "proxy": {"transparent_proxy": {"dialed_directly": True}}}
    listed = [{"name": name, "port": port} for name, port in ports.items()]
    api.put("/v1/agent/service/register", {"name": "store", "ports": listed, "connect": {"sidecar_service": sidecar}})
    world.start_sidecars(world.api, "store")
    permissive = {"selector": {"matchLabels": {"app": "store"}}, "portLevelMtls": {"8101": {"mode": "PERMISSIVE"}}}
    web.put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
    web.put("/v1/resources", manifest("PeerAuthentication", permissive))
    wait_until(lambda: world.redirect(world.api, "-service=store", "-proxy-outbound-port=0").exit_code == 0)
    wait_until(lambda: json.loads(web.get("/v1/health/connect/store?passing")))
    address = world.virtual_address("store")
    wait_until(lambda: world.ask(address, 8101) == (200, b"admin"))
    for dialed in (address, world.api.address):
        assert [world.ask(dialed, port) for port in ports.values()] == [(200, b"http"), (200, b"admin")]
    unreachable = 0 if proxies.is_envoy(CALLER) else 503  # only the built-in sidecar detects HTTP
    assert world.ask(address, 8080)[0] == unreachable  # another service's port on that host
    wait_until(lambda: world.ask(world.api.address, 8101, caller=world.outside) == (200, b"admin"))
    assert world.ask(world.api.address, 8100, caller=world.outside)[0] == 0
    assert world.redirect(world.api, "-remove", "-service=store").exit_code == 0
    api.put("/v1/agent/service/deregister/store", None)
