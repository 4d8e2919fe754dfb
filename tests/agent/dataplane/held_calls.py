"""The calls that tests of holds send, and the protocols of their listeners."""

POST = b"POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 5\r\n\r\norder"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
KINDS = {"http": ("http", False), "tcp": ("tcp", False), "auto-http": ("http", True), "auto-tcp": ("tcp", True)}
