"""The services and probes for the field tables of VirtualService, HTTPRoute and GRPCRoute."""

import contextlib
import ssl
from collections import Counter
from collections.abc import AsyncIterator

import trio

from tests.support.sidecars.manifest_mesh import ManifestMesh, manifest_mesh

ADMIN_PORT = 7000
ORIGIN = {"origin": "https://shop.example"}
PREFLIGHT = {**ORIGIN, "access-control-request-method": "PUT", "access-control-request-headers": "x-cart"}
HTTP_EVERYWHERE = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}

_TLS_CLIENT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@contextlib.asynccontextmanager
async def routed_mesh() -> AsyncIterator[ManifestMesh]:
    """Run the callers `web` and `guest`, and their services: `shop` has two versions, and `store` two ports."""
    async with manifest_mesh() as mesh:
        await mesh.add("api")
        await mesh.add("shop", "shop-v1", version="v1")
        await mesh.add("shop", "shop-v2", version="v2")
        await mesh.add("copy")
        await mesh.add("vault", namespace="safe")
        await mesh.add("store", admin_port=ADMIN_PORT)
        await mesh.add("web", calls=("api", "api:80", "api:81", "store", f"store:{ADMIN_PORT}"), team="red")
        await mesh.add("guest", calls=("api",), namespace="guests")
        for app in mesh.apps.values():
            app.headers = {"x-own": "app"}
        yield mesh


def outcomes(*requests: dict):
    """Return a probe for the instance, or else the status, that responds to each request."""

    async def probe(mesh):
        responses = [await mesh.request(**request) for request in requests or ({},)]
        return [one.app or one.status for one in responses]

    return probe


def paths(*paths: str):
    """Return a probe for the outcome of a request to each path."""
    return outcomes(*({"path": path} for path in paths))


def header_values(name: str, *values: str | None):
    """Return a probe for the outcome of a request with each value of a header. None leaves the header out."""
    return outcomes(*({"headers": {} if value is None else {name: value}} for value in values))


def upstream(*names: str, **request):
    """Return a probe for the headers that the application receives. `:path` is the path."""

    async def probe(mesh):
        received = (await mesh.request(**request)).received
        return [{":path": one.path, **one.headers}.get(name) for one in received[:1] for name in names]

    return probe


def response(*names: str, **request):
    """Return a probe for the response's status and headers. `:body` is the body."""

    async def probe(mesh):
        got = await mesh.request(**request)
        return [got.status, *({":body": got.body, **got.headers}.get(name) for name in names)]

    return probe


def preflight(*names: str, headers=PREFLIGHT):
    """Return a probe for the instance that responds to a CORS preflight, and its `access-control-` headers."""
    return response("x-app", *(f"access-control-{name}" for name in names), method="OPTIONS", headers=headers)


def timing(**headers: object):
    """Return a probe for the status, the number of attempts and the seconds. `status=503` sends `x-status: 503`."""

    async def probe(mesh):
        got = await mesh.request("/", {f"x-{name.replace('_', '-')}": str(value) for name, value in headers.items()})
        return got.status, len(got.received), round(got.elapsed_s)

    return probe


def receivers(count: int = 1):
    """Return a probe for the instances that receive any of `count` requests, or a copy of one."""

    async def probe(mesh):
        return {one.app for _ in range(count) for one in (await mesh.request()).received}

    return probe


def share(instance: str):
    """Return a probe for the share of 16 requests that an instance receives: `none`, `some` or `all`."""

    async def probe(mesh):
        counts = Counter([one.app for _ in range(16) for one in (await mesh.request()).received])
        return {0: "none", 16: "all"}.get(counts[instance], "some")

    return probe


def connections(*callers: tuple[str, str, str]):
    """Return a probe for the instance that receives a TLS ClientHello, for each caller, upstream and server name."""

    async def receiver(mesh, caller, upstream, server_name):
        before, sent = {name: app.connections for name, app in mesh.apps.items()}, ssl.MemoryBIO()
        with contextlib.suppress(ssl.SSLWantReadError):
            _TLS_CLIENT.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=server_name).do_handshake()
        async with await trio.open_tcp_stream(mesh.address, mesh.upstream_ports[caller, upstream]) as stream:
            await stream.send_all(sent.read())
            await trio.sleep(0.001)
        return "".join(name for name, app in mesh.apps.items() if app.connections > before[name])

    async def probe(mesh):
        return [await receiver(mesh, *one) for one in callers]

    return probe
