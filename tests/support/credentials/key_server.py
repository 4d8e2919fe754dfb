"""An issuer's server for its JWKS, which records its callers in the mesh."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from tests.support.credentials.issuers import jwks


class Keys(ThreadingHTTPServer):
    """A running server that responds with `status` and `text` at every path."""

    def __init__(self, address, port=0):
        self.status, self.text, self.fetches = 200, jwks(), 0
        self.callers = []
        super().__init__((address, port), _Answer)
        self.url = f"http://{address}:{self.server_port}/keys"
        Thread(target=self.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()


class _Answer(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.fetches += 1
        self.server.callers.append(self.headers.get("x-forwarded-client-cert", "").rpartition("/svc/")[2])
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(self.server.text)))
        self.end_headers()
        self.wfile.write(self.server.text.encode())

    def log_message(self, *args):
        pass
