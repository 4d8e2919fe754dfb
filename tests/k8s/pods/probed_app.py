"""An application with HTTP on port 8080 and gRPC's health service on 9090. It calls `api` after SIGTERM."""

import os
import signal
import socketserver
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from mesh.http.head import ResponseHead
from mesh.http2.multiplexer import GRPC, ServerMultiplexer

SHUTDOWN_S = 2  # a sidecar that got SIGTERM at the same time would have closed its listeners


class Http(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(503 if os.path.exists("/dev/shm/unready") and self.path == "/ready" else 200)
        self.end_headers()

    def log_message(self, *arguments):
        print(self.path, flush=True)


class Grpc(socketserver.BaseRequestHandler):
    def handle(self):
        connection, request = ServerMultiplexer(), None  # the image has no other HTTP/2 library
        while data := self.request.recv(65536):
            for delivery in connection.receive(data):
                request = delivery.head or request
                if delivery.ended:
                    print("grpc", flush=True)
                    connection.respond(delivery.stream, ResponseHead(200, headers=((b"content-type", GRPC),)), request)
                    connection.send_body(delivery.stream, b"\0\0\0\0\2\x08\1")  # SERVING
                    connection.end(delivery.stream, ((b"grpc-status", b"0"),))
            self.request.sendall(connection.take())


stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
for server in (ThreadingHTTPServer(("", 8080), Http), socketserver.TCPServer(("", 9090), Grpc)):
    threading.Thread(target=server.serve_forever, daemon=True).start()
stopping.wait()
time.sleep(SHUTDOWN_S)
print("after SIGTERM:", urllib.request.urlopen("http://api", timeout=60).status, flush=True)
