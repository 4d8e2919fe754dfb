"""The h2ping and grpc checks (gRPC's health checking protocol, grpc.health.v1), both over HTTP/2."""

import ssl

import trio

from agent.system.checks.connections import Connector
from agent.system.checks.result import CheckResult
from agent.system.checks.sockets import address_of
from agent.system.net.addresses import join_address
from agent.system.net.reasons import short_reason
from mesh.errors import ProtocolError
from mesh.http.head import RequestHead, ResponseHead
from mesh.http2.frames import ACK, GOAWAY, PING, frame_head
from mesh.http2.multiplexer import GRPC, ClientMultiplexer
from mesh.http2.streams import NOT_RESET, Delivery
from mesh.model.check import CheckDefinition

READ_BYTES = 65536
_PING = b"mesh\0\0\0\0"
# HealthCheckResponse.ServingStatus. A response without the field means UNKNOWN.
_SERVING_STATUSES = ("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
_MESSAGE_HEAD_BYTES = 5  # gRPC's compression flag and message length
_FRAME_HEAD_BYTES = 9
_ERRORS = (ProtocolError, OSError, ssl.SSLError, trio.BrokenResourceError)


async def run_h2ping(definition: CheckDefinition, connector: Connector) -> CheckResult:
    """Run an h2ping check, which passes if the ping is acknowledged. The caller sets the timeout."""
    tls = definition if definition.h2ping_use_tls else None
    try:
        stream = await connector.connect(address_of(definition.h2ping), tls=tls, protocol="h2")
    except _ERRORS as error:
        return CheckResult("critical", f"Failed to dial to {definition.h2ping}: {short_reason(error)}")
    try:
        session = _Session(stream)
        session.connection.send_control(frame_head(len(_PING), PING, 0, 0) + _PING)
        while not session.is_ping_acknowledged:
            await session.receive()
    except _ERRORS as error:
        return CheckResult("critical", f"HTTP2 ping failed: {short_reason(error)}")
    finally:
        await trio.aclose_forcefully(stream)
    return CheckResult("passing", "HTTP2 ping was successful")


async def run_grpc(definition: CheckDefinition, connector: Connector) -> CheckResult:
    """Run a grpc check, which passes if the server or named service is SERVING. The caller sets the timeout."""
    where, _, service = definition.grpc.partition("/")
    address = address_of(where)
    try:
        stream = await connector.connect(address, tls=definition if definition.grpc_use_tls else None, protocol="h2")
        try:
            status = await _call_health_check(
                stream, service, authority=join_address(address), encrypted=definition.grpc_use_tls
            )
        finally:
            await trio.aclose_forcefully(stream)
    except _ERRORS as error:
        return CheckResult("critical", f"gRPC {definition.grpc}: {short_reason(error)}")
    if status != "SERVING":
        return CheckResult("critical", f"gRPC {definition.grpc} serving status: {status}")
    return CheckResult("passing", f"gRPC check {definition.grpc}: success")


class _Session:
    """An HTTP/2 client connection."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._rest = b""  # an incomplete frame
        self.connection = ClientMultiplexer()
        self.is_ping_acknowledged = False

    async def receive(self) -> list[Delivery]:
        """Send any queued frames, and read once. Raise ProtocolError if the connection has closed or failed."""
        if data := self.connection.take():
            await self._stream.send_all(data)
        received = bytes(await self._stream.receive_some(READ_BYTES))
        if not received:
            raise ProtocolError("the connection was closed")
        deliveries = self.connection.receive(received, trio.current_time())
        if self.connection.broken:
            raise ProtocolError(self.connection.broken)
        self._read_control_frames(self._rest + received)
        return deliveries

    def _read_control_frames(self, data: bytes) -> None:
        """Find ping acknowledgements and GOAWAY's error code, which the multiplexer validates but does not report."""
        at = 0
        while (end := at + _FRAME_HEAD_BYTES + int.from_bytes(data[at : at + 3], "big")) <= len(data):
            kind, flags, payload = data[at + 3], data[at + 4], data[at + _FRAME_HEAD_BYTES : end]
            self.is_ping_acknowledged |= kind == PING and bool(flags & ACK)
            # After a GOAWAY without an error, a server still completes earlier requests (RFC 9113, section 6.8).
            if kind == GOAWAY and (code := int.from_bytes(payload[4:8], "big")):
                raise _aborted_error(code)
            at = end
        self._rest = data[at:]


def _aborted_error(code: int) -> ProtocolError:
    return ProtocolError(f"the server aborted the health check with HTTP/2 error code {code}")


async def _call_health_check(stream: trio.abc.Stream, service: str, *, authority: str, encrypted: bool) -> str:
    """Call Health/Check and return the serving status. Raises ProtocolError for a gRPC error."""
    session = _Session(stream)
    name = service.encode()
    # HealthCheckRequest: field 1 is the service name. Validation limits it to 127 bytes, so its length is one byte.
    message = b"\x0a" + bytes((len(name),)) + name if name else b""
    headers = ((b"content-type", GRPC), (b"user-agent", b"Consul Health Check"))
    path = b"/grpc.health.v1.Health/Check"
    session.connection.is_https = encrypted
    call = session.connection.begin(
        RequestHead(b"POST", path, None, authority.encode(), headers, chunked=True, te_trailers=True)
    )
    session.connection.send_body(call, b"\0" + len(message).to_bytes(4, "big") + message)
    session.connection.end(call)
    response = b""
    fields: dict[bytes, bytes] = {}
    while True:
        for delivery in await session.receive():
            if isinstance(delivery.head, ResponseHead):
                fields = {b":status": b"%d" % delivery.head.status, **dict(delivery.head.headers)}
            fields.update(delivery.trailers)
            response = (response + delivery.body)[:READ_BYTES]
            if delivery.ended:
                return _status(
                    {name.decode(): text.decode(errors="replace") for name, text in fields.items()}, response
                )
            if delivery.reset != NOT_RESET or delivery.fault:
                raise ProtocolError(delivery.fault) if delivery.fault else _aborted_error(delivery.reset)


def _status(fields: dict[str, str], response: bytes) -> str:
    if fields.get(":status") != "200":
        raise ProtocolError(f"HTTP status {fields.get(':status')}")
    if fields.get("grpc-status", "0") != "0":
        raise ProtocolError(f"error {fields['grpc-status']}: {fields.get('grpc-message', '')}".rstrip(": "))
    message = response[_MESSAGE_HEAD_BYTES:]
    number = message[1] if message[:1] == b"\x08" and len(message) > 1 else 0
    return _SERVING_STATUSES[number] if number < len(_SERVING_STATUSES) else str(number)
