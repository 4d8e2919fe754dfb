"""Services on one real agent whose applications answer with the request that reached them, as JSON."""

import http.client
import json
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.proxies import Proxies
from tests.support.host.deadlines import DEADLINE_S
from tests.support.peers.http2_peers import GOOD, GRPC, OK, App, Client, connect

FIRST_APP_PORT, FIRST_SIDECAR_PORT, FIRST_UPSTREAM_PORT = 18000, 21000, 19000


class Shown(ThreadingHTTPServer):
    """Answers with what it saw; `status`, and how many requests there were, are there to be read and set."""

    daemon_threads = True
    request_queue_size = 512

    def __init__(self, address: str, port: int, name: str) -> None:
        super().__init__((address, port), _Handler)
        self.name, self.status, self.seen = name, 200, 0
        self.held: dict[str, threading.Event] = {}  # requests for these paths wait until their event is set
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """Callers may go in the middle."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def _answer(self) -> None:
        server = self.server
        server.seen += 1
        headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
        body = json.dumps({"app": server.name, "method": self.command, "path": self.path, "headers": headers}).encode()
        self.rfile.read(int(headers.get("content-length", 0)))
        if self.path in server.held:
            server.held[self.path].wait(10 * DEADLINE_S)
        self.send_response(server.status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-App", server.name)
        if "x-mark" in headers:
            self.send_header("mesh-unreached", headers["x-mark"])
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = do_HEAD = do_OPTIONS = _answer

    def log_message(self, *args: object) -> None:
        pass


class Answer:
    """What a caller heard."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = {name.lower(): value for name, value in response.getheaders()}
        body = response.read()
        self.text = body.decode()
        self.seen = json.loads(body) if body.startswith(b'{"app"') else {}

    @property
    def app(self) -> str:
        return self.seen.get("app", "")


class World:
    """One agent with its services."""

    def __init__(self, agent: AgentProcess) -> None:
        self.agent = agent
        self._callers: list[str] = []
        self.apps: dict[str, Shown] = {}
        self.proxy_config: Mapping[str, object] = {}  # of the sidecars that are registered next
        self._called: list[App] = []
        self._upstreams: dict[tuple[str, str], int] = {}
        self._sidecars: dict[str, int] = {}  # their ports by instance
        self._count = 0

    def serve(self, service: str, instance: str = "", **meta: str) -> Shown:
        """An instance of a service, with a sidecar."""
        self._count += 1
        name = instance or service
        app = self.apps[name] = Shown(self.agent.address, FIRST_APP_PORT + self._count, name)
        self._register(service, name, FIRST_APP_PORT + self._count, meta, ())
        return app

    def serve_calls(self, service: str, instance: str = "", trailers=GOOD, **meta: str) -> App:
        """An instance of gRPC, which says in `x-app` whose it is."""
        self._count += 1
        port = FIRST_APP_PORT + self._count
        name = (b"x-app", service.encode())
        app = App(socket.create_server((self.agent.address, port)), lambda request: ([*OK, GRPC, name], [], trailers))
        self._called.append(app)
        self._register(service, instance or service, port, meta, ())
        return app

    def call_from(self, caller: str, *services: str, **meta: str) -> None:
        """A service that calls others, `name` or `name:port`, and whose application is the test."""
        self._count += 1
        for service in services:
            self._upstreams[caller, service] = FIRST_UPSTREAM_PORT + len(self._upstreams)
        self._callers.append(caller)
        self._register(caller, caller, FIRST_APP_PORT + self._count, meta, services)

    def start_proxies(self, proxies: Proxies) -> None:
        """Run the sidecars of all registered instances on these proxies."""
        callees = [name for name in self._sidecars if name not in self._callers]
        proxies.start(*([(self.agent, name) for name in names] for names in (self._callers, callees)))

    def _register(self, service: str, name: str, port: int, meta: Mapping[str, str], calls: tuple[str, ...]) -> None:
        upstreams = [
            {"destination_name": one.partition(":")[0], "local_bind_address": self.agent.address,
             "local_bind_port": self._upstreams[service, one],
             "config": {"service_port": int(one.partition(":")[2] or 0)}}
            for one in calls
        ]  # fmt: skip
        self._sidecars[name] = FIRST_SIDECAR_PORT + self._count
        proxy = {"local_service_address": self.agent.address, "upstreams": upstreams, "config": self.proxy_config}
        sidecar = {
            "port": FIRST_SIDECAR_PORT + self._count,
            "address": self.agent.address,
            "proxy": proxy,
            "checks": [{"ttl": "1h", "status": "passing"}],
        }
        body = {"name": service, "id": name, "port": port, "meta": dict(meta), "connect": {"sidecar_service": sidecar}}
        self.agent.put("/v1/agent/service/register", body)

    @contextmanager
    def client(self, of: str, *, caller: str = "web") -> Iterator[Client]:
        """A connection of HTTP/2 to one that the caller calls."""
        client = connect(self.agent.address, self._upstreams[caller, of])
        with client.sock:
            yield client

    def connect(self, of: str, *, caller: str = "web") -> socket.socket:
        """Open a TCP connection to a service that the caller calls."""
        return socket.create_connection((self.agent.address, self._upstreams[caller, of]), timeout=DEADLINE_S)

    def ask(
        self,
        path: str = "/",
        *,
        of: str,
        caller: str = "web",
        method: str = "GET",
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """What the caller hears, over a connection of its own."""
        connection = http.client.HTTPConnection(self.agent.address, self._upstreams[caller, of], timeout=DEADLINE_S)
        try:
            connection.request(method, path, headers={"Host": of, **(headers or {})})
            return Answer(connection.getresponse())
        finally:
            connection.close()

    def plain(self, instance: str) -> Callable[[], bool]:
        """Asks whether the instance's sidecar answers somebody without a certificate."""

        def answers() -> bool:
            connection = http.client.HTTPConnection(self.agent.address, self._sidecars[instance], timeout=DEADLINE_S)
            try:
                connection.request("GET", "/")
                return connection.getresponse().status == 200
            except OSError, http.client.HTTPException:
                return False
            finally:
                connection.close()

        return answers

    def mesh(self, *args: str, status: int = 0, stdin: str = "") -> str:
        """Runs a command, and gives all that it prints."""
        environment = {"MESH_HTTP_ADDR": self.agent.url, "CONSUL_HTTP_TOKEN": getattr(self.agent, "token", "")}
        result = CliRunner().invoke(cli, args, input=stdin, env=environment, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result.output

    def wait(self, condition) -> None:
        """Until it holds; a connection that fails counts as no."""

        def holds() -> bool:
            try:
                return bool(condition())
            except OSError, http.client.HTTPException:
                return False

        wait_until(holds, why=lambda: self.agent.log.read_text()[-3000:])

    def close(self) -> None:
        """Ends the applications."""
        for app in self.apps.values():
            app.shutdown()
            app.server_close()
        for called in self._called:
            called.listener.close()


@contextmanager
def world(folder: Path, *flags: str) -> Iterator[World]:
    """A world with an agent in dev mode."""
    agent = AgentProcess("dev", folder, "-dev", *flags)
    agent.start()
    made = World(agent)
    try:
        agent.wait_ready()
        agent.store_defaults()
        yield made
    finally:
        agent.stop()
        made.close()
