"""Requests and responses for the tests of authorization on real sockets."""

GET = b"GET %s HTTP/1.1\r\nHost: api\r\n%s\r\n"
HELLO = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello"
DENIED = b"RBAC: access denied"


def ask(peer, path=b"/", *headers):
    """Status and body of a GET."""
    lines = b"".join(header + b"\r\n" for header in headers)
    peer.send(GET % (path, lines))
    head, body = peer.read_message()
    return int(head.split()[1]), body
