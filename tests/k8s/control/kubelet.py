"""A kubelet that only forwards ports, with the WebSocket protocol of Kubernetes' streaming server."""

import base64
import hashlib
import http.server
import select
import socket
import ssl
import threading
from contextlib import contextmanager, suppress
from urllib.parse import parse_qs, urlsplit

from tests.k8s.support import apply, kubectl, run
from tests.k8s.worker_node import FIRST

NODE = "forwarding"
GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, rbufsize = "HTTP/1.1", 0

    def do_GET(self):
        port = int(parse_qs(urlsplit(self.path).query)["port"][0])
        proof = hashlib.sha1((self.headers["Sec-WebSocket-Key"] + GUID).encode()).digest()
        self.send_response(101)
        headers = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Protocol": "v4.channel.k8s.io"}
        for header in (*headers.items(), ("Sec-WebSocket-Accept", base64.b64encode(proof).decode())):
            self.send_header(*header)
        self.end_headers()
        self.close_connection = True
        for channel in (0, 1):
            self.send(channel, port.to_bytes(2, "little"))
        try:
            pod = socket.create_connection((self.server.pod_address, port))
        except OSError as error:
            self.send(1, f"error forwarding port {port}: {error}".encode())
            return
        with pod, suppress(OSError, EOFError):
            while True:
                if pod not in select.select([pod, self.connection], [], [])[0]:
                    pod.sendall(self.receive()[1:])
                elif data := pod.recv(1 << 17):
                    self.send(0, data)
                else:
                    return

    def send(self, channel, data):
        size = len(data) + 1
        marker, width = (size, 0) if size < 126 else (126, 2) if size < 1 << 16 else (127, 8)
        self.wfile.write(bytes([0x82, marker]) + (size.to_bytes(width) if width else b"") + bytes([channel]) + data)

    def receive(self):
        size = self.read(2)[1] & 0x7F
        size = int.from_bytes(self.read(2)) if size == 126 else size
        mask = self.read(4)
        return bytes(byte ^ mask[position % 4] for position, byte in enumerate(self.read(size)))

    def read(self, count):
        data = b""
        while len(data) < count:
            if not (more := self.rfile.read(count - len(data))):
                raise EOFError
            data += more
        return data


@contextmanager
def forwarding_node(folder, pod_address):
    """Add the node NODE, whose pods' ports are those of this address."""
    key, certificate = folder / "kubelet.key", folder / "kubelet.crt"
    curve = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    run("openssl", "req", "-x509", *curve, "-subj", "/CN=kubelet", "-keyout", key, "-out", certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    with http.server.ThreadingHTTPServer((FIRST.address, 0), Handler) as server:
        server.socket, server.pod_address = context.wrap_socket(server.socket, server_side=True), pod_address
        status = {
            "addresses": [{"type": "InternalIP", "address": FIRST.address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": server.server_address[1]}},
        }
        apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}, "status": status})
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()
            kubectl("delete", "node", NODE)
