"""Hosts that run `web` and `api` under Consul or under Mesh, from one service file, and load that calls them."""

import http.client
import json
import random
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.migrate.consul import CONSUL, ConsulAgent, TokenAgent
from tests.support.agents.processes import is_alive, wait_until

# With different keys, neither cluster's gossip can reach an agent that the other started on the same address.
CONSUL_GOSSIP_KEY = "Y29uc3VsJ3MgZ29zc2lwIQ=="
PORTS = {"web": 8080, "api": 8081}
UPSTREAM_PORT = 9191
CALL_S = 30.0


def fetch(address: str, port: int) -> str:
    """Return the body of a 200, on a new connection. Raise OSError or HTTPException for anything else."""
    connection = http.client.HTTPConnection(address, port, timeout=CALL_S)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        body = response.read().decode()
    finally:
        connection.close()
    if response.status != 200:
        raise http.client.HTTPException(f"{response.status} {body}")
    return body


class _App(BaseHTTPRequestHandler):
    """Responds with `host:side`. `web` appends the response of `api`."""

    def do_GET(self):
        host = self.server.host
        status, body = 200, f"{host.name}:{host.side}"
        if self.server.server_port == PORTS["web"]:
            try:
                body += f" {fetch(host.address, UPSTREAM_PORT)}"
            except (OSError, http.client.HTTPException) as error:
                status, body = 502, f"{body} {error!r}"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class _AppServer(ThreadingHTTPServer):
    def server_bind(self):  # without the base class's reverse DNS lookup
        self.socket.bind(self.server_address)
        self.server_port = self.server_address[1]

    def handle_error(self, *_):
        """Ignore the resets of TCP health checks."""


class Host:
    """A host whose applications keep running while its agent and sidecars are replaced."""

    def __init__(self, name: str, folder: Path, tokens: dict[str, str]) -> None:
        self.name, self.side, self._tokens = name, "", tokens
        for side in ("consul", "mesh"):
            (folder / side).mkdir(exist_ok=True)
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"agent": tokens["agent"]}}
        settings = {"acl": acl, "primary_datacenter": "dc1", "encrypt": CONSUL_GOSSIP_KEY}
        self.consul = ConsulAgent(name, folder / "consul", settings=settings)
        self.mesh = TokenAgent(name, folder / "mesh", "-proxy-workers=1", settings={"acl": acl})
        self.address = self.mesh.address = self.consul.address
        self._services = folder / f"{name}-services.json"
        self._definitions: list[dict] = []
        for service, port in PORTS.items():
            self.add_service(service, port, self.address, {"api": UPSTREAM_PORT} if service == "web" else {})
        self._proxies: list[subprocess.Popen[bytes]] = []
        self._apps = [_AppServer((self.address, port), _App) for port in PORTS.values()]
        for app in self._apps:
            app.host = self
            threading.Thread(target=app.serve_forever, args=(0.05,), daemon=True).start()

    @property
    def agent(self) -> TokenAgent:
        return self.consul if self.side == "consul" else self.mesh

    def _definition(self, service: str, port: int, address: str, upstream_ports: Mapping[str, int]) -> dict:
        upstreams = [
            {"destination_name": name, "local_bind_address": self.address, "local_bind_port": number}
            for name, number in upstream_ports.items()
        ]
        proxy = {"local_service_address": address, "upstreams": upstreams}
        check = {"name": "listening", "tcp": f"{self.address}:{port + 13000}", "interval": "1s"}
        # Without an address, Consul's proxy listens on all addresses of the machine.
        sidecar = {"address": self.address, "port": port + 13000, "proxy": proxy, "checks": [check]}
        return {"name": service, "port": port, "token": self._tokens[service], "connect": {"sidecar_service": sidecar}}

    def add_service(self, name: str, port: int, address: str, upstream_ports: Mapping[str, int]) -> None:
        """Add a service that listens on `address`. It gets a sidecar at the next `start_services`."""
        self._definitions.append(self._definition(name, port, address, upstream_ports))

    def start_agent(self, side: str, server: TokenAgent) -> None:
        """Start an agent without services."""
        self.side = side
        self._services.write_text("{}")
        self.agent.start(f"-config-file={self._services}", f"-retry-join={server.address}")

    def start_services(self) -> None:
        self._stop_proxies()
        self._services.write_text(json.dumps({"services": self._definitions}))
        self.agent.write("/v1/agent/reload", None)
        if self.side == "consul":
            with self.consul.log.open("ab") as log:
                for service in (one["name"] for one in self._definitions):
                    flags = [
                        f"-sidecar-for={service}",
                        f"-http-addr={self.consul.url}",
                        f"-token={self._tokens[service]}",
                    ]
                    self._proxies.append(subprocess.Popen([CONSUL, "connect", "proxy", *flags], stdout=log, stderr=log))

    def reaches_api(self) -> bool:
        try:
            return bool(fetch(self.address, UPSTREAM_PORT))
        except OSError, http.client.HTTPException:
            return False

    def set_maintenance(self, is_on: bool) -> None:
        self.agent.write(f"/v1/agent/maintenance?enable={str(is_on).lower()}", None)

    def leave(self, server: TokenAgent) -> None:
        """Leave the cluster. Once the server knows, skip the seconds that the agent would wait for other members."""
        self._stop_proxies()
        workers = self.mesh.worker_pids()
        # Not with SIGTERM, which Consul 1.7.3 sometimes logs and then ignores.
        with closing(http.client.HTTPConnection(self.address, self.agent.http)) as connection:
            connection.request("PUT", "/v1/agent/leave", headers={"X-Consul-Token": self.agent.token})
            path = f"/v1/catalog/node/{self.name}"
            wait_until(lambda: server.get(path).strip() == b"null", why=self.agent.log.read_text)
        self.agent.kill()
        self.agent.kill_workers()
        wait_until(lambda: not any(map(is_alive, workers)))

    def _stop_proxies(self) -> None:
        while self._proxies:
            proxy = self._proxies.pop()
            proxy.kill()
            proxy.wait()

    def close(self) -> None:
        self._stop_proxies()
        for agent in (self.consul, self.mesh):
            agent.kill()
            agent.kill_workers()
        for app in self._apps:
            app.shutdown()
            app.server_close()


