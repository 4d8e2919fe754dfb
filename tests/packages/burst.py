"""`burst.py HOST PORT COUNT` opens that many connections together, sends a request on each, and counts the results."""

import resource
import socket
import ssl
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

HOST, PORT, COUNT = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
TLS = ssl.create_default_context(cafile="c")
TOGETHER = threading.Barrier(COUNT)


def call(_number: int) -> str:
    TOGETHER.wait()
    try:
        plain = socket.create_connection((HOST, PORT), timeout=300)
        with TLS.wrap_socket(plain, server_hostname="shop.example") if PORT == 443 else plain as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
            return sock.recv(4096)[9:12].decode() or "closed"
    except OSError as error:
        return type(error).__name__


resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
with ThreadPoolExecutor(COUNT) as pool:
    print(dict(Counter(pool.map(call, range(COUNT)))))
