"""Clusters of real agents on the sites of `network`, with mesh gateways, instances and callers."""

import json
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from click.testing import CliRunner

from agent.cli.main import cli
from tests.datacenters.network import GATEWAY_PORT, Lan, Wan
from tests.support.agents.processes import AgentProcess, Cluster, is_alive, wait_until
from tests.support.gateways.gateway_agent import GatewayMesh, listens
from tests.support.peers.socket_peers import Application, Load, get

WAIT_S = 120.0
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
THROUGH_GATEWAYS = {"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": True}}
# The check never changes, so only failed connections can move traffic away from an instance.
_ALWAYS_PASSING = {"TTL": "24h", "Status": "passing"}


class SiteAgent(AgentProcess):
    """An agent on a host of its own. Intentions deny by default."""

    def __init__(self, lan: Lan, name: str, folder: Path, *flags: str, settings=None, **options) -> None:
        settings = {"default_intention_policy": "deny", **(settings or {})}
        super().__init__(name, folder, *flags, "-proxy-workers=1", settings=settings, **options)
        self.host = lan.add_host()
        self.address = self.host.address
        self._port = 10_000

    def start(self, *more: str) -> None:
        with self.host.entered():
            super().start(*more)

    def crash(self) -> None:
        """Kill the agent and its workers, and wait until all have ended."""
        self.kill()
        workers = self.worker_pids()
        self.kill_workers()
        wait_until(lambda: not any(map(is_alive, workers)))

    def next_port(self) -> int:
        self._port += 1
        return self._port

    def read(self, path: str):
        """Return the JSON of a response, or {} if the request fails."""
        return json.loads(self.get(path) or b"{}")

    def post(self, path: str, value: object):
        status, body = self.request("POST", path, json.dumps(value).encode(), timeout_s=WAIT_S)
        assert status == 200, f"POST {path}: {status} {body!r}"
        return json.loads(body)

    def apply(self, *entries: Mapping[str, object]) -> None:
        """Write config entries and resources in one transaction."""
        GatewayMesh(self).apply(*entries)

    def mesh(self, *arguments: str, status: int = 0) -> str:
        """Run a command against this agent, and return its output."""
        return GatewayMesh(self).command(*arguments, status=status)

    def wait_using(self, proxy_id: str, site: Site) -> None:
        """Wait until a sidecar or gateway has endpoints at a site's current gateways, and at none of its former."""

        def used() -> set[str]:
            arguments = ("proxy-config", "endpoints", f"-service={proxy_id}", f"-http-addr={self.url}")
            # A peering stream also tries unhealthy gateways.
            rows = (row for row in CliRunner().invoke(cli, arguments).output.splitlines() if "consul@" not in row)
            found = re.findall(rf"([\d.]+):{GATEWAY_PORT}", "\n".join(rows))
            return {address for address in found if address.startswith(site.lan.prefix)}

        self.wait(lambda: set() < used() <= set(site.gateways), lambda: f"{proxy_id}: {used()}, not {site.gateways}")

    def wait(self, condition: Callable[[], object], detail: Callable[[], object] = str) -> None:
        """Wait for a condition. A failure shows the detail and the end of this agent's log."""
        wait_until(condition, timeout_s=WAIT_S, why=lambda: f"{detail()}\n{self.log.read_text()[-4000:]}")

    def add_sidecar(self, name: str, instance: str, port: int, proxy: Mapping[str, object], **meta: str) -> int:
        """Register a service with a sidecar, and return the sidecar's port."""
        proxy = {"LocalServiceAddress": self.address, **proxy}
        sidecar = {"Port": self.next_port(), "Check": _ALWAYS_PASSING, "Proxy": proxy}
        body = {"Name": name, "ID": instance, "Port": port, "Meta": meta, "Connect": {"SidecarService": sidecar}}
        self.put("/v1/agent/service/register", body)
        return sidecar["Port"]