class Load:
    """Callers without retries, one for each catalog. Before each call, a caller looks up a healthy `web`."""

    def __init__(self, catalogs: Sequence[TokenAgent], token: str) -> None:
        self.responses: list[list[str]] = [[] for _ in catalogs]
        self.failures: list[str] = []
        self._token = token
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._call, args=pair) for pair in zip(catalogs, self.responses, strict=True)
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _call(self, catalog: TokenAgent, responses: list[str]) -> None:
        rng = random.Random(1)
        while not self._stopped.wait(0.02):
            try:
                _, body = catalog.request("GET", "/v1/health/service/web?passing", token=self._token)
                responses.append(fetch(rng.choice(json.loads(body))["Node"]["Address"], PORTS["web"]))
            except Exception as error:
                self.failures.append(repr(error))

    def _wait(self, condition) -> None:
        starts = [len(responses) for responses in self.responses]

        def recent():
            return [responses[start:] for responses, start in zip(self.responses, starts, strict=True)]

        wait_until(lambda: self.failures or condition(recent()), why=lambda: str([set(one) for one in recent()]))
        assert not self.failures, self.failures[:5]

    def wait_for_all_paths(self, hosts: Sequence[Host]) -> None:
        """Wait until each host's `web` has called each host's `api`."""
        paths = {f"{web.name}:{web.side} {api.name}:{api.side}" for web in hosts for api in hosts}
        self._wait(lambda recent: paths <= {response for responses in recent for response in responses})

    def wait_until_drained(self, host: Host, calls: int = 20) -> None:
        """Wait for so many successive calls that avoid the host that no sidecar can still have it as an endpoint."""
        self._wait(lambda recent: all(len(one) > calls and host.name not in "".join(one[-calls:]) for one in recent))
