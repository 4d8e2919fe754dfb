"""Servers that record each write that they execute, and senders that print each write that they believe in.

`writers.py send URL...` runs until its input ends. Each sender repeats a write, under the same ID, until it succeeds.
"""

import contextlib
import http.client
import http.server
import itertools
import json
import os
import socket
import socketserver
import sys
import threading
import time
import uuid
from urllib.parse import urlsplit

INTERVAL_S = 0.25
TIMEOUT_S = 2.0
SIZES_BYTES = (1000, 300_000, 1_000_000, 10_000_000)


def record(write_id):
    with open(os.environ["POSTS"], "a") as posts:
        posts.write(f"{write_id}\n")


class Store(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        size_bytes = int(self.headers["content-length"])
        if len(self.rfile.read(size_bytes)) == size_bytes:
            record(self.path[1:])
        self.do_GET()

    def do_GET(self):
        self.send_response(204)
        self.end_headers()


class Sink(socketserver.StreamRequestHandler):
    def handle(self):
        record(self.rfile.readline().decode())


def serve(protocol, port):
    server = http.server.ThreadingHTTPServer(("", int(port)), Store if protocol == "http" else Sink)
    server.socket.listen(128)
    server.serve_forever()


def upload(address, write_id, size_bytes):
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=TIMEOUT_S)) as client:
        client.request("POST", f"/{write_id}", bytes(size_bytes))
        return client.getresponse().status == 204


def push(address, write_id, size_bytes):
    """Append the ID to a Redis list. The padding comes first, so that a truncated write has no effect."""
    padding = b"*2\r\n$6\r\nEXISTS\r\n$%d\r\n%b\r\n" % (size_bytes, bytes(size_bytes))
    with socket.create_connection(address, TIMEOUT_S) as sock, sock.makefile("rb") as replies:
        sock.sendall(padding + f"RPUSH writes {write_id}\r\n".encode())
        return all(replies.readline().startswith(b":") for _ in range(2))


def emit(address, write_id, open_ms):
    with socket.create_connection(address, TIMEOUT_S) as sock:
        sock.sendall(f"{write_id}\n".encode())
        time.sleep(open_ms / 1000)
    return True


KINDS = {"http": (upload, SIZES_BYTES), "redis": (push, (10, 1_000_000)), "line": (emit, (0, 200))}


def repeat(url, function, variant, is_over):
    parts, name = urlsplit(url), uuid.uuid4().hex
    address = socket.gethostbyname(parts.hostname), parts.port
    for number in itertools.count():
        attempts, has_succeeded = [], False
        while not has_succeeded:
            if is_over.wait(INTERVAL_S + variant / 4e6):
                return
            started_s = time.time()
            with contextlib.suppress(OSError, http.client.HTTPException):
                has_succeeded = function(address, f"{name}-{number}", variant)
            attempts.append((started_s, time.time()))
        write = {"url": url, "variant": variant, "id": f"{name}-{number}", "attempts": attempts}
        os.write(1, json.dumps(write).encode() + b"\n")


def send(*urls):
    is_over = threading.Event()
    for url in urls:
        function, variants = KINDS[urlsplit(url).scheme]
        for variant in variants:
            threading.Thread(target=repeat, args=(url, function, variant, is_over)).start()
    sys.stdin.read()
    is_over.set()


if __name__ == "__main__":
    {"serve": serve, "send": send}[sys.argv[1]](*sys.argv[2:])