class Instance:
    """An HTTP application that responds with its ID, and its sidecar."""

    def __init__(self, agent: SiteAgent, service: str, name: str, **meta: str) -> None:
        self.agent = agent
        self.name = name
        port = agent.next_port()
        with agent.host.entered():
            self._application = Application(agent.address, port, name=name)
        self.sidecar_port = agent.add_sidecar(service, name, port, {}, **meta)
        agent.wait(lambda: listens(agent.address, self.sidecar_port))

    def stop(self) -> None:
        """End the application, as if it had been killed. The sidecar stays registered and healthy."""
        with suppress(OSError):  # it has ended already
            self._application.stop()

    def start(self) -> None:
        with self.agent.host.entered():
            self._application.start()


class Caller:
    """A sidecar of the service `name` with one upstream. `fields` are the upstream's other fields."""

    def __init__(self, agent: SiteAgent, destination: str, *, mode: str, name: str = "web", **fields: str) -> None:
        self.agent = agent
        self.port = agent.next_port()
        self.mode = mode
        self.cluster = fields.get("Datacenter") or fields.get("DestinationPeer", "")
        self.proxy_id = f"{name}-{self.port}-sidecar-proxy"
        self._label = f"{name} on {agent.name} -> {destination} {fields}, mode {mode}"
        upstream = {"DestinationName": destination, "LocalBindAddress": agent.address, "LocalBindPort": self.port}
        proxy = {"Upstreams": [upstream | fields], "MeshGateway": {"Mode": mode}}
        agent.add_sidecar(name, f"{name}-{self.port}", agent.next_port(), proxy)

    def __repr__(self) -> str:
        return self._label

    def call(self, path: str = "/") -> str | int:
        """Return the ID of the instance that responds, or else the status, which is 0 without a response."""
        try:
            status, body = get(self.agent.address, self.port, path=path)
        except OSError, AssertionError:
            return 0
        return body.decode() if status == 200 else status

    def wait(self, *results: str | int, path: str = "/") -> None:
        """Wait until a series of calls has exactly these results."""
        seen: list[str | int] = []

        def is_met() -> bool:
            seen.append(self.call(path))
            return len(seen) >= 8 * len(results) and set(seen[-8 * len(results) :]) == set(results)

        self.agent.wait(is_met, lambda: f"{self} has the results {seen[-16:]}, not {results}")


class Traffic:
    """Steady requests of several callers."""

    def __init__(self, loads: Mapping[Caller, Load]) -> None:
        self.loads = loads

    @property
    def failures(self) -> list[tuple[float, int, bytes, Caller]]:
        """The start time, status, body and caller of each failed request."""
        return [(*one, caller) for caller, load in self.loads.items() for one in load.failures]

    def proceed(self, count: int = 20) -> None:
        """Wait until each caller has had this many more successful requests."""
        wanted = {load: load.answers.total() + count for load in self.loads.values()}
        wait_until(
            lambda: all(load.answers.total() >= total for load, total in wanted.items()),
            timeout_s=WAIT_S,
            why=lambda: repr(self.failures[-8:]),
        )

    def wait(self, *instances: str) -> None:
        """Wait until exactly these instances respond to each caller. Unlike `Caller.wait`, this hides no failure."""

        def has_moved() -> bool:
            before = {load: load.answers.copy() for load in self.loads.values()}
            self.proceed()
            found[:] = (set(load.answers.copy() - earlier) for load, earlier in before.items())
            return all(names == set(instances) for names in found)

        found: list[set[str]] = []
        wait_until(has_moved, timeout_s=WAIT_S, why=lambda: f"{list(self.loads)} reach {found}, not {instances}")

    def failures_since(self, started_at: float) -> list[tuple[float, int, bytes, Caller]]:
        return [one for one in self.failures if one[0] >= started_at]


