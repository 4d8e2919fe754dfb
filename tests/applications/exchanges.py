"""The table of exchanges, and the clients and servers that play it.

A client reads a row per line: the name, the method, the target, `send`, the body's size and the headers, separated by
tabs. A server follows the header `X-Reply`. Both print what they see as lines of the name, a field and its value.
"""

import msgspec

MEGABYTE = 1_000_000


class Exchange(msgspec.Struct, frozen=True, kw_only=True):
    """A request and its response.

    | `send` | The client |
    |---|---|
    | plain, chunked, trailers | Sends its body with a length, in chunks, or in chunks with trailers |
    | expect | Sends `Expect: 100-continue`, and its body only if the server asks for it |
    | duplex | Sends each piece after it has received the echo of the previous one |
    | unfinished | Sends one chunk, and waits for the response |
    | abandon | Disconnects after the first bytes of the response |
    | half-close, late-half-close | Ends its side of the connection with the request, or 200 ms later |

    | `reply` | The server |
    |---|---|
    | plain, chunked, trailers | Likewise |
    | hints | Sends 103 first |
    | close | Ends the body by closing the connection |
    | early | Does not read the request's body |
    | echo | Returns each piece of the request's body as it arrives |
    | endless | Sends one chunk, and never ends the response |
    | after-eof | Responds after the client's half-close |
    | slow | Responds after 17 s, which is more than Envoy's default timeout |
    """

    name: str
    method: str = "GET"
    target: str = "/"
    headers: tuple[str, ...] = ()
    send: str = "plain"
    request_bytes: int = 0
    status: int = 200
    reply: str = "plain"
    response_bytes: int = 100
    without: tuple[str, ...] = ()  # the clients that cannot send it, or would repeat it
    not_to: tuple[str, ...] = ()  # the servers that fail it directly
    not_pipelined_to: tuple[str, ...] = ()  # the servers that reject it and disconnect, which fails other requests

    def row(self, run: str) -> str:
        """Return the line for a client. `run` separates the server's records of concurrent clients."""
        own = (f"X-Exchange: {run}/{self.name}", f"X-Reply: {self.status} {self.reply} {self.response_bytes}")
        fields = (f"{run}/{self.name}", self.method, self.target, self.send, str(self.request_bytes))
        return "\t".join((*fields, *own, *self.headers))


_JAVA = ("java", "java-h2c")
_SPELLED = ("zebra: 1", "X-UPPER: 2", "x-MiXed: 3", "Accept: a", "X-Empty: ", "Accept: b", "Cookie: a=1; b=2")
_TRACED = ("X-Request-Id: mine", "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00")
_UPLOAD = {"method": "POST", "request_bytes": 300_000}
_EARLY = {"method": "POST", "request_bytes": 10, "status": 401, "reply": "early"}

