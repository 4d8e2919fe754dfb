"""The demo's two applications: plain HTTP servers that are unaware of the mesh.

`python -m agent.cli.demo.app api-1 PORT` responds with its name and the caller's identity. Given a URL as a third
argument, it returns that URL's response instead, as `web` does with its upstream `api`. From a request for `/break`
until one for `/repair`, it responds with 500, and after `/slow` it takes 2 s. `/health` always succeeds, and counts
the failures.
"""

import http.client
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

_UPSTREAM_TIMEOUT_S = 120.0


def _json_line(**fields: object) -> str:
    return json.dumps(fields) + "\n"


def _handler(name: str, upstream: str | None) -> type[BaseHTTPRequestHandler]:
    connections = threading.local()

    def ask_upstream(headers: dict[str, str]) -> tuple[int, str]:
        assert upstream is not None
        connection: http.client.HTTPConnection | None = getattr(connections, "one", None)
        if connection is None:
            connection = http.client.HTTPConnection(urlsplit(upstream).netloc, timeout=_UPSTREAM_TIMEOUT_S)
            connections.one = connection
        try:
            connection.request("GET", "/", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            connections.one = None
            return 502, f"cannot reach the upstream: {error!r}"

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        # Otherwise headers and body go out as two segments, and the second waits for a delayed acknowledgement.
        wbufsize = -1
        is_broken = is_slow = False
        failures = 0

        def result(self) -> tuple[int, str]:
            if self.path in ("/break", "/slow", "/repair"):
                Handler.is_broken, Handler.is_slow = self.path == "/break", self.path == "/slow"
                return 200, _json_line(broken=Handler.is_broken, slow=Handler.is_slow)
            if self.path == "/health":
                return 200, _json_line(failures=Handler.failures)
            if Handler.is_slow:
                time.sleep(2.0)
            if Handler.is_broken:
                Handler.failures += 1
                return 500, _json_line(instance=name, broken=True)
            if upstream is not None:
                return ask_upstream({"x-canary": self.headers.get("x-canary", "false")})
            certificate = self.headers.get("x-forwarded-client-cert", "")
            return 200, _json_line(instance=name, caller=certificate.rpartition("URI=")[2])

        def do_GET(self) -> None:
            status, text = self.result()
            body = text.encode()
            self.send_response(status)
            self.send_header("content-type", "application/json" if status == 200 else "text/plain")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            pass

    return Handler


def main() -> None:
    name, port, *upstream = sys.argv[1:]
    ThreadingHTTPServer(("127.0.0.1", int(port)), _handler(name, upstream[0] if upstream else None)).serve_forever()


if __name__ == "__main__":
    main()