@contextmanager
def traffic(*callers: Caller, requests_per_s: int = 40, connections: int = 2) -> Iterator[Traffic]:
    """Send GET requests through each caller's upstream."""
    with ExitStack() as stack:
        loads = {
            one: Load(one.agent.address, one.port, requests_per_s=requests_per_s, connections=connections)
            for one in callers
        }
        running = Traffic({caller: stack.enter_context(load) for caller, load in loads.items()})
        running.proceed(2 * connections)
        yield running


class Site(Cluster):
    """One cluster, whose agents are started. Its mesh gateways run on the `edges`, or else on its first server."""

    def __init__(
        self, wan: Wan, folder: Path, name: str, *flags: str, servers=1, clients=0, edges=0, node="", **options
    ) -> None:
        """`flags` and `options` are for all agents, whose names begin with `node` or else the datacenter's name."""
        self.name = name
        self.lan = wan.add_lan()
        self._stack = wan.stack
        self.gateway_agents: dict[str, SiteAgent] = {}  # by address

        def agents(role: str, count: int, *more: str) -> list[SiteAgent]:
            names = (f"{node or name}-{role}{number}" for number in range(1, count + 1))
            return [SiteAgent(self.lan, one, folder, f"-datacenter={name}", *flags, *more, **options) for one in names]

        self.hosts, self.edges = agents("host", clients), agents("edge", edges)
        super().__init__(agents("server", servers, "-server", f"-bootstrap-expect={servers}"), self.hosts + self.edges)
        self._stack.callback(self.close)
        for agent in self.agents:
            agent.flags += (*(f"-retry-join={one.address}" for one in self.servers), "-retry-interval=1s")
            agent.start()

    @property
    def server(self) -> SiteAgent:
        """The first server that runs."""
        return next(one for one in self.servers if one.alive)

    def add_instance(self, service: str, name: str, agent: SiteAgent | None = None, **meta: str) -> Instance:
        """Start an instance, by default on the first host or else on a server."""
        instance = Instance(agent or (self.hosts or self.servers)[0], service, name, **meta)
        self._stack.callback(instance.stop)
        return instance

    def add_gateways(self) -> None:
        """Register a mesh gateway on each edge, at a new address that the firewall lets through."""
        for agent in self.edges or self.servers[:1]:
            address = self.lan.add_address(agent.host)
            self.gateway_agents[address] = agent
            self.lan.allow("gateways", address)
            self.lan.allow("dialers", agent.address)
            body = {"Kind": "mesh-gateway", "Name": "wan", "ID": address, "Address": address, "Port": GATEWAY_PORT}
            agent.put("/v1/agent/service/register", body)

    @property
    def gateways(self) -> list[str]:
        """The addresses of the current mesh gateways."""
        return list(self.gateway_agents)

    def wait_gateways(self) -> None:
        """Wait until the current gateways listen and are healthy in the catalog."""

        def healthy() -> set[str]:
            rows = self.server.read("/v1/health/service/wan?passing")
            return {row["Service"]["ID"] for row in rows if len(row["Checks"]) > 1}

        self.server.wait(lambda: healthy() >= set(self.gateways), healthy)
        self.server.wait(lambda: all(listens(address, GATEWAY_PORT) for address in self.gateways))

    def retire_gateways(self) -> dict[str, SiteAgent]:
        """Return the agent of each current gateway, by its address. The site then counts only later ones."""
        former, self.gateway_agents = self.gateway_agents, {}
        return former

    def allow(self, destination: str, *sources: Mapping[str, str]) -> None:
        """Write the intentions of a service, so that they allow these sources."""
        allowed = [{"Action": "allow", **one} for one in sources]
        self.server.apply({"Kind": "service-intentions", "Name": destination, "Sources": allowed})

    def export(self, service: str, *peers: Site) -> None:
        services = [{"Name": service, "Consumers": [{"Peer": one.name} for one in peers]}]
        self.server.apply({"Kind": "exported-services", "Name": "default", "Services": services})

    def rotate_ca(self) -> None:
        """Replace the service CA's root, by a change of its key size."""
        bits = self.server.read("/v1/connect/ca/configuration")["Config"].get("PrivateKeyBits")
        config = {"PrivateKeyType": "ec", "PrivateKeyBits": 256 if bits == 384 else 384}
        self.server.put("/v1/connect/ca/configuration", {"Provider": "consul", "Config": config})

    def wait_link(self, other: Site, *, is_up: bool) -> None:
        """Wait until this site reports that its link to the other works, or that it has a problem."""

        def rows() -> list[dict]:
            return [one for one in self.server.read("/v1/mesh/remote-clusters") if one["Name"] == other.name]

        self.server.wait(lambda: [not one["Problem"] for one in rows()] == [is_up], rows)

    def wait_finding(self, text: str) -> None:
        """Wait until `mesh check` on a server reports this text."""

        def report() -> str:
            return CliRunner().invoke(cli, ("check", "-format=json", f"-http-addr={self.server.url}")).output

        self.server.wait(lambda: text in report(), report)

    def peering_state(self, other: Site) -> str:
        return self.server.read(f"/v1/peering/{other.name}").get("State", "")


