"""A real Envoy in front of hosts that do as each request says: for tests that compare its decisions with ours."""

import contextlib
import json
import socket
import subprocess
import threading
import time
from http.client import HTTPConnection

from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports

LIMIT_S = DEADLINE_S
HTTP = "type.googleapis.com/envoy.extensions.filters"


def _serve(listener):
    with contextlib.suppress(OSError):
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=_answer, args=(connection,), daemon=True).start()


def _answer(connection):
    """Answers each request with what its `x-answer` asks for: a status and headers (`503 grpc-status=14`), `reset`,
    `garbage`, or `slow`: nothing until Envoy gives up.
    """
    with connection, contextlib.suppress(OSError):
        while request := connection.recv(65536):
            response = request.lower().split(b"x-answer: ")[1].split(b"\r\n")[0].decode()
            if response == "reset":
                return
            if response == "garbage":
                connection.sendall(b"garbage\r\n\r\n")
                return
            if response == "slow":
                connection.recv(65536)
                return
            status, *headers = response.split()
            lines = [f"HTTP/1.1 {status} X", *(header.replace("=", ": ", 1) for header in headers)]
            if status != "204":
                lines.append("content-length: 0")
            connection.sendall("\r\n".join([*lines, "", ""]).encode())


@contextlib.contextmanager
def hosts(count):
    """The ports of so many hosts, and of one that refuses connections."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))  # it does not listen
        for listener in listeners:
            threading.Thread(target=_serve, args=(listener,), daemon=True).start()
        try:
            yield [listener.getsockname()[1] for listener in listeners], dead.getsockname()[1]
        finally:
            for listener in listeners:
                listener.close()


def endpoint(port):
    """As Envoy's clusters name it."""
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}


def _configuration(port, admin_port, clusters, routes):
    manager = {
        "@type": f"{HTTP}.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "in",
        "use_remote_address": True,  # loopback is internal: override headers are heard
        "internal_address_config": {"cidr_ranges": [{"address_prefix": "127.0.0.0", "prefix_len": 8}]},
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        "http_filters": [
            {"name": "envoy.filters.http.router", "typed_config": {"@type": f"{HTTP}.http.router.v3.Router"}}
        ],
    }
    listener = {
        "name": "in",
        **endpoint(port),
        "filter_chains": [
            {"filters": [{"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}]}
        ],
    }
    return {"admin": endpoint(admin_port), "static_resources": {"listeners": [listener], "clusters": clusters}}


class Peer:
    """A running Envoy: what is asked of it, and what it has counted."""

    def __init__(self, port, admin_port):
        self._data = HTTPConnection("127.0.0.1", port, timeout=LIMIT_S)
        self._admin = HTTPConnection("127.0.0.1", admin_port, timeout=LIMIT_S)

    def close(self):
        self._data.close()
        self._admin.close()

    def get(self, path, answer, **headers):
        """The status that comes back for a request that asks its host for `answer`."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self._data.request("GET", path, headers={"x-answer": answer, **named})
        response = self._data.getresponse()
        response.read()
        return response.status

    def ask(self, path):
        """A page of the administration, decoded."""
        self._admin.request("GET", path)
        return json.loads(self._admin.getresponse().read())

    def counters(self, prefix):
        """Counters and gauges whose names begin so, by the rest of their names."""
        response = self.ask(f"/stats?format=json&filter=^{prefix}")
        return {stat["name"].removeprefix(prefix): stat["value"] for stat in response["stats"] if "name" in stat}


@contextlib.contextmanager
def running(directory, configuration, ports, *, binary="envoy", arguments=()):
    """A process with this configuration that listens on these ports; it ends with the block."""
    path, log_path = directory / "envoy.json", directory / "envoy.log"
    path.write_text(json.dumps(configuration))
    command = [binary, "-c", str(path), "--concurrency", "1", "--log-level", "warning", "--disable-hot-restart"]
    command += arguments
    with log_path.open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + LIMIT_S
        for port in ports:
            while True:
                with contextlib.suppress(OSError):
                    socket.create_connection(("127.0.0.1", port), 1.0).close()
                    break
                assert process.poll() is None, log_path.read_text()
                assert time.monotonic() < deadline, "Envoy did not begin to listen"
                time.sleep(0.05)
        yield
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def envoy(directory, clusters, routes):
    """A Peer with these clusters and routes; the process ends with the block."""
    port, admin_port = free_ports(2)
    with (
        running(directory, _configuration(port, admin_port, clusters, routes), [port, admin_port]),
        contextlib.closing(Peer(port, admin_port)) as peer,
    ):
        yield peer
