"""What checks ask: servers on loopback that answer as told."""

import datetime
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import h2.events
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from h2.config import H2Configuration
from h2.connection import H2Connection

from agent.system.checks.runs import CheckRuns
from mesh.model.check import CheckDefinition, CheckStatus

Answer = Callable[[H2Connection, int, bytes], None]


@asynccontextmanager
async def listening(answer: Callable[[bytes], bytes] | None = None) -> AsyncIterator[str]:
    """A loopback server that reads one request head and answers; its host:port."""
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            head = b""
            try:
                while answer is not None and b"\r\n\r\n" not in head:
                    data = await stream.receive_some()
                    if not data:
                        return
                    head += data
                if answer is not None:
                    await stream.send_all(answer(head))
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return

    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        host, port = listeners[0].socket.getsockname()
        yield f"{host}:{port}"
        nursery.cancel_scope.cancel()


def answer_with(status: str, body: bytes = b"", *headers: str) -> Callable[[bytes], bytes]:
    lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", "Connection: close", *headers]
    data = "\r\n".join(lines).encode() + b"\r\n\r\n" + body
    return lambda head: data


def self_signed(name: str, folder: Path) -> ssl.SSLContext:
    """A server's TLS context with a certificate that no system trusts."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(hours=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = folder / "server.pem"
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    pem.write_bytes(private + certificate.public_bytes(serialization.Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    return context


async def run_check(definition: CheckDefinition) -> tuple[CheckStatus, str]:
    """Status and output of one run."""
    with trio.fail_after(20):
        result = await CheckRuns().run(definition, output_bytes_max=4096)
    return result.status, result.output


@asynccontextmanager
async def http2_server(
    answer: Answer, context: ssl.SSLContext | None = None, *, before_answers: bytes = b""
) -> AsyncIterator[str]:
    """An HTTP/2 server that gives each complete request, with its body, to `answer`."""

    async def serve(tcp: trio.SocketStream) -> None:
        stream: trio.abc.Stream = tcp
        if context is not None:
            stream = trio.SSLStream(tcp, context, server_side=True)
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        bodies: dict[int, bytes] = {}
        async with stream:
            try:
                while data := await stream.receive_some(65536):
                    for event in connection.receive_data(bytes(data)):
                        match event:
                            case h2.events.DataReceived():
                                bodies[event.stream_id] = bodies.get(event.stream_id, b"") + event.data
                            case h2.events.StreamEnded():
                                await stream.send_all(connection.data_to_send() + before_answers)
                                answer(connection, event.stream_id, bodies[event.stream_id])
                    await stream.send_all(connection.data_to_send())
            except trio.BrokenResourceError:
                return

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        yield "{}:{}".format(*listeners[0].socket.getsockname())
        nursery.cancel_scope.cancel()


def health(statuses: dict[bytes, int]) -> Answer:
    """grpc.health.v1.Health, as gRPC's own servers answer."""

    def answer(connection: H2Connection, stream: int, body: bytes) -> None:
        assert body[:5] == b"\0" + (len(body) - 5).to_bytes(4, "big")
        head = [(":status", "200"), ("content-type", "application/grpc")]
        service = body[7:]
        if service not in statuses:
            connection.send_headers(stream, [*head, ("grpc-status", "5"), ("grpc-message", "unknown service")], True)
            return
        number = statuses[service]
        message = bytes((8, number)) if number else b""
        connection.send_headers(stream, head)
        connection.send_data(stream, b"\0" + len(message).to_bytes(4, "big") + message)
        connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)

    return answer