def start_gateways(*sites: Site) -> None:
    """Wait for the sites, and start their gateways. All services use HTTP, and peering streams use the gateways."""
    for site in sites:
        site.wait_ready()
        if site.server.read("/v1/agent/self")["Config"]["PrimaryDatacenter"] in ("", site.name):
            site.server.apply(HTTP, THROUGH_GATEWAYS)
        site.add_gateways()
    for site in sites:
        site.wait_gateways()


def wait_gateways_known(callers: Sequence[Caller], sites: Sequence[Site]) -> None:
    """Wait until the callers, and the gateways on their way, use only current gateways."""
    for caller in callers:
        home = next(site for site in sites if caller.agent in site.agents)
        remote = next(site for site in sites if site.name == caller.cluster)
        caller.agent.wait_using(caller.proxy_id, home if caller.mode == "local" else remote)
        for gateway, agent in home.gateway_agents.items():
            agent.wait_using(gateway, remote)


def replace_gateways(callers: Sequence[Caller], sites: Sequence[Site]) -> None:
    """Replace all gateways as a deployment does: start new ones at new addresses, and drain and stop the former."""
    former = {address: agent for site in sites for address, agent in site.retire_gateways().items()}
    for site in sites:
        site.add_gateways()
    for site in sites:
        site.wait_gateways()
    for address, agent in former.items():
        agent.put(f"/v1/agent/service/maintenance/{address}?enable=true", None)
    wait_gateways_known(callers, sites)
    for address, agent in former.items():
        agent.put(f"/v1/agent/service/deregister/{address}", None)


def federate(first: Site, *others: Site) -> None:
    """Open the servers' ports in the firewalls, and join the sites' WAN pools."""
    for site in (first, *others):
        for server in site.servers:
            site.lan.allow("servers", server.address)
    for site in others:
        site.server.mesh("join", "-wan", first.server.address)


def establish(acceptor: Site, dialer: Site) -> float:
    """Use a new peering token, and return the time of the request that succeeded.

    The acceptor's servers open their port for their first peering, so its gateways route it only a moment later.
    """
    token = acceptor.server.post("/v1/peering/token", {"PeerName": dialer.name})["PeeringToken"]
    body = json.dumps({"PeerName": acceptor.name, "PeeringToken": token}).encode()
    attempts = []

    def is_accepted() -> bool:
        started_at = time.monotonic()
        attempts.append((started_at, *dialer.server.request("POST", "/v1/peering/establish", body, timeout_s=WAIT_S)))
        return attempts[-1][1] == 200

    dialer.server.wait(is_accepted, lambda: attempts[-1])
    return attempts[-1][0]


def wait_active(one: Site, other: Site) -> None:
    one.server.wait(
        lambda: one.peering_state(other) == other.peering_state(one) == "ACTIVE",
        lambda: (one.server.read("/v1/peerings"), other.server.read("/v1/peerings")),
    )
