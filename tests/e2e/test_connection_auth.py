"""A login with NTLM or Kerberos never serves another client, on real sidecars."""

import contextlib

import pytest

from tests.e2e.echo_services import world
from tests.support.agents.proxies import WORKERS
from tests.support.peers.socket_peers import Peer

pytestmark = pytest.mark.extended

NTLM = (b"NTLM TlRMTVNTUAABAAAA", b"Negotiate YEAGBisGAQUFAk5UTE1TU1AAAQAAAA==", b"ntlm \xff")
KERBEROS = (b"Negotiate YIIGhgYGKwYBBQUC", b"Basic \xff\r\nAuthorization: negotiate YIIGhgYGKwYBBQUC")


def logging_in(handler):
    """Return a handler under which any credentials log in the connection, and requests without a login get 401."""

    class LoggingIn(handler):
        is_logged_in = False

        def send_response(self, _status):
            self.is_logged_in |= any(name.lower().endswith("authorization") for name in self.headers)
            super().send_response(200 if self.is_logged_in else 401)

    return LoggingIn


def test_a_login_stays_with_its_client_or_is_rejected(tmp_path, proxies):
    binds = proxies.name == WORKERS
    with world(tmp_path, "-proxy-workers=1") as mesh:
        mesh.agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        app = mesh.serve("api")
        app.RequestHandlerClass = logging_in(app.RequestHandlerClass)
        mesh.call_from("web", "api")
        mesh.start_proxies(proxies)
        mesh.wait(lambda: mesh.ask(of="api").status == 401)

        def outcome(line):
            """Return the statuses of a login, of another client's request, and of the client's next request."""
            with contextlib.closing(Peer(mesh.connect("api"))) as client:
                client.send(b"GET / HTTP/1.1\r\nHost: api\r\n%b\r\n\r\n" % line)
                (head, body), other = client.read_message(), mesh.ask(of="api").status
                assert head[9:12] != b"403" or b"set the service's protocol to tcp" in body
                client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
                return int(head[9:12]), other, int(client.read_message()[0][9:12])

        bound, rejected = (200, 401, 200), (403, 401, 401)
        for token in NTLM:
            assert outcome(b"Authorization: " + token) == (bound if binds else rejected)
        for token in KERBEROS:
            assert outcome(b"Authorization: " + token) == (bound if binds else (200, 401, 401))
        assert outcome(b"Proxy-Authorization: " + KERBEROS[0]) == (bound if binds else rejected)
        assert outcome(b"Content-Type: application/grpc\r\nAuthorization: " + KERBEROS[0])[1] == 401
