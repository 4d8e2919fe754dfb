"""TLS records as a client may pack them: many in one packet, damaged ones, some behind a close."""

import socket
import ssl

import pytest

from agent.dataplane.tls.contexts import client_context
from tests.support.peers.socket_peers import TIMEOUT_S

REQUEST = b"GET / HTTP/1.1\r\nHost: api\r\n\r\n"


class Caller:
    """A sidecar that calls, whose records the test puts on the wire itself."""

    def __init__(self, hops):
        authority = hops.pair.authority
        context = client_context(*authority.leaf("web"), (authority.root.root_cert_pem,))
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing)
        self.sock = socket.create_connection((hops.address, hops.inbound_port), TIMEOUT_S)

    def records(self):
        """What the TLS client wants sent."""
        return self._outgoing.read()

    def complete(self, operation, *arguments):
        """The operation's result, once enough has come for it."""
        while True:
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                self.sock.sendall(self.records())
                data = self.sock.recv(65536)
                assert data, "the connection ended"
                self._incoming.write(data)


@pytest.fixture
def caller(pair):
    callers = []

    def open_one(hops):
        callers.append(Caller(hops))
        return callers[-1]

    yield open_one
    for one in callers:
        one.sock.close()


def test_data_in_one_packet_with_the_end_of_the_handshake_arrives(pair, caller):
    hops = pair.hops(protocol="tcp")  # which reads on when the application is connected, and not before
    client = caller(hops)
    client.complete(client.tls.do_handshake)
    client.tls.write(b"early")
    client.tls.write(b" bird")
    client.sock.sendall(client.records())
    app = hops.app()
    assert app.read(10) == b"early bird"
    app.send(b"worm")
    assert client.complete(client.tls.read, 100) == b"worm"


@pytest.mark.parametrize("follows", [b"", bytes(100)], ids=["last", "first"])
def test_a_damaged_record_ends_its_connection_with_the_reason_and_no_other(pair, caller, follows):
    hops = pair.hops()
    hops.serve()
    other, client = hops.tls_client(), caller(hops)
    client.complete(client.tls.do_handshake)
    client.tls.write(REQUEST)
    records = client.records()
    client.sock.sendall(records[:-1] + bytes([records[-1] ^ 1]) + follows)
    with pytest.raises(ssl.SSLError, match="BAD_RECORD_MAC"):
        client.complete(client.tls.read, 100)
    for _ in range(2):
        other.send(REQUEST)
        assert other.read_message()[1] == b"ok"


def test_data_after_a_close_notify_is_discarded(pair, caller):
    hops = pair.hops()
    hops.serve()
    other, client = hops.tls_client(), caller(hops)
    client.complete(client.tls.do_handshake)
    client.tls.write(REQUEST)
    assert client.complete(client.tls.read, 1000).startswith(b"HTTP/1.1 200")
    with pytest.raises(ssl.SSLWantReadError):
        client.tls.unwrap()
    client.sock.sendall(client.records() + REQUEST)
    while client.sock.recv(65536):
        pass  # until the worker has closed, too
    for _ in range(2):
        other.send(REQUEST)
        assert other.read_message()[1] == b"ok"
