"""A container on a client with its host's token, and a unit on a server."""

from contextlib import contextmanager, suppress

from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.agents.brokers import BrokerProcess, UnprivilegedAgent
from tests.support.agents.processes import wait_until
from tests.support.agents.workloads import Root, as_container
from tests.support.peers.socket_peers import Application, Peer, get

MANAGEMENT = "7f6b7a4e-0000-4000-8000-000000000065"
PORT = 8000
SECURE = {"acl": {"enabled": True, "default_policy": "deny"}, "default_intention_policy": "deny"}


class World:
    """The container `web` on the client, which may call the unit `db` on the server, and `api`, which does not run."""

    def __init__(self, folder, made, stack):
        self.server_host, self.client_host, self.web, *self.spare = made
        settings = SECURE | {
            "acl": SECURE["acl"] | {"tokens": {"initial_management": MANAGEMENT}},
            "encrypt": "pUqJrVyVRj5jsiYEkM/tFQ==",
            "bootstrap": True,
            "bootstrap_secure": True,
        }
        self.server = Root(self._start(stack, folder, "server", self.server_host, settings, "-server"), MANAGEMENT)
        wait_until((folder / "server" / "host-token").exists, why=self.server.agent.log.read_text)
        grant = {"Role": "client", "Services": ["web", "api"]}
        invitation = self.server.call("PUT", "/v1/operator/join-tokens", grant)["Token"]
        self.broker = BrokerProcess(folder / "broker.sock", folder / "brokers")
        stack.callback(self.broker.kill)
        self.broker.start()
        settings = {"join_token": invitation, "netns_broker": str(self.broker.path)}
        agent = self._start(stack, folder, "client", self.client_host, settings)
        wait_until((folder / "client" / "host-token").exists, why=agent.log.read_text)
        self.client = Root(agent, (folder / "client" / "host-token").read_text().strip())
        for container in (self.web, *self.spare):
            as_container(container)
        with self.server_host.entered():
            stack.callback(Application("127.0.0.1", 5432, name="db").stop)
        for callee in ("db", "api"):  # first, so that the sidecar of `db` starts with its intention
            self.server.allow("web", callee)
        self.server.enroll("postgresql", "db", Ports=[5432])
        wait_until(lambda: self.server.call("GET", "/v1/health/connect/db?passing"))
        self.broker.add("web.1", self.web.namespace)
        self.names = self.client.enroll("shop-web-1", "web", "web.1")["Hosts"]

    def _start(self, stack, folder, name, host, settings, *flags):
        agent = UnprivilegedAgent(name, folder, "-proxy-workers=1", *flags, settings=settings)
        agent.address = host.address
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        with host.entered():
            agent.start()
        return agent

    def call(self, name, port=80):
        """Return the response to a request from `web` on a new connection."""
        try:
            with self.web.connect(self.names[name], port) as sock:
                sock.settimeout(30)
                return get(name, port, peer=Peer(sock), host=name)
        except (OSError, AssertionError) as error:
            return 0, repr(error).encode()

    @contextmanager
    def api(self, number, run="1", **fields):
        """Enroll an instance of `api`, and wait until `web` no longer sees the removed instances instead."""
        namespace, container = f"api{number}.{run}", self.spare[number]
        self.broker.add(namespace, container.namespace)
        try:
            status = self.client.enroll(
                f"api{number}", "api", namespace, Ports=[PORT], Address=container.address, **fields
            )
            if self.server.agent.alive:
                propagation = self.client.call("GET", "/v1/mesh/propagation")
                assert propagation["Complete"], propagation
            yield status
        finally:
            self.client.remove(f"api{number}")
            self.broker.remove(namespace)

    @contextmanager
    def serving(self, number):
        with self.spare[number].entered():
            application = Application(self.spare[number].address, PORT, name=f"api{number}")
        try:
            wait_until(lambda: self.call("api") == (200, b"api%d" % number), why=self.client.agent.log.read_text)
            yield application
        finally:
            with suppress(OSError):
                application.stop()

    @contextmanager
    def alternative(self):
        """Run a second instance, to which the callers of `api0` can move."""
        with self.api(1), self.spare[1].listen(self.spare[1].address, PORT):
            wait_until(lambda: self.usable("api") == 2)
            yield

    def usable(self, callee):
        """Return the number of instances to which the sidecar of `web` sends calls."""
        self.web.connect(self.names[callee], PORT).close()  # a target exists from its first connection
        (worker,) = self.client.call("GET", "/v1/agent/proxy/config?service=web")["Workers"]
        return max((one["Usable"] for one in worker["Targets"] if one["Target"] == callee), default=0)

    def run(self, *arguments):
        return CliRunner().invoke(cli, [*arguments, f"-http-addr={self.client.agent.url}", f"-token={MANAGEMENT}"])
