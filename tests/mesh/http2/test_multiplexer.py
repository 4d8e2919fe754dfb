"""HTTP/2's codec against the h2 library, and against itself, on random traffic cut at random places."""

import random

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings
import hpack
import pytest

from mesh.errors import ProtocolError
from mesh.http.head import RequestHead, ResponseHead
from mesh.http2 import frames
from mesh.http2.multiplexer import ClientMultiplexer, ServerMultiplexer
from mesh.http2.sender import OUT_BYTES_FAST, OUT_BYTES_MAX, QUEUED_BYTES_ALL

SEEDS = range(30)


def cut(data, rng):
    """The data in pieces, as reads may bring it."""
    while data:
        size = rng.choice((1, 5, 40, 700, 20_000, len(data)))
        yield data[:size]
        data = data[size:]


def library(*, client):
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=client, header_encoding=None))
    connection.initiate_connection()
    return connection


def take(connection):
    data = b""
    while piece := connection.take():
        data += piece
    return data


def random_headers(rng):
    names = (b"x-a", b"x-b", b"accept", b"user-agent", b"authorization", b"grpc-timeout", b"x-long")
    return tuple(
        (rng.choice(names), b"v%d" % rng.randrange(5) * rng.choice((1, 1, 3, 200))) for _ in range(rng.randrange(8))
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_requests_from_h2_arrive_unchanged(seed):
    rng = random.Random(seed)
    client, server = library(client=True), ServerMultiplexer()
    client.receive_data(take(server))
    wanted, got = {}, {}
    for _ in range(20):
        number = client.get_next_available_stream_id()
        headers, body = random_headers(rng), rng.randbytes(rng.choice((0, 0, 10, 3000, 40_000)))
        trailers = ((b"x-sum", b"%d" % len(body)),) if body and rng.random() < 0.5 else ()
        pseudo = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a.b"), (b":path", b"/p%d?q" % number)]
        client.send_headers(number, [*pseudo, *headers], end_stream=not body)
        for at in range(0, len(body), 16_000):
            last = at + 16_000 >= len(body)
            client.send_data(number, body[at : at + 16_000], end_stream=last and not trailers)
        if trailers:
            client.send_headers(number, trailers, end_stream=True)
        wanted[number] = (b"/p%d" % number, headers, body, trailers, True)
        for piece in cut(client.data_to_send(), rng):
            for delivery in server.receive(piece):
                path, sent, data, ends, _ = got.get(delivery.stream.number, (b"", (), b"", (), False))
                if delivery.head is not None:
                    path, sent = delivery.head.path, delivery.head.headers
                ends = delivery.trailers or ends
                got[delivery.stream.number] = path, sent, data + delivery.body, ends, delivery.ended
        client.receive_data(take(server))
        assert not server.broken
    assert got == wanted


@pytest.mark.parametrize("seed", SEEDS)
def test_responses_reach_h2_within_its_windows(seed):
    rng = random.Random(seed)
    client, server = library(client=True), ServerMultiplexer()
    client.receive_data(take(server))
    wanted, got, ended, waiting = {}, {}, set(), []
    for _ in range(10):
        number = client.get_next_available_stream_id()
        pseudo = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a.b"), (b":path", b"/")]
        client.send_headers(number, pseudo, end_stream=True)
        (delivery,) = server.receive(client.data_to_send())
        body = rng.randbytes(rng.choice((0, 10, 20_000, 300_000)))
        wanted[number] = body
        server.respond(delivery.stream, ResponseHead(200, random_headers(rng)), delivery.head)
        server.send_body(delivery.stream, body[:5])
        server.send_body(delivery.stream, body[5:])
        server.end(delivery.stream, ((b"grpc-status", b"0"),))
    while len(ended) < len(wanted):
        data = server.take()
        assert data or waiting, "nothing moves"
        for piece in cut(data, rng):
            for event in client.receive_data(piece):
                if isinstance(event, h2.events.DataReceived):
                    got[event.stream_id] = got.get(event.stream_id, b"") + event.data
                    waiting.append((event.flow_controlled_length, event.stream_id))
                elif isinstance(event, h2.events.StreamEnded):
                    ended.add(event.stream_id)
        if not server.has_more:
            while waiting:
                client.acknowledge_received_data(*waiting.pop())
        server.receive(client.data_to_send())
        assert not server.broken
    assert {number: got.get(number, b"") for number in wanted} == wanted
    assert not server.streams


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_the_client_and_the_server_interoperate(seed):
    rng = random.Random(seed)
    client, server = ClientMultiplexer(), ServerMultiplexer()
    asked, answered = {}, {}
    for _ in range(400):
        if client.room and rng.random() < 0.5:
            body = rng.randbytes(rng.choice((0, 100, 50_000)))
            stream = client.begin(RequestHead(b"POST", b"/x", None, b"a.b", random_headers(rng), chunked=True))
            client.send_body(stream, body)
            client.end(stream)
            asked[stream.number] = [body, b""]
        for piece in cut(client.take(), rng):
            for delivery in server.receive(piece):
                stream = delivery.stream
                if delivery.head is not None:
                    server.respond(stream, ResponseHead(200, random_headers(rng)), delivery.head)
                server.send_body(stream, delivery.body)
                if delivery.ended:
                    server.end(stream, ((b"x-end", b"1"),) if rng.random() < 0.5 else ())
        for piece in cut(server.take(), rng):
            for delivery in client.receive(piece):
                asked[delivery.stream.number][1] += delivery.body
                if delivery.ended:
                    answered[delivery.stream.number] = True
    while client.has_more or server.has_more:
        for delivery in server.receive(client.take()):
            server.send_body(delivery.stream, delivery.body)
            if delivery.ended:
                server.end(delivery.stream)
        for delivery in client.receive(server.take()):
            asked[delivery.stream.number][1] += delivery.body
            answered[delivery.stream.number] = delivery.ended
    assert not client.broken
    assert not server.broken
    assert all(answered.get(number) and sent == came for number, (sent, came) in asked.items())
    assert not client.streams
    assert not server.streams


@pytest.mark.parametrize("seed", range(200))
def test_arbitrary_bytes_never_raise(seed):
    rng = random.Random(seed)
    client = library(client=True)
    server = ServerMultiplexer()
    pseudo = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a.b"), (b":path", b"/")]
    for number in (1, 3, 5):
        client.send_headers(number, [*pseudo, (b"cookie", b"a=1"), (b"cookie", b"b=2")], end_stream=number != 3)
    client.send_data(3, b"x" * 100, end_stream=True)
    client.ping(b"12345678")
    data = bytearray(client.data_to_send())
    for _ in range(rng.randrange(1, 6)):
        data[rng.randrange(24, len(data))] = rng.randrange(256)
    for piece in cut(bytes(data), rng):
        server.receive(piece)
        server.take()


@pytest.mark.parametrize("seed", SEEDS)
def test_bodies_survive_the_reuse_of_the_read_buffer(seed):
    rng = random.Random(seed)
    client, server = ClientMultiplexer(), ServerMultiplexer()
    client.receive(take(server))
    streams = [client.begin(RequestHead(b"POST", b"/", None, b"a.b", (), chunked=True)) for _ in range(3)]
    wanted = {stream.number: b"" for stream in streams}
    for stream in rng.choices(streams, k=8):
        piece = rng.randbytes(rng.choice((1, 100, 8191, 8192, 30_000)))
        wanted[stream.number] += piece
        client.send_body(stream, piece)
    for stream in streams:
        client.end(stream)
    deliveries = []
    for piece in cut(take(client), rng):
        buffer = bytearray(piece)
        deliveries += server.receive(memoryview(buffer))
        buffer[:] = bytes(len(buffer))
    for number, body in wanted.items():
        own = [one for one in deliveries if one.stream.number == number]
        assert b"".join(one.body for one in own) == body
        assert [one.ended for one in own] == [False] * (len(own) - 1) + [True]


def connected(*, client_bytes=b""):
    server = ServerMultiplexer()
    server.receive(frames.PREFACE + frames.settings_frame({}) + client_bytes)
    take(server)
    return server


def head_frame(fields, *, number=1, flags=5):
    block = hpack.Encoder().encode(fields)
    return frames.frame_head(len(block), frames.HEADERS, flags, number) + block


GET = ((b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a"))


@pytest.mark.parametrize(
    "fields",
    [
        GET[:2],
        (*GET, GET[0]),
        (*GET, (b"connection", b"close")),
        (*GET, (b"te", b"gzip")),
        (*GET, (b"X-Capital", b"1")),
        (*GET, (b"x", b"a\r\nb: c")),
        (*GET, (b"x y", b"1")),
        (*GET, (b"x", b"a\n ")),
        (*GET[:3], (b":authority", b"a ")),
        (*GET, (b"content-length", b"5")),
        ((b"x", b"1"), *GET),
        (*GET, (b":status", b"200")),
        (*GET, (b":unknown", b"1")),
    ],
)
def test_a_malformed_head_resets_only_its_stream(fields):
    server = connected()
    (delivery,) = server.receive(head_frame(fields))
    assert delivery.fault
    assert delivery.head is None
    assert server.take() == frames.reset_frame(1, frames.PROTOCOL_ERROR)
    (delivery,) = server.receive(head_frame(GET, number=3))
    assert delivery.head.path == b"/"


def test_data_beyond_the_content_length_is_never_delivered():
    server = connected()
    server.receive(head_frame([(b":method", b"POST"), *GET[1:], (b"content-length", b"1")], flags=frames.END_HEADERS))
    (delivery,) = server.receive(frames.frame_head(4, frames.DATA, 0, 1) + b"more")

    assert (delivery.fault, delivery.body) == ("the body is longer than its Content-Length", b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ([(b":method", b"TRACE"), *GET[1:]], 405),
        ([*GET[:2], (b":path", b"/%"), GET[3]], 400),
        ([*GET[:2], (b":path", b"/a/../../b"), GET[3]], 400),
        ([*GET, (b"host", b"other")], 400),
        ([*GET, (b"x_forwarded_client_cert", b"1")], 400),
        ([*GET, (b"expect", b"gold")], 417),
        ([*GET, (b"x-long", b"v" * 70_000)], 431),
        ([*GET, *[(b"x-%d" % number, b"") for number in range(100)]], 431),
    ],
)
def test_unsupported_requests_get_an_error_response(fields, status):
    server = connected()
    data = head_frame(fields)
    if len(data) > 16_000:
        client = library(client=True)
        client.send_headers(1, fields, end_stream=True)
        data = client.data_to_send()[len(frames.PREFACE) :]
    (delivery,) = server.receive(data)
    assert delivery.rejected.status == status
    assert not server.broken


def test_cookie_crumbs_are_joined():
    (delivery,) = connected().receive(head_frame((*GET, (b"cookie", b"a=1"), (b"x", b"1"), (b"cookie", b"b=2"))))
    assert delivery.head.headers == ((b"cookie", b"a=1; b=2"), (b"x", b"1"))


def test_headers_longer_than_a_frame_end_the_stream_themselves():
    """gRPC clients ignore a status in headers that do not end the stream."""
    client, server = library(client=True), ServerMultiplexer()
    client.send_headers(1, GET, end_stream=True)
    (delivery,) = server.receive(client.data_to_send())
    server.respond(delivery.stream, ResponseHead(200, ((b"grpc-message", b"e" * 40_000),)), delivery.head)
    server.end(delivery.stream)
    (response,) = [one for one in client.receive_data(take(server)) if isinstance(one, h2.events.ResponseReceived)]
    assert response.stream_ended


def test_a_value_from_the_dynamic_table_is_trimmed_every_time():
    server, encoder = connected(), hpack.Encoder()
    for number in (1, 3):
        block = encoder.encode([*GET, (b"x", b"a ")])
        (delivery,) = server.receive(frames.frame_head(len(block), frames.HEADERS, 5, number) + block)
        assert delivery.head.headers == ((b"x", b"a"),)


def flood(frame, count):
    server = connected(client_bytes=head_frame(GET, flags=4))
    server.receive(frame * count)
    return server.broken


def test_a_flood_of_empty_frames_ends_the_connection():
    ping = frames.frame_head(8, frames.PING, 0, 0) + b"12345678"
    empty = frames.frame_head(0, frames.DATA, 0, 1)
    assert not flood(ping, 900)
    for frame in (ping, empty, frames.settings_frame({}), frames.window_frame(0, 1)):
        assert "control or empty frames" in flood(frame, 1100)


def test_a_client_that_cancels_most_requests_is_detected():
    server = connected()
    for number in range(1, 1001, 2):
        server.receive(head_frame(GET, number=number) + frames.reset_frame(number, frames.CANCEL))
        assert server.rapid_reset_detected == (number > 2 * 199)
    assert not server.broken


def test_cancelling_streams_after_their_response_began_is_allowed():
    server = connected()
    for number in range(1, 1001, 2):
        (delivery,) = server.receive(head_frame(GET, number=number))
        server.respond(delivery.stream, ResponseHead(200), delivery.head)
        server.receive(frames.reset_frame(number, frames.CANCEL))
    assert not server.rapid_reset_detected


def test_a_header_block_is_limited():
    server = connected()
    server.receive(frames.frame_head(0, frames.HEADERS, 0, 1))
    server.receive((frames.frame_head(10, frames.CONTINUATION, 0, 1) + b"\x82" * 10) * 100)
    assert "header block" in server.broken


def test_a_thousand_references_to_one_table_entry_are_not_copied():
    server = connected()
    block = b"\x40\x01x\x7f" + bytes((4000 - 127 & 0x7F | 0x80, 4000 - 127 >> 7)) + b"v" * 4000 + b"\xbe" * 10_000
    server.receive(frames.frame_head(len(block), frames.HEADERS, 5, 1) + block)
    assert "headers of more than" in server.broken


@pytest.mark.parametrize(("allowed", "longest"), [(None, 16_384), (20_000, 20_000), (2**24 - 1, 65_536)])
def test_frame_size_follows_the_peers_limit_and_a_fairness_cap(allowed, longest):
    client = ClientMultiplexer()
    settings = {frames.INITIAL_WINDOW_SIZE: 10**6, **({frames.MAX_FRAME_SIZE: allowed} if allowed else {})}
    client.receive(frames.settings_frame(settings) + frames.window_frame(0, 10**6))
    stream = client.begin(RequestHead(b"POST", b"/", b"a", b"", ()))
    client.send_body(stream, bytes(300_000))
    sent, lengths = take(client).removeprefix(frames.PREFACE), []
    while sent:
        length = int.from_bytes(sent[:3], "big")
        lengths += [length] if sent[3] == frames.DATA else []
        sent = sent[9 + length :]
    assert sum(lengths) == 300_000
    assert max(lengths) == longest


def test_a_paused_stream_stops_its_sender_and_no_other():
    client, server = ClientMultiplexer(), ServerMultiplexer()
    client.receive(server.take())
    slow, quick = (client.begin(RequestHead(b"POST", b"/", None, b"a", (), chunked=True)) for _ in range(2))
    client.send_body(slow, b"s" * 3_000_000)
    client.send_body(quick, b"q" * 3_000_000)
    came = {slow.number: 0, quick.number: 0}
    for _ in range(200):
        for delivery in server.receive(client.take()):
            came[delivery.stream.number] += len(delivery.body)
            if delivery.stream.number == slow.number:
                server.pause(delivery.stream)
        client.receive(server.take())
    assert came[quick.number] == 3_000_000
    assert came[slow.number] < 300_000
    server.resume(server.streams[slow.number])
    client.receive(server.take())
    assert client.has_more


def test_many_unread_streams_hold_bounded_memory():
    client, server = ClientMultiplexer(), ServerMultiplexer()
    client.send_control(frames.settings_frame({frames.INITIAL_WINDOW_SIZE: 0}))
    for _ in range(500):
        client.end(client.begin(RequestHead(b"GET", b"/", None, b"a", ())))
    asked = server.receive(client.take())
    piece = b"x" * 10_000
    for delivery in asked:
        server.respond(delivery.stream, ResponseHead(200), delivery.head)
        while not delivery.stream.blocked:
            server.send_body(delivery.stream, piece)
    assert sum(stream.queued_bytes for stream in server.streams.values()) <= QUEUED_BYTES_ALL + 500 * len(piece)
    client.send_control(frames.settings_frame({frames.INITIAL_WINDOW_SIZE: 10_000_000}))
    server.receive(client.take())
    while server.take():
        client.send_control(frames.window_frame(0, 1_000_000))
        server.receive(client.take())
    assert len(server.drained) == 500


def test_a_failed_send_leaves_the_header_table_unchanged():
    client, server = ClientMultiplexer(), ServerMultiplexer()
    for value in (b"good", b"bad\n", b"good", b"good"):
        head = RequestHead(b"GET", b"/", None, b"a", ((b"x-first", b"%d" % len(value)), (b"x-value", value)))
        if value == b"bad\n":
            with pytest.raises(ProtocolError):
                client.begin(head)
            continue
        client.end(client.begin(head))
        (delivery,) = server.receive(client.take())
        assert delivery.head.headers == head.headers
        assert delivery.ended


def test_streams_after_a_goaway_count_as_refused():
    client, server = ClientMultiplexer(), ServerMultiplexer()
    first = client.begin(RequestHead(b"GET", b"/", None, b"a", ()))
    server.receive(client.take())
    second = client.begin(RequestHead(b"GET", b"/", None, b"a", ()))
    server.refuse_now()
    (delivery,) = client.receive(server.take())
    assert delivery.stream is second
    assert delivery.reset == frames.REFUSED_STREAM
    assert first.number in client.streams
    assert not client.room


def test_streams_beyond_the_limit_are_refused_and_the_others_go_on():
    server = ServerMultiplexer(streams_max=2)
    server.receive(frames.PREFACE + frames.settings_frame({}))
    take(server)
    begun = [delivery for number in (1, 3, 5) for delivery in server.receive(head_frame(GET, number=number, flags=4))]
    assert [delivery.stream.number for delivery in begun] == [1, 3]
    assert server.take() == frames.reset_frame(5, frames.REFUSED_STREAM)
    assert not server.broken


def test_finished_streams_leave_no_reference_cycles():
    client, server = ClientMultiplexer(), ServerMultiplexer()
    stream = client.begin(RequestHead(b"GET", b"/", None, b"a", ()))
    stream.owner = stream
    client.end(stream)
    (delivery,) = server.receive(client.take())
    server.respond(delivery.stream, ResponseHead(204), delivery.head)
    server.end(delivery.stream)
    (delivery,) = client.receive(server.take())
    assert delivery.owner is stream
    assert stream.owner is None
    assert stream.delivery is None


@pytest.mark.parametrize("limit", [OUT_BYTES_MAX, OUT_BYTES_FAST])
def test_one_write_holds_as_much_body_as_its_limit(limit):
    client, server = ClientMultiplexer(), ServerMultiplexer()
    client.receive(server.take())
    client.out_bytes_max = limit
    for _ in range(3):
        client.send_body(client.begin(RequestHead(b"POST", b"/", None, b"a", (), chunked=True)), bytes(1_000_000))
    assert sum(len(delivery.body) for delivery in server.receive(client.take())) == limit
