"""What TCP relays lead to: reads and drops, and answers each connection's end with its count. And who pours into it."""

import selectors
import socket
import sys
import threading
import time

BLOCK = memoryview(b"\xa5" * 65536)
PING = b"?"  # the sink sends this byte back


def run(address, port):
    """Serves until it is ended."""
    listener = socket.create_server((address, port), backlog=128)

    def serve(connection):
        buffer = bytearray(256 * 1024)
        total = 0
        with connection:
            while count := connection.recv_into(buffer):
                total += count
                if buffer.startswith(PING):
                    connection.sendall(PING)
            connection.sendall(b"%d\n" % total)

    while True:
        connection, _ = listener.accept()
        threading.Thread(target=serve, args=(connection,), daemon=True).start()


def relays(address, port):
    """Whether bytes arrive through there, and are counted."""
    try:
        with socket.create_connection((address, port), timeout=5) as connection:
            connection.sendall(b"x")
            connection.shutdown(socket.SHUT_WR)
            return connection.recv(16) == b"1\n"
    except OSError:
        return False


def pour(address, port, seconds, connections):
    """Sends blocks on all connections for so long: (bytes that arrived, as the sink counts, failed connections)."""
    selector = selectors.DefaultSelector()
    opened = [socket.create_connection((address, port), timeout=20) for _ in range(connections)]
    for connection in opened:
        connection.setblocking(False)
        selector.register(connection, selectors.EVENT_WRITE)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for key, _ in selector.select(1.0):
            try:
                key.fileobj.send(BLOCK)
            except BlockingIOError:
                continue
    arrived = failed = 0
    for connection in opened:
        connection.settimeout(20)
        connection.shutdown(socket.SHUT_WR)
        with connection, connection.makefile("rb") as response:
            try:
                arrived += int(response.readline())
            except OSError, ValueError:
                failed += 1
    return arrived, failed


if __name__ == "__main__":
    run(sys.argv[1], int(sys.argv[2]))
