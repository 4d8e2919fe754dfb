"""TLS at a gateway's listener: the choice of chain and certificate, protocols, and changes under open connections."""

import contextlib
import ssl
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from msgspec import json
from msgspec.structs import replace

from agent.dataplane.control import Describe
from agent.dataplane.tls.contexts import client_context
from mesh.authz.rules import SourceRule
from mesh.proxy.sidecar_config import EndpointConfig, TargetConfig, TerminatedTls
from mesh.rules.traffic.credentials import Credential
from mesh.rules.traffic.edge import TlsOptions
from mesh.rules.traffic.route import WeightedTarget
from mesh.rules.traffic.tcp_route import TcpRule
from tests.support.credentials.certificates import OTHER_KEY, key_pem
from tests.support.gateways.gateway_listeners import Edge, browser, status
from tests.support.peers import http2_peers
from tests.support.peers.external_servers import ExternalCa, ExternalServer

pytestmark = pytest.mark.slow

CA = ExternalCa()
SHOP, BLOG, WILD = (CA.issue(name) for name in ("shop.example", "blog.example", "*.apps.example"))
TLS_12 = ssl.TLSVersion.TLSv1_2


def terminating(edge, *certificates, name="web", options=None, **fields):
    options = options or TlsOptions()
    return edge.chain(name, tls=TerminatedTls(certificates or (SHOP,), options=options), **fields)


def presented(client):
    return x509.load_der_x509_certificate(client.sock.getpeercert(binary_form=True))


def name_of(client):
    return presented(client).subject.rfc4514_string().removeprefix("CN=")


def test_the_certificate_is_chosen_by_exact_name_then_wildcard_then_the_first(pair):
    edge = Edge(pair)
    edge.apply(terminating(edge, BLOG, WILD, SHOP))
    edge.serve()
    names = "SHOP.example", "a.apps.example", "a.b.apps.example", "other.example", None

    chosen = [name_of(edge.https(name)) for name in names]

    assert chosen == ["shop.example", "*.apps.example", "blog.example", "blog.example", "blog.example"]
    assert status(edge.https("shop.example", browser(CA))) == 200


def test_a_name_with_an_ecdsa_and_an_rsa_certificate_serves_both_kinds_of_client(pair):
    edge = Edge(pair)
    edge.apply(terminating(edge, SHOP, CA.issue("shop.example", key=rsa.generate_private_key(65537, 2048))))

    for suite in ("ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES128-GCM-SHA256"):
        assert edge.https("shop.example", browser(CA, version=TLS_12, ciphers=suite)).sock.cipher()[0] == suite


def test_one_port_terminates_some_names_and_passes_others_through(pair):
    edge = Edge(pair)
    with ExternalServer(BLOG) as server:
        own = TargetConfig("own", (), (EndpointConfig("1", server.address, server.port),), plain=True)
        passthrough = edge.chain("blog", protocol="tcp", server_names=("blog.example",), targets=(own,))
        edge.apply(terminating(edge, server_names=("*.example",)), passthrough)
        edge.serve()

        assert status(edge.https("blog.example", browser(CA)), "blog.example") == 200
        assert len(server.requests) == 1
        assert status(edge.https("shop.example", browser(CA))) == 200
        assert len(server.requests) == 1


def test_a_port_without_https_closes_a_handshake_that_selects_no_chain(pair):
    edge = Edge(pair)
    edge.apply(edge.chain(protocol="tcp", server_names=("shop.example",)))

    with pytest.raises((ssl.SSLEOFError, ssl.SSLZeroReturnError)):
        edge.https("unknown.test")
    assert edge.rejected("no_chain") == 1


@pytest.mark.parametrize("name", ["unknown.test", None])
def test_a_handshake_that_selects_no_chain_gets_an_alert(pair, name):
    edge = Edge(pair)
    edge.apply(terminating(edge, server_names=("shop.example",)))

    with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
        edge.https(name)
    assert edge.rejected("no_chain") == 1
    assert edge.count("mesh_gateway_connections_active") == 0


