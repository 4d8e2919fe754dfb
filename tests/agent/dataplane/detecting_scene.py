"""Two sidecars with the protocol `auto` in this process, whose client and application a test plays."""

import contextlib
import socket

import trio

from tests.support.credentials import issuers
from tests.support.resources.field_table import manifest
from tests.support.sidecars.manifest_mesh import manifest_mesh

AUTO = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "auto"}}
HTTP = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
REQUEST = b"GET /open HTTP/1.1\r\nHost: api\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


def intentions(**source):
    return {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", **source}]}


HTTP_POLICIES = {
    "intention": intentions(Permissions=[{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]),
    "ALLOW": manifest("AuthorizationPolicy", {"rules": [{"to": [{"operation": {"notPaths": ["/admin*"]}}]}]}),
    "DENY": manifest(
        "AuthorizationPolicy", {"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/admin*"]}}]}]}
    ),
    "JWT": manifest(
        "RequestAuthentication", {"jwtRules": [{"issuer": "shop", "jwks": issuers.jwks(issuers.jwk("ES256"))}]}
    ),
}


class Scene:
    """`web` calls `api`, whose application the test plays."""

    def __init__(self, mesh, stack):
        self.mesh, self._stack = mesh, stack

    def listen(self, port):
        self.listener = self._stack.enter_context(socket.create_server((self.mesh.address, port)))
        self.listener.setblocking(False)

    async def client(self, port=0):
        stream = await trio.open_tcp_stream(self.mesh.address, port or self.mesh.upstream_ports["web", "api"])
        self._stack.enter_context(stream.socket)
        return stream

    async def app(self):
        await trio.lowlevel.wait_readable(self.listener)
        sock = self._stack.enter_context(trio.socket.from_stdlib_socket(self.listener.accept()[0]))
        return trio.SocketStream(sock)

    async def app_is_called(self):
        with trio.move_on_after(5):
            await trio.lowlevel.wait_readable(self.listener)
            return True
        return False

    async def first_request(self):
        """Return the application's side of the first connection that carries bytes, and those bytes."""
        while True:
            app = await self.app()
            if data := await app.receive_some():
                return app, data

    async def serve_request(self):
        client = await self.client()
        await client.send_all(REQUEST)
        app, _ = await self.first_request()
        await app.send_all(OK)
        assert (await client.receive_some()).startswith(b"HTTP/1.1 200")
        return app

    def http_halves(self):
        return [one.http for one in self.mesh.tables._acceptors.values()]

    async def edges(self):
        await trio.sleep(1)
        rows = self.mesh.tables.counted()
        return {(one.protocol, one.counts.requests, one.counts.denied) for one in rows if not one.counts.is_empty}


@contextlib.asynccontextmanager
async def scene(*manifests):
    async with manifest_mesh() as mesh:
        app = await mesh.add("api")
        app.scope.cancel()
        await mesh.add("web", calls=("api",))
        await mesh.apply(AUTO, *manifests)
        with contextlib.ExitStack() as stack, trio.fail_after(10_000):
            played = Scene(mesh, stack)
            played.listen(app.port)
            yield played


LIMITED = {"RequestsPerSecond": 1}
LIMITS = {"instance": LIMITED, "route": {"Routes": [{"PathPrefix": "/", **LIMITED}]}}


def rate_limits(limit):
    return {"Kind": "service-defaults", "Name": "api", "RateLimits": {"InstanceLevel": limit}}
