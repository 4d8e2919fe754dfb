"""Messages of HTTP/1.1 as bytes, and connections that read them."""

import itertools

from mesh.http.events import Rejected
from mesh.http.h1 import ClientConnection, ServerConnection
from mesh.http.head import RequestHead

HOST = b"Host: a\r\n"


def request(*lines, start=b"GET / HTTP/1.1", host=HOST, body=b""):
    return start + b"\r\n" + host + b"".join(line + b"\r\n" for line in lines) + b"\r\n" + body


def events_of(data, connection=None):
    return (connection or ServerConnection()).receive_data(data)


def status_of(data):
    """The status of the refusal, or None when the input is accepted as far as it goes."""
    events = events_of(data)
    return events[-1].status if events and isinstance(events[-1], Rejected) else None


CHUNKED = b"Transfer-Encoding: chunked"


def merged(events):
    """Events with neighbouring body pieces joined: what does not depend on how the bytes arrived."""
    result = []
    for event in events:
        if type(event) is bytes and result and type(result[-1]) is bytes:
            result[-1] += event
        else:
            result.append(event if not isinstance(event, Rejected) else "rejected")
    return result


def feed(data, cuts, connection):
    edges = [0, *sorted({cut % (len(data) + 1) for cut in cuts}), len(data)]
    return merged(
        event
        for start, end in itertools.pairwise(edges)
        if start < end
        for event in connection.receive_data(data[start:end])
    )


def client_for(method=b"GET", **fields):
    connection = ClientConnection()
    connection.send_request(RequestHead(method, b"/", None, b"a", (), **fields))
    connection.end()
    return connection
