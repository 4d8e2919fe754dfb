"""What is not read anew is the same as if it were."""

from hypothesis import example, given
from hypothesis import strategies as st

from agent.common.http.connection import LastRequest
from mesh.http.events import END
from mesh.http.h1 import ServerConnection

PIECES = (
    "/",
    "/",
    "v1",
    "kv",
    "a",
    ".",
    "..",
    "%2F",
    "?",
    "x=1",
    "&",
    "~",
    " ",
    "#",
    "//",
    "\\",
    "ü",
    "*",
    "http://h/",
)
FIELDS = (
    "Host: a\r\n",
    "Host: b\r\n",
    "X: y\r\n",
    "Connection: close\r\n",
    "Content-Length: 0\r\n",
    "Content-Length: 1\r\n",
)
targets = st.lists(st.sampled_from(PIECES), min_size=1, max_size=8).map("".join)
fields = st.lists(st.sampled_from(FIELDS), max_size=3).map("".join)
methods = st.sampled_from(("GET", "GET", "GET", "HEAD", "PUT", "OPTIONS"))
versions = st.sampled_from(("1.1", "1.1", "1.0"))


def request(method, target, version, lines):
    return f"{method} {target} HTTP/{version}\r\n{lines}\r\n".encode()


def read(data):
    """What a codec makes of it between two requests, and whether the next one may come."""
    codec = ServerConnection(raw_paths=True)
    events = codec.receive_data(data)
    return events, codec.at_start


requests = st.builds(request, methods, targets, versions, fields)


def similar(data, line):
    """Those headers under another line."""
    return line.partition(b"\r\n")[0] + b"\r\n" + data.partition(b"\r\n")[2]


@given(requests, st.lists(requests, min_size=1, max_size=3))
@example(request("GET", "/v1/kv/a", "1.1", "Host: a\r\n"), [request("GET", "/v1/kv/b?x=1", "1.1", "")])
def test_cached_requests_equal_what_the_codec_parses(first, others):
    last = LastRequest()
    events, may_follow = read(first)
    if not may_follow:
        return
    last.take(first, events)
    for other in others:
        for data in (other, similar(first, other), first):
            known = last.events(data)
            assert known is None or known == read(data)[0]


def test_another_target_with_the_same_headers_hits_the_cache():
    last = LastRequest()
    first = request("GET", "/v1/kv/a", "1.1", "Host: a\r\n")
    last.take(first, read(first)[0])
    head, end = last.events(request("GET", "/v1/kv/b?stale", "1.1", "Host: a\r\n"))
    assert (head.path, head.query, head.authority, end) == (b"/v1/kv/b", b"stale", b"a", END)
    assert last.events(request("GET", "/v1/kv/b", "1.1", "Host: b\r\n")) is None
