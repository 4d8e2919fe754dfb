"""The web application and the callers, which run on the hosts. Each call opens a new connection, and is not retried.

`programs.py calls URL...` calls until its input ends, and `programs.py burst URL COUNT` connects all at once.
Both print a line of JSON for each call.
"""

import contextlib
import json
import os
import resource
import select
import socket
import ssl
import sys
import threading
import time
import uuid
from urllib.parse import urlsplit

INTERVAL_S = 0.2
TIMEOUT_S = 60
SITE = "shop.example"
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname, _TLS.verify_mode = False, ssl.CERT_NONE
_POST = f"POST / HTTP/1.1\r\nHost: {SITE}\r\nConnection: close\r\nContent-Length: 32\r\n\r\n".encode()
_DIALOGS = {  # the request, and a part of a good response
    "redis": (b"PING\r\n", b"+PONG\r\n"),
    "postgres": (b"\0\0\0\x17\0\3\0\0user\0postgres\0\0", b"Z\0\0\0\5I"),  # a login, and ReadyForQuery
}


def serve(request, respond):
    """Record a POST's body. A site with $CACHE first calls that, and ignores its failure."""
    if cache := os.environ.get("CACHE"):
        with contextlib.suppress(OSError):
            call(cache)
    with open(os.environ["POSTS"], "ab") as posts:
        posts.write(request["wsgi.input"].read() + b"\n")
    respond("200 OK", [("Content-Length", "6")])
    return [b"stored"]


def expect(sock, expected):
    received = b""
    while expected not in received:
        if not (data := sock.recv(4096)):
            raise ConnectionError(f"closed after {received[:100]}")
        received += data


def call(url):
    parts = urlsplit(url)
    request, expected = _DIALOGS.get(parts.scheme) or (_POST + uuid.uuid4().hex.encode(), b"\r\n\r\nstored")
    if parts.path == "/get":
        request = f"GET / HTTP/1.0\r\nHost: {SITE}\r\n\r\n".encode()
    plain = socket.create_connection((parts.hostname, parts.port), TIMEOUT_S)
    with _TLS.wrap_socket(plain, server_hostname=SITE) if parts.scheme == "https" else plain as sock:
        sock.sendall(request)
        expect(sock, expected)


def report(url, function, *arguments):
    started_s, error = time.time(), ""
    try:
        function(*arguments)
    except OSError as failure:
        error = repr(failure)
    os.write(1, json.dumps([url, {"started_s": started_s, "ended_s": time.time(), "error": error}]).encode() + b"\n")


def calls(*urls):
    while not select.select([sys.stdin], [], [], INTERVAL_S)[0]:
        for url in urls:
            threading.Thread(target=report, args=(url, call, url)).start()


def burst(url, count):
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * int(count),) * 2)
    parts = urlsplit(url)
    address, (request, expected) = (socket.gethostbyname(parts.hostname), parts.port), _DIALOGS[parts.scheme]
    sockets = [socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in range(int(count))]
    for sock in sockets:
        sock.connect_ex(address)
    for sock in sockets:
        sock.settimeout(TIMEOUT_S)
        with contextlib.suppress(OSError):  # `expect` then fails too
            sock.sendall(request)
    for sock in sockets:
        report(url, expect, sock, expected)


if __name__ == "__main__":
    {"calls": calls, "burst": burst}[sys.argv[1]](*sys.argv[2:])
