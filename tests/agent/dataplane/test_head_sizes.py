"""How large the heads of requests may be, as a sidecar's settings say."""

import pytest
from msgspec.structs import replace

from agent.dataplane.control import Ack
from mesh.http.head import RequestHead
from mesh.http2.multiplexer import ClientMultiplexer

pytestmark = pytest.mark.slow

KIB = 1024


def limited(pair, between, head_bytes_max):
    hops = pair.hops(target={"http2": between})
    hops.serve()
    config = hops.apply()
    sidecars = tuple(replace(one, head_bytes_max=head_bytes_max) for one in config.sidecars)
    config = replace(config, version=pair.next_version(), sidecars=sidecars)
    assert pair.worker.configure(config) == Ack(config.version)
    return hops


def ask_http1(hops, size):
    client = hops.client()
    client.send(b"GET / HTTP/1.1\r\nHost: api\r\nX-Large: " + b"v" * size + b"\r\n\r\n")
    head, body = client.read_message()
    return int(head[9:12]), body


def ask_http2(hops, size):
    """With our own client: the library takes long to write much."""
    sock, client = hops.client().sock, ClientMultiplexer()
    client.end(client.begin(RequestHead(b"GET", b"/", None, b"api", ((b"x-large", b"v" * size),))))
    sock.sendall(client.take())
    status, body, ended = 0, b"", False
    while not ended:
        for delivery in client.receive(sock.recv(65536)):
            status = delivery.head.status if delivery.head else status
            body += delivery.body
            ended = delivery.ended
    return status, body


@pytest.mark.extended
@pytest.mark.parametrize("between", ["never", "upgrade"])
@pytest.mark.parametrize("ask", [ask_http1, ask_http2])
@pytest.mark.parametrize("limit", [1, 200, 8192])
def test_the_setting_limits_the_size_of_headers(pair, between, ask, limit):
    hops = limited(pair, between, limit * KIB)
    assert ask(hops, (limit - 1) * KIB + KIB // 4) == (200, b"ok")
    status, body = ask(hops, limit * KIB)
    assert status == 431
    assert f"{limit * KIB} bytes (see the sidecar's max_request_headers_kb)".encode() in body
