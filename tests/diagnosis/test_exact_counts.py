"""The traffic metrics have exactly the clients' calls and failures, while routes, instances and workers change."""

import http.client
import http.server
import json
import random
import threading
import time
from collections import Counter
from contextlib import ExitStack

from tests.diagnosis.lab import UPSTREAM_PORT, Lab, configure, mesh, register_web
from tests.support.agents.processes import wait_until
from tests.support.host.seeds import run_seed

CHANGES = 40
CLIENTS = 3
VERSIONS = ("v1", "v2", "v3")
APP_PORTS = range(8080, 8086)


class Handler(http.server.BaseHTTPRequestHandler):
    """Responds as the path `/STATUS/MILLISECONDS` says."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        status, delay_ms = map(int, self.path.split("/")[1:])
        time.sleep(delay_ms / 1000)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Clients(ExitStack):
    """Clients that count their own responses. Some calls outlast several changes."""

    def __init__(self, address, rng):
        super().__init__()
        self.statuses, self._address, self._stopping = [], address, threading.Event()
        for _ in range(CLIENTS):
            thread = threading.Thread(target=self._call, args=(random.Random(rng.random()),))
            thread.start()
            self.callback(thread.join)
        self.callback(self._stopping.set)

    def _call(self, rng):
        connection = http.client.HTTPConnection(self._address, UPSTREAM_PORT, timeout=60)
        while not self._stopping.wait(0.01):
            status, delay_ms = rng.choices((200, 404, 500), (7, 1, 2))[0], rng.choices((0, 30, 900), (80, 19, 1))[0]
            connection.request("POST", f"/{status}/{delay_ms}")
            with connection.getresponse() as response:
                response.read()
                self.statuses.append(response.status)
            if rng.random() < 0.1:
                connection.close()
        connection.close()


class Changes:
    def __init__(self, agent, rng):
        self._agent, self._rng, self._registered = agent, rng, set()

    def route(self):
        chosen = self._rng.sample(VERSIONS, self._rng.randint(1, 2))
        splits = [{"Weight": 100 // len(chosen), "ServiceSubset": version} for version in chosen]
        configure(self._agent, "service-splitter", "api", Splits=splits)

    def instance(self, port=0):
        port = port or self._rng.choice(APP_PORTS)
        self._registered ^= {port}
        if port not in self._registered:
            self._agent.put(f"/v1/agent/service/deregister/api-{port}", None)
            return
        sidecar = {"port": 13000 + port, "proxy": {"local_service_address": self._agent.address}}
        service = {"id": f"api-{port}", "name": "api", "port": port, "meta": {"version": VERSIONS[port % 3]}}
        self._agent.put("/v1/agent/service/register", service | {"connect": {"sidecar_service": sidecar}})

    def workers(self):
        assert mesh(self._agent, "workers", "-replace").exit_code == 0


def measured(agent):
    edges = json.loads(agent.get("/v1/mesh/traffic?window=3600"))["Edges"]
    return [(edge["Requests"], edge["Failed"], edge["ClientErrors"]) for edge in edges]


def test_every_call_is_counted_once(tmp_path):
    rng = random.Random(run_seed())
    with Lab(tmp_path) as lab:
        agent = lab.server()
        agent.wait_ready()
        configure(agent, "proxy-defaults", "global", Config={"protocol": "http"})
        subsets = {version: {"Filter": f"Service.Meta.version == {version}"} for version in VERSIONS}
        configure(agent, "service-resolver", "api", Subsets=subsets)
        changes = Changes(agent, rng)
        for port in APP_PORTS:
            lab.application(agent.address, port).RequestHandlerClass = Handler
            changes.instance(port)
        register_web(agent, "api")
        agent.wait_for_proxies()
        made = rng.sample([changes.route, changes.instance, changes.workers], CHANGES, counts=[20, 16, 4])
        with Clients(agent.address, rng) as clients:
            for change in made:
                change()
                enough = len(clients.statuses) + rng.randint(5, 60)
                wait_until(lambda enough=enough: len(clients.statuses) >= enough)
            changes.workers()  # the last calls are those of a worker that exits
        classes = Counter(status // 100 for status in clients.statuses)
        expected = [(len(clients.statuses), classes[5], classes[4])]
        wait_until(lambda: measured(agent) == expected, timeout_s=60, why=lambda: f"{measured(agent)} != {expected}")
        print(f"requests, failures and client errors: {expected}; statuses: {Counter(clients.statuses)}")
