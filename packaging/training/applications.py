"""The servers behind the training's sidecars."""

import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from email.utils import formatdate
from pathlib import Path
from uuid import uuid4

import grpc

GRPC_SERVICE = "library.Loans"


class _Echo(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(OSError):  # the client reports a failure
            self.respond()

    def respond(self) -> None:
        while data := self.rfile.read1(256 * 1024):
            self.wfile.write(data)


class _Http(_Echo):
    """An HTTP/1.1 server. The header X-Reply has the status, the size and the style of the response."""

    def respond(self) -> None:
        while self.rfile.readline():
            lines = iter(lambda: self.rfile.readline().decode().strip().lower(), "")
            headers = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
            if "upgrade" in headers:
                self._send("101 Switching Protocols", ["Connection: Upgrade", "Upgrade: websocket"], b"")
                super().respond()
                return
            self.rfile.read(int(headers.get("content-length", 0)))
            if "transfer-encoding" in headers:
                while len(self.rfile.read(int(self.rfile.readline(), 16) + 2)) > 2:
                    pass
            status, size, style = headers.get("x-reply", "200 0 plain").split()
            body = b"m" * int(size)
            fields = ["Server: stacks", f"Date: {formatdate(usegmt=True)}", "Content-Type: text/html"]
            if style == "chunked":
                fields.append("Transfer-Encoding: chunked")
                body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
            else:
                fields += [f"Content-Length: {size}", "Connection: keep-alive"]
            if style != "plain":
                fields += [f'ETag: "{uuid4().hex}"', f"Set-Cookie: visit={uuid4()}", "cache-control: no-cache"]
            self._send(f"{status} OK", fields, body)

    def _send(self, status: str, fields: list[str], body: bytes) -> None:
        self.wfile.write("\r\n".join([f"HTTP/1.1 {status}", *fields, "", ""]).encode() + body)


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN


@contextmanager
def serving(address: str, ports: Mapping[str, int], key_pair: Path) -> Iterator[threading.Event]:
    """Run the servers on the ports `http`, `tls`, `tcp`, `grpc` and `collector`. Yield the event of a first export."""
    exported = threading.Event()

    def collector(*connection: object) -> None:
        exported.set()
        _Http(*connection)

    with ExitStack() as stack:
        for name, handler in (("http", _Http), ("tls", _Http), ("tcp", _Echo), ("collector", collector)):
            server = stack.enter_context(_Server((address, ports[name]), handler))
            if name == "tls":
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(key_pair)
                server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        methods = {
            "Renew": grpc.unary_unary_rpc_method_handler(lambda message, _: message),
            "Follow": grpc.stream_stream_rpc_method_handler(lambda messages, _: messages),
        }
        loans = grpc.server(ThreadPoolExecutor(32), [grpc.method_handlers_generic_handler(GRPC_SERVICE, methods)])
        loans.add_insecure_port(f"{address}:{ports['grpc']}")
        loans.start()
        stack.callback(loans.stop, None)
        yield exported
