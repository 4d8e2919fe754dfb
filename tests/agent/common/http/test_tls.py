"""Whom the HTTPS listener takes, what it shows, and that both can change while it serves."""

import ssl
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from agent.cli.main import cli
from agent.common.config.values import AgentConfig, Ports, TlsListener
from agent.common.http.messages import ApiResponse, json_response
from agent.common.http.request import Route
from agent.common.http.server import HttpServer, TcpListen
from agent.common.http.settings import HttpSettings
from agent.common.http.tls import HttpsContexts, https_context
from agent.common.rpc.calls import AgentTlsCall, RotateAuthority, ShowAgentTls
from agent.system.runtime import Runtime
from mesh.ca.agents import is_signed_by, load_pem
from mesh.errors import ConfigError
from tests.support.agents.clusters import until, world
from tests.support.state.api_server import read_answer

CA = "consul-agent-ca.pem"
SERVER, CLIENT = "dc1-server-consul-0", "dc1-client-consul-0"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A CA with certificates for two servers and a client."""
    monkeypatch.chdir(tmp_path)
    for line in ("ca create", "cert create -server", "cert create -server", "cert create -client"):
        assert CliRunner().invoke(cli, ["tls", *line.split()]).exit_code == 0
    return tmp_path


def listener(name: str = SERVER, **fields: object) -> TlsListener:
    return TlsListener(cert_file=f"{name}.pem", key_file=f"{name}-key.pem", **fields)


def client(*, certificate: bool) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=CA)
    if certificate:
        context.load_cert_chain(f"{CLIENT}.pem", f"{CLIENT}-key.pem")
    return context


async def ask(server: HttpServer, context: ssl.SSLContext, name: str = "localhost") -> tuple[bytes, int]:
    """The beginning of the answer, or what an alert says in its place, and the serial number of the server's
    certificate.
    """
    tcp = await trio.open_tcp_stream(*server.addresses[0])
    async with trio.SSLStream(tcp, context, server_hostname=name, https_compatible=True) as stream:
        await stream.send_all(b"GET /x HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        serial = int(stream.getpeercert()["serialNumber"], 16)
        try:
            return b"".join([part async for part in stream])[:15], serial
        except trio.BrokenResourceError as error:
            return str(error.__cause__).encode(), serial


async def test_only_clients_of_the_ca_are_accepted_and_a_reload_replaces_certificate_and_ca(folder, nursery):
    async def handler(_request):
        return json_response(1)

    context = https_context(listener(verify_incoming=True, ca_file=CA))
    listens = (TcpListen("ports.https", "127.0.0.1", 0, context),)
    server = HttpServer([Route("GET", "/x", handler)], listens, HttpSettings(), Runtime())
    await server.listen()
    nursery.start_soon(server.run)
    assert b"alert certificate required" in (await ask(server, client(certificate=False)))[0]
    response, first = await ask(server, client(certificate=True))
    assert response == b"HTTP/1.1 200 OK"
    server.reload(HttpSettings(), https_context(listener("dc1-server-consul-1", tls_min_version="TLSv1_3")))
    response, second = await ask(server, client(certificate=False))
    assert (response, second != first) == (b"HTTP/1.1 200 OK", True)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_messages_of_many_records_pass_both_ways_again_and_again(folder, nursery, version):
    def echo(request):
        return ApiResponse(body=request.body)

    listens = (TcpListen("ports.https", "127.0.0.1", 0, https_context(listener())),)
    server = HttpServer([Route("PUT", "/x", echo)], listens, HttpSettings(), Runtime())
    await server.listen()
    nursery.start_soon(server.run)
    context = client(certificate=False)
    context.minimum_version = context.maximum_version = version
    tcp = await trio.open_tcp_stream(*server.addresses[0])
    async with trio.SSLStream(tcp, context, server_hostname="localhost") as stream:
        for size in (1, 400_000, 16_384, 0):
            body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
            last = b"" if size else b"Connection: close\r\n"
            head = b"PUT /x HTTP/1.1\r\nHost: a\r\n%sContent-Length: %d\r\n\r\n" % (last, size)
            await stream.send_all(head + body)
            assert (await read_answer(stream)).body == body
        assert await stream.receive_some() == b""  # told by TLS itself: without that, this client would raise


async def test_a_client_without_a_certificate_gets_an_alert(folder, nursery):
    context = https_context(listener(verify_incoming=True, ca_file=CA))
    server = HttpServer([], (TcpListen("ports.https", "127.0.0.1", 0, context),), HttpSettings(), Runtime())
    await server.listen()
    nursery.start_soon(server.run)
    async with await trio.open_tcp_stream(*server.addresses[0]) as tcp:
        stream = trio.SSLStream(tcp, client(certificate=False), server_hostname="localhost")
        await stream.do_handshake()
        with pytest.raises(trio.BrokenResourceError) as raised:
            await stream.receive_some()
    assert "certificate required" in str(raised.value.__cause__)


def test_versions_and_ciphers_are_as_configured(folder):
    suites = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"
    context = https_context(listener(tls_cipher_suites=suites))
    names = {cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] == "TLSv1.2"}
    assert names == {"ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-RSA-CHACHA20-POLY1305"}
    assert https_context(listener(tls_min_version="TLSv1_3")).minimum_version == ssl.TLSVersion.TLSv1_3


def test_all_cas_in_a_folder_are_loaded_and_bad_files_are_named(folder):
    authorities = folder / "authorities"
    (authorities / "deeper").mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"ca_path: there is no file in .*authorities"):
        https_context(listener(verify_incoming=True, ca_path=str(authorities)))
    (authorities / "deeper" / "ca").write_bytes(Path(CA).read_bytes())
    assert len(https_context(listener(verify_incoming=True, ca_path=str(authorities))).get_ca_certs()) == 1
    (authorities / "none.pem").write_text("?")
    with pytest.raises(ConfigError, match=r"none\.pem has no PEM certificate"):
        https_context(listener(verify_incoming=True, ca_path=str(authorities)))
    with pytest.raises(ConfigError, match=r"cannot read nowhere\.pem"):
        https_context(listener("nowhere"))


async def test_auto_encrypt_serves_the_agents_own_certificate_and_follows_a_rotation(nursery):
    async with world(expect=1) as agents:
        leader = await agents.start_server("server")
        port = (await agents.start_client("client")).cluster.port
        config = AgentConfig(node_name="client", auto_encrypt_tls=True, ports=Ports(https=8501))
        listens = (TcpListen("ports.https", "127.0.0.1", 0, await HttpsContexts(port, None).build(config)),)
        server = HttpServer([Route("GET", "/x", lambda _: json_response(1))], listens, HttpSettings(), Runtime())
        await server.listen()
        nursery.start_soon(server.run)
        await until(lambda: port.shown.is_certified)
        for action in (ShowAgentTls(), RotateAuthority()):
            root = (await leader.backend.ask(AgentTlsCall(action))).roots[:1]
            await until(lambda root=root: is_signed_by(load_pem(port.shown.chain_pem), root))
            for name in ("localhost", "127.0.0.1", "client.dc1.consul"):
                assert (await ask(server, ssl.create_default_context(cadata=root[0]), name))[0] == b"HTTP/1.1 200 OK"