def test_plain_http_on_a_tls_port_gets_a_hint_to_use_https(pair):
    edge = Edge(pair)
    edge.apply(terminating(edge))
    client = edge.client()

    client.send(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    head, body = client.read_message()

    assert head.startswith(b"HTTP/1.1 400")
    assert b"https://" in body
    assert edge.rejected("not_tls") == 1


def test_a_client_hello_in_one_byte_pieces_selects_its_chain(pair):
    edge = Edge(pair)
    edge.apply(terminating(edge, BLOG, name="other"), terminating(edge, server_names=("shop.example",)))
    client, incoming, outgoing = edge.client(), ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = browser(CA).wrap_bio(incoming, outgoing, server_hostname="shop.example")

    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            break
        for position, byte in enumerate(outgoing.read()):
            client.send(bytes((byte,)))
            if position % 50 == 0:
                pair.worker.ping()  # lets the worker see the incomplete message
        incoming.write(client.sock.recv(65536))

    assert tls.getpeercert()["subjectAltName"] == (("DNS", "shop.example"),)


def test_terminated_tcp_is_routed_by_server_name(pair):
    edge = Edge(pair, protocol="tcp")
    rules = (TcpRule((WeightedTarget("api"),), server_names=("shop.example",)),)
    edge.apply(terminating(edge, tcp_routes=rules))

    client, app = edge.https("shop.example", browser(CA, alpn=("h2",))), edge.app()
    client.send(b"ping")

    assert app.read(4) == b"ping"
    assert client.sock.selected_alpn_protocol() is None
    with pytest.raises((ssl.SSLError, ConnectionError)):
        edge.https("blog.example")


def test_a_silent_client_reaches_the_plain_tcp_chain_beside_tls_chains(pair):
    edge = Edge(pair, protocol="tcp")
    edge.apply(terminating(edge, server_names=("shop.example",)), edge.chain("plain"))
    client = edge.client()

    edge.app().send(b"220 ready")

    assert client.read(9) == b"220 ready"


def test_one_port_serves_grpc_over_alpn_and_websockets_over_http1(pair):
    edge = Edge(pair)
    chain = terminating(edge, targets=(edge.target(http2="upgrade"),))
    edge.apply(chain, inbound={"local_http2": True})
    http2_peers.App(edge.listener, http2_peers.served, websockets=True)

    secure = edge.https("shop.example", browser(CA, alpn=("h2", "http/1.1"))).sock
    assert secure.selected_alpn_protocol() == "h2"
    caller = http2_peers.Client(secure)
    assert caller.answer(caller.call()).grpc_status == b"0"

    chat = edge.https("shop.example", browser(CA, alpn=("http/1.1",)))
    chat.send(
        b"GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    assert chat.read_head().startswith(b"HTTP/1.1 101")
    chat.send(b"frame")
    assert chat.read(5) == b"frame"


def test_a_plain_port_serves_http2_with_prior_knowledge(pair):
    edge = Edge(pair)
    edge.apply()
    edge.serve()
    client = http2_peers.Client(edge.connect())

    assert client.answer(client.ask()).body == b"ok"


def test_each_chain_has_its_own_versions_and_ciphers(pair):
    edge = Edge(pair)
    suite = "ECDHE-ECDSA-AES256-GCM-SHA384"
    edge.apply(
        terminating(edge, options=TlsOptions(max_version="1.2", cipher_suites=(suite, "NO-SUCH", "@SECLEVEL=0"))),
        terminating(edge, name="new", server_names=("shop.example",), options=TlsOptions(min_version="1.3")),
    )

    assert edge.https("blog.example").sock.cipher()[:2] == (suite, "TLSv1.2")
    assert edge.https("shop.example").sock.version() == "TLSv1.3"
    for name, ciphers in (("shop.example", ""), ("blog.example", "ECDHE-ECDSA-AES128-GCM-SHA256")):
        with pytest.raises(ssl.SSLError):
            edge.https(name, browser(version=TLS_12, ciphers=ciphers))
    for cause in ("protocol_version", "no_shared_cipher"):
        assert edge.count("mesh_tls_handshake_failures_total", f'cause="{cause}"') == 1
    log = pair.worker.log.read_text()
    assert "the cipher suite 'NO-SUCH' is not supported" in log
    assert "UNSUPPORTED_PROTOCOL; the server name was 'shop.example'" in log


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_tls_1_0_works_only_where_it_is_enabled(pair):
    edge = Edge(pair)
    old = terminating(edge, name="old", server_names=("old.example",), options=TlsOptions(min_version="1.0"))
    edge.apply(terminating(edge), old)
    context = browser(version=ssl.TLSVersion.TLSv1, ciphers="ALL:@SECLEVEL=0")

    assert edge.https("old.example", context).sock.version() == "TLSv1"
    with pytest.raises(ssl.SSLError):
        edge.https("shop.example", context)


@pytest.mark.parametrize("version", [TLS_12, ssl.TLSVersion.TLSv1_3])
def test_a_session_resumes_across_route_changes_but_not_on_another_chain(pair, version):
    edge = Edge(pair)
    other = terminating(edge, name="other", server_names=("blog.example",))
    edge.apply(terminating(edge), other)
    edge.serve()
    context = browser(version=version)
    first = edge.https("shop.example", context)
    assert status(first) == 200

    edge.apply(terminating(edge, SHOP, WILD, targets=(edge.target("renamed"),)), other)

    assert edge.https("shop.example", context, session=first.sock.session).sock.session_reused
    assert not edge.https("blog.example", context, session=first.sock.session).sock.session_reused


def test_new_certificates_and_chains_apply_without_closing_a_connection(pair):
    edge = Edge(pair)
    edge.apply(terminating(edge))
    edge.serve()
    before = edge.https("shop.example")
    assert status(before) == 200

    renewed = CA.issue("shop.example", key=OTHER_KEY)
    edge.apply(terminating(edge, renewed), terminating(edge, BLOG, name="blog", server_names=("blog.example",)))

    assert status(before) == 200
    assert not before.told_to_close
    assert presented(edge.https("shop.example")).public_key() == OTHER_KEY.public_key()
    assert name_of(edge.https("blog.example")) == "blog.example"


def test_a_removed_chain_finishes_its_request_and_takes_no_new_connection(pair):
    edge = Edge(pair)
    blog = terminating(edge, BLOG, name="blog", server_names=("blog.example",))
    edge.apply(terminating(edge, server_names=("shop.example",)), blog)
    client = edge.https("shop.example")
    client.send(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    app = edge.app()
    app.read_head()

    edge.apply(blog)
    app.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    assert client.read_message()[1] == b"ok"
    assert client.at_end()
    with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
        edge.https("shop.example")


def test_bad_certificates_are_reported_and_the_others_keep_serving(pair):
    edge = Edge(pair)
    mismatched, garbage = replace(SHOP, key_pem=key_pem(OTHER_KEY)), Credential("no PEM", "no key")
    expired = CA.issue("a.apps.example", not_before_s=time.time() - 200, not_after_s=time.time() - 100)
    edge.apply(
        terminating(edge, garbage, mismatched, BLOG, expired, WILD),
        terminating(edge, mismatched, name="broken", server_names=("broken.example",)),
    )

    assert [name_of(edge.https(name)) for name in ("shop.example", "a.apps.example")] == [
        "blog.example", "*.apps.example",
    ]  # fmt: skip
    with pytest.raises(ssl.SSLError, match="HANDSHAKE_FAILURE"):
        edge.https("broken.example")
    problems = "\n".join(pair.worker.ask(Describe()).description.problems)
    assert "listener web: a certificate cannot be parsed" in problems
    assert "listener broken: the certificate for 'shop.example' or its key cannot be used: KEY_VALUES_MIS" in problems


def test_a_mesh_tls_chain_authorizes_callers_by_their_identity(pair):
    edge = Edge(pair)
    rules = (SourceRule("web", "allow"),)
    edge.apply(edge.chain(mesh_tls=True, intentions=rules, default_allow=False))
    edge.serve()
    roots = (pair.authority.root.root_cert_pem,)

    def as_service(name):
        return status(edge.https("any.example", client_context(*pair.authority.leaf(name), roots)))

    assert (as_service("web"), as_service("other"), status(edge.https("any.example"))) == (200, 403, None)


def test_the_description_has_chains_and_certificates_but_no_key(pair):
    edge = Edge(pair)
    passthrough = edge.chain("blog", protocol="tcp", server_names=("blog.example",))
    edge.apply(terminating(edge, SHOP, WILD), passthrough)

    found = pair.worker.ask(Describe("gateway")).description

    assert [(one.direction, one.chain, one.server_names, one.tls) for one in found.listeners] == [
        ("gateway", "web", (), "terminate"), ("gateway", "blog", ("blog.example",), "passthrough"),
    ]  # fmt: skip
    assert [one.target for one in found.targets] == ["api", "api"]
    served = [one.dns_names for one in found.certificates if one.kind == "server"]
    assert served == [("shop.example",), ("*.apps.example",)]
    assert b"PRIVATE" not in json.encode(found)
    assert SHOP.key_pem.splitlines()[1].encode() not in json.encode(found)