EXCHANGES = (
    Exchange(name="first"),
    Exchange(name="reused"),
    Exchange(name="header-names", headers=_SPELLED),
    Exchange(name="many-headers", headers=tuple(f"X-Field-{number}: {number}" for number in range(80))),
    Exchange(name="long-header", headers=("Authorization: Bearer " + "x" * 7000,)),
    Exchange(name="own-trace", headers=_TRACED),
    Exchange(name="dots", target="/bucket/./rel/../file/%2E%2E/x"),
    Exchange(name="slashes", target="/a//b/%2F/%2f/%5C;v=1/"),
    Exchange(name="escapes", target="/%7Euser/%41%c3%a9/a+b?q=%2f&&x=a+b%20c&=?"),
    Exchange(name="empty-query", target="/a?", without=_JAVA),
    Exchange(name="stray-percent", target="/100%?50%", without=(*_JAVA, "go-h2c", "undici")),
    Exchange(name="unescaped", target='/a|b/{c}\\d?e="f"^', without=_JAVA, not_pipelined_to=("java",)),
    Exchange(name="asterisk", method="OPTIONS", target="*", without=(*_JAVA, "undici"), not_to=("java",)),
    Exchange(name="head", method="HEAD", without=("undici",)),
    Exchange(name="webdav-method", method="PROPFIND", request_bytes=10, status=207),
    Exchange(name="empty-post", method="POST"),
    Exchange(name="delete-with-body", method="DELETE", request_bytes=10),
    Exchange(name="no-content", status=204, response_bytes=0),
    Exchange(name="not-modified", status=304, response_bytes=0),
    Exchange(name="unavailable", status=503),
    Exchange(name="status-601", status=601),
    Exchange(name="large", method="PUT", request_bytes=5 * MEGABYTE, response_bytes=5 * MEGABYTE),
    Exchange(name="chunked", **_UPLOAD, send="chunked", reply="chunked", response_bytes=300_000),
    Exchange(name="request-trailers", **_UPLOAD, send="trailers", not_to=("java",)),
    Exchange(name="response-trailers", headers=("TE: trailers",), reply="trailers", without=_JAVA),
    Exchange(name="unasked-trailers", reply="trailers", without=_JAVA),
    Exchange(name="early-hints", reply="hints"),
    Exchange(name="continue", **_UPLOAD, send="expect"),
    Exchange(name="duplex", method="POST", send="duplex", request_bytes=1000, reply="echo"),
    # The client or the server may end the connection after each of the following.
    Exchange(name="401-for-expect", **_EARLY, send="expect", without=_JAVA, not_to=("java", "gunicorn")),
    Exchange(name="401-during-upload", **_EARLY, send="unfinished"),
    Exchange(name="event-stream", send="abandon", reply="endless"),
    Exchange(name="until-close", reply="close", without=("undici",)),
    Exchange(name="half-close", send="half-close", reply="after-eof"),
    Exchange(name="late-half-close", send="late-half-close", reply="after-eof"),
    Exchange(name="unknown-method", method="LIST", without=("undici",)),
    Exchange(name="lower-case-method", method="purge", without=("node", "undici")),
    Exchange(name="last"),
)
SLOW = Exchange(name="slow", reply="slow")
# Mesh treats these differently, as `differences.py` specifies.
DIFFERING = (
    Exchange(name="envoy-header", headers=("x-envoy-max-retries: 1",)),
    Exchange(name="hop-by-hop", headers=("Connection: X-Hop", "X-Hop: 1", "Keep-Alive: timeout=5", "TE: gzip")),
    Exchange(name="forwarded", headers=("X-Forwarded-For: 192.0.2.1", "X-Real-IP: 192.0.2.1")),
    Exchange(name="unknown-expect", headers=("Expect: more",)),
    Exchange(name="huge-headers", headers=tuple(f"X-Large-{number}: {'x' * 45_000}" for number in range(3))),
    Exchange(name="too-many-headers", headers=tuple(f"X-Field-{number}: 1" for number in range(200))),
    Exchange(name="underscore", headers=("api_key: 1",)),
    Exchange(name="trace", method="TRACE"),
    Exchange(name="above-root", target="/../a"),
)

_SENDS = {"plain", "chunked", "expect", "abandon"}
_STREAMED = {"trailers", "duplex", "unfinished"}
# The command of each client, and the values of `send` that its library supports.
CLIENTS = {
    "python": ("python $PROGRAMS/peer.py client", _SENDS | _STREAMED),
    "go": ("$BUILT/peer client", _SENDS | _STREAMED),  # its default, which uses HTTP/2 with TLS
    "go-h2c": ("$BUILT/peer h2c", _SENDS | _STREAMED),
    "java": ("java Peer client HTTP_1_1", _SENDS),
    "java-h2c": ("java Peer client HTTP_2", _SENDS),  # its default, which offers an upgrade with each request
    "node": ("node $PROGRAMS/peer.cjs client", _SENDS | _STREAMED | {"half-close", "late-half-close"}),
    "undici": ("node $PROGRAMS/peer.cjs pipeline", {"plain"}),
}
_REPLIES = {"plain", "chunked", "early", "endless"}
# Likewise for each server and `reply`. The command takes a port.
SERVERS = {
    "python": (
        "python $PROGRAMS/peer.py server",
        _REPLIES | {"echo", "trailers", "hints", "close", "after-eof", "slow"},
    ),
    "go": ("$BUILT/peer server", _REPLIES | {"echo", "trailers", "hints", "close"}),
    "java": ("java Peer server", _REPLIES | {"echo"}),
    "node": ("node $PROGRAMS/peer.cjs server", _REPLIES | {"echo", "trailers", "hints", "close"}),
    "gunicorn": ("python $PROGRAMS/peer.py gunicorn", _REPLIES),
}


def playable(client: str, server: str) -> list[Exchange]:
    """Return the exchanges that both programs support."""
    sends, replies = CLIENTS[client][1], SERVERS[server][1]
    supported = [one for one in EXCHANGES if one.send in sends and one.reply in replies]
    if client == "undici":
        supported = [exchange for exchange in supported if server not in exchange.not_pipelined_to]
    return [one for one in supported if client not in one.without and server not in one.not_to]
