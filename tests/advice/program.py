"""One service of the test application, as a process: `python program.py SETTINGS`.

It serves HTTP or gRPC, with a port for each version. A test posts calls to its control port, and the process makes them
with ordinary clients, which keep their connections open. It knows nothing about Mesh.
"""

import http.client
import json
import socket
import ssl
import sys
import threading
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import psycopg
import pymysql
import redis
from psycopg_pool import ConnectionPool
from redis.backoff import NoBackoff
from redis.retry import Retry

TIMEOUT_S = 20
POOL_SIZE = 2

settings: dict = {}
failing: set[str] = set()  # the versions that fail every call
clients: dict[tuple[str, str, int, str], Client] = {}


class Denied(Exception):
    """A response that denies the call."""


class Client(ABC):
    """The open connections to one address."""

    @abstractmethod
    def call(self, call: dict) -> str:
        """Return the version that responded."""

    def close(self) -> None:
        self.connection.close()


class Http(Client):
    def __init__(self, address: str, port: int, host: str) -> None:
        self.connection = http.client.HTTPConnection(host or address, port, timeout=TIMEOUT_S)
        self.connection.sock = socket.create_connection((address, port), TIMEOUT_S)
        self.connection.auto_open = False

    def call(self, call: dict) -> str:
        self.connection.request(call["method"], call["path"], headers=dict(call["headers"]))
        response = self.connection.getresponse()
        body = response.read().decode()
        if response.status in (401, 403):
            raise Denied
        if response.status != 200:
            raise OSError(f"status {response.status}")
        return body


class Https(Http):
    def __init__(self, address: str, port: int, host: str) -> None:
        super().__init__(address, port, host)
        context = ssl.create_default_context(cadata=settings["ca"])
        self.connection.sock = context.wrap_socket(self.connection.sock, server_hostname=host)


class Grpc(Client):
    def __init__(self, address: str, port: int, _host: str) -> None:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        self.connection = grpc.insecure_channel(f"ipv4:{address}:{port}", options)

    def call(self, call: dict) -> str:
        method = self.connection.unary_unary(call["path"])
        try:
            return method(b"", TIMEOUT_S, metadata=tuple(map(tuple, call["headers"]))).decode()
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED):
                raise Denied from None
            raise OSError(error.code().name) from None


class Postgres(Client):
    def __init__(self, address: str, port: int, _host: str) -> None:
        url = f"postgresql://postgres@{address}:{port}?connect_timeout={TIMEOUT_S}"
        psycopg.connect(url).close()  # the pool would retry until its timeout
        self.connection = ConnectionPool(url, min_size=POOL_SIZE, timeout=TIMEOUT_S, open=True)

    def call(self, _call: dict) -> str:
        with self.connection.connection() as connection:
            return connection.execute("SELECT 'ok'").fetchone()[0]


class Redis(Client):
    def __init__(self, address: str, port: int, _host: str) -> None:
        self.connection = redis.Redis(address, port, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0))

    def call(self, _call: dict) -> str:
        return self.connection.echo("ok").decode()


class Mariadb(Client):
    def __init__(self, address: str, port: int, _host: str) -> None:
        self.connection = pymysql.connect(
            host=address, port=port, user="root", read_timeout=TIMEOUT_S, ssl_disabled=True
        )

    def call(self, _call: dict) -> str:
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT 'ok'")
            return cursor.fetchone()[0]


CLIENTS = {"http": Http, "https": Https, "grpc": Grpc, "postgres": Postgres, "redis": Redis, "mariadb": Mariadb}


def make(call: dict) -> str:
    """Make a call, and return the version that responded, `denied`, or `failed: REASON`.

    If a connection that was open before fails, the call is repeated on a new one.
    """
    key = call["protocol"], call["address"], call["port"], call["host"]
    was_open = key in clients
    try:
        if not was_open:
            clients[key] = CLIENTS[key[0]](*key[1:])
        return clients[key].call(call)
    except Denied:
        return "denied"
    except (OSError, http.client.HTTPException, psycopg.Error, redis.RedisError, pymysql.Error) as error:
        if key in clients:
            clients.pop(key).close()
        return make(call) if was_open and not failing_response(error) else f"failed: {error}"


def failing_response(error: Exception) -> bool:
    """Return True if a server responded with an error, so that the connection was not at fault."""
    return str(error) in ("status 500", "INTERNAL")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def respond(self, status: int, body: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None:
        pass


class Pages(Handler):
    def do_GET(self) -> None:
        self.respond(500 if self.server.version in failing else 200, self.server.version)

    do_POST = do_DELETE = do_GET


class Control(Handler):
    lock = threading.Lock()

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with self.lock:
            if self.path == "/failing":
                failing.clear()
                failing.update(body)
            while self.path == "/disconnect" and clients:
                clients.popitem()[1].close()
            self.respond(200, json.dumps([make(call) for call in body] if self.path == "/calls" else []))


class Methods(grpc.GenericRpcHandler):
    def __init__(self, version: str) -> None:
        self._version = version

    def service(self, _details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return grpc.unary_unary_rpc_method_handler(self._respond)

    def _respond(self, _request: bytes, context: grpc.ServicerContext) -> bytes:
        if self._version in failing:
            context.abort(grpc.StatusCode.INTERNAL, "out of order")
        return self._version.encode()


def serve(protocol: str, version: str, port: int) -> object:
    if protocol == "grpc":
        server = grpc.server(ThreadPoolExecutor(2), [Methods(version)])
        server.add_insecure_port(f"{settings['address']}:{port}")
        server.start()
        return server
    server = ThreadingHTTPServer((settings["address"], port), Pages)
    server.version = version
    if protocol == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(settings["certificate"])
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


if __name__ == "__main__":
    settings.update(json.loads(sys.argv[1]))
    servers = [serve(*one) for one in settings["serves"]]
    ThreadingHTTPServer(tuple(settings["control"]), Control).serve_forever()
