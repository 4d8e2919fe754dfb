"""Handshakes between sidecars are quick where both hosts allow it, and possible where they have any group in common."""

import contextlib
import socket
import ssl
import threading

import pytest

from agent.dataplane.tls.contexts import server_context
from agent.system.net.key_exchange import offered_groups
from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.host.loopback import free_ports
from tests.support.sidecars.mesh_pair import Pair

pytestmark = pytest.mark.slow

P256, P384 = 23, 24
SLOW_HOST = """\
openssl_conf = host
[host]
ssl_conf = tls
[tls]
system_default = defaults
[defaults]
Groups = P-384:P-256
"""


@pytest.fixture
def slow_pair(tmp_path, monkeypatch):
    """A worker of a host that prefers P-384."""
    (tmp_path / "openssl.cnf").write_text(SLOW_HOST)
    monkeypatch.setenv("OPENSSL_CONF", str(tmp_path / "openssl.cnf"))
    pair = Pair(tmp_path)
    yield pair
    pair.end_test()
    pair.close()


def hello(curve):
    """What a client says first that has one curve."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ecdh_curve(curve)
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="mesh").do_handshake()
    return outgoing.read()


def test_the_groups_of_a_hello_are_read():
    assert offered_groups(hello("prime256v1")) == (P256,)
    assert offered_groups(hello("secp384r1")) == (P384,)


@pytest.mark.parametrize("curve", ["prime256v1", "secp384r1"])
def test_a_host_that_prefers_a_slow_curve_reaches_servers_with_one_curve(slow_pair, curve):
    authority = slow_pair.authority
    context = server_context(*authority.leaf("api"), (authority.root.root_cert_pem,))
    context.set_ecdh_curve(curve)
    (port,) = free_ports(1)
    received = []

    def serve():
        with contextlib.suppress(OSError):
            while True:
                sock, _ = listener.accept()
                hello = sock.recv(65536, socket.MSG_PEEK)
                received.append(offered_groups(hello))
                with contextlib.suppress(ssl.SSLError), context.wrap_socket(sock, server_side=True) as tls:
                    tls.recv(65536)
                    tls.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    with socket.create_server(("127.0.0.1", port)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        hops = slow_pair.hops(target={"endpoints": (EndpointConfig("api-1", "127.0.0.1", port),)})
        client = hops.client()
        client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
        assert client.read_message()[1] == b"ok"
        listener.shutdown(socket.SHUT_RDWR)
    assert received == ([(P256,)] if curve == "prime256v1" else [(P256,), (P384, P256)])
