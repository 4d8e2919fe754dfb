"""What a client may send, frame by frame, and what becomes of those who do not keep to it (RFC 9113 and 7541)."""

import struct

import pytest

from mesh.http.head import ResponseHead
from mesh.http2.frames import (
    ACK,
    CANCEL,
    COMPRESSION_ERROR,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PROTOCOL_ERROR,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    STREAM_CLOSED,
    WINDOW_UPDATE,
    WITH_PRIORITY,
    frame_head,
)
from mesh.http2.multiplexer import ServerMultiplexer

# Streams as `served` leaves them:
OPEN, ENDED, ANSWERED, GIVEN_UP, IDLE = 1, 3, 5, 7, 9
GET = b"\x82\x86\x84\x01\x01a"  # /, by indexes, and an authority of one letter
UNKNOWN = 0x16  # a kind of frame
WHOLE = END_HEADERS | END_STREAM


def frame(kind, flags, stream, payload=b""):
    return frame_head(len(payload), kind, flags, stream) + payload


def number(value):
    return struct.pack(">I", value)


def setting(name, value):
    return struct.pack(">HI", name, value)


def sent(server):
    """The frames that it has for the client: (kind, flags, stream, payload)."""
    frames = []
    while data := server.take():
        while data:
            length = int.from_bytes(data[:3], "big")
            frames.append((data[3], data[4], int.from_bytes(data[5:9], "big"), data[9 : 9 + length]))
            data = data[9 + length :]
    return frames


def served():
    """A connection with a stream in each state."""
    server = ServerMultiplexer()
    server.receive(PREFACE + frame(SETTINGS, 0, 0))
    for stream in (OPEN, ENDED, ANSWERED, GIVEN_UP):
        flags = END_HEADERS if stream in (OPEN, GIVEN_UP) else WHOLE
        (delivery,) = server.receive(frame(HEADERS, flags, stream, GET))
        if stream == ANSWERED:
            server.respond(delivery.stream, ResponseHead(204), delivery.head)
            server.end(delivery.stream)
    server.receive(frame(RST_STREAM, 0, GIVEN_UP, number(CANCEL)))
    sent(server)
    return server


def case(name, data, code):
    return pytest.param(data, code, id=name)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        case("DATA on stream 0", frame(DATA, 0, 0, b"x"), PROTOCOL_ERROR),
        case("DATA on an idle stream", frame(DATA, 0, IDLE, b"x"), PROTOCOL_ERROR),
        case("DATA behind an answer", frame(DATA, 0, ANSWERED, b"x"), STREAM_CLOSED),
        case("DATA of nothing but padding that is too long", frame(DATA, PADDED, OPEN, b"\x05xxxx"), PROTOCOL_ERROR),
        case("DATA that is padded without a length", frame(DATA, PADDED, OPEN), PROTOCOL_ERROR),
        case("a frame that is too large", frame(DATA, 0, OPEN, b"x" * 65_537), FRAME_SIZE_ERROR),
        case("a head that is too large a frame", frame(HEADERS, WHOLE, IDLE, GET * 20_000), FRAME_SIZE_ERROR),
        case("HEADERS on stream 0", frame(HEADERS, WHOLE, 0, GET), PROTOCOL_ERROR),
        case("HEADERS on an even stream", frame(HEADERS, WHOLE, IDLE + 1, GET), PROTOCOL_ERROR),
        case("HEADERS behind an answer", frame(HEADERS, WHOLE, ANSWERED, GET), STREAM_CLOSED),
        case("HEADERS behind a reset", frame(HEADERS, WHOLE, GIVEN_UP, GET), STREAM_CLOSED),
        case("HEADERS whose padding is too long", frame(HEADERS, WHOLE | PADDED, IDLE, b"\xff" + GET), PROTOCOL_ERROR),
        case("half a priority", frame(HEADERS, WHOLE | WITH_PRIORITY, IDLE, b"\0\0"), FRAME_SIZE_ERROR),
        case(
            "HEADERS that depend on themselves",
            frame(HEADERS, WHOLE | WITH_PRIORITY, IDLE, number(IDLE) + b"\0" + GET),
            PROTOCOL_ERROR,
        ),
        case("CONTINUATION of nothing", frame(CONTINUATION, END_HEADERS, OPEN, GET), PROTOCOL_ERROR),
        case(
            "CONTINUATION behind a whole head",
            frame(HEADERS, WHOLE, IDLE, GET) + frame(CONTINUATION, END_HEADERS, IDLE),
            PROTOCOL_ERROR,
        ),
        case(
            "CONTINUATION on another stream",
            frame(HEADERS, 0, IDLE, GET) + frame(CONTINUATION, END_HEADERS, IDLE + 2),
            PROTOCOL_ERROR,
        ),
        *(
            case(f"{name} within a head", frame(HEADERS, 0, IDLE, GET) + between, PROTOCOL_ERROR)
            for name, between in {
                "a body": frame(DATA, 0, OPEN, b"x"),
                "another head": frame(HEADERS, WHOLE, IDLE + 2, GET),
                "a priority": frame(PRIORITY, 0, IDLE, b"\0\0\0\0\1"),
                "a ping": frame(PING, 0, 0, b"12345678"),
                "an unknown frame": frame(UNKNOWN, 0, 0),
            }.items()
        ),
        case("PRIORITY on stream 0", frame(PRIORITY, 0, 0, b"\0\0\0\0\1"), PROTOCOL_ERROR),
        case("PRIORITY of another size", frame(PRIORITY, 0, OPEN, b"\0\0\0\1"), FRAME_SIZE_ERROR),
        case("a priority on itself", frame(PRIORITY, 0, OPEN, number(OPEN) + b"\1"), PROTOCOL_ERROR),
        case("RST_STREAM on stream 0", frame(RST_STREAM, 0, 0, number(CANCEL)), PROTOCOL_ERROR),
        case("RST_STREAM on an idle stream", frame(RST_STREAM, 0, IDLE, number(CANCEL)), PROTOCOL_ERROR),
        case("RST_STREAM of another size", frame(RST_STREAM, 0, OPEN, b"\0\0\1"), FRAME_SIZE_ERROR),
        case("SETTINGS on a stream", frame(SETTINGS, 0, OPEN), PROTOCOL_ERROR),
        case("an acknowledgement with settings", frame(SETTINGS, ACK, 0, setting(1, 0)), FRAME_SIZE_ERROR),
        case("half a setting", frame(SETTINGS, 0, 0, b"\0\1\0"), FRAME_SIZE_ERROR),
        case("more settings than there are", frame(SETTINGS, 0, 0, setting(4, 5) * 33), ENHANCE_YOUR_CALM),
        case("pushes that are neither wanted nor not", frame(SETTINGS, 0, 0, setting(2, 2)), PROTOCOL_ERROR),
        case("windows beyond the maximum", frame(SETTINGS, 0, 0, setting(4, 2**31)), FLOW_CONTROL_ERROR),
        case("frames below the minimum", frame(SETTINGS, 0, 0, setting(5, 16_383)), PROTOCOL_ERROR),
        case("frames beyond the maximum", frame(SETTINGS, 0, 0, setting(5, 2**24)), PROTOCOL_ERROR),
        case("PING on a stream", frame(PING, 0, OPEN, b"12345678"), PROTOCOL_ERROR),
        case("PING of another size", frame(PING, 0, 0, b"123456"), FRAME_SIZE_ERROR),
        case("PUSH_PROMISE", frame(PUSH_PROMISE, END_HEADERS, OPEN, number(2) + GET), PROTOCOL_ERROR),
        case("GOAWAY on a stream", frame(GOAWAY, 0, OPEN, bytes(8)), PROTOCOL_ERROR),
        case("WINDOW_UPDATE of another size", frame(WINDOW_UPDATE, 0, 0, b"\0\0\1"), FRAME_SIZE_ERROR),
        case("WINDOW_UPDATE of nothing", frame(WINDOW_UPDATE, 0, 0, number(0)), PROTOCOL_ERROR),
        case("WINDOW_UPDATE on an idle stream", frame(WINDOW_UPDATE, 0, IDLE, number(1)), PROTOCOL_ERROR),
        case("a window beyond the maximum", frame(WINDOW_UPDATE, 0, 0, number(2**31 - 1)), FLOW_CONTROL_ERROR),
        case(
            "a stream's window that a setting takes beyond it",
            frame(WINDOW_UPDATE, 0, OPEN, number(2**31 - 65_536)) + frame(SETTINGS, 0, 0, setting(4, 65_536)),
            FLOW_CONTROL_ERROR,
        ),
        *(
            case(f"{name} in a block", frame(HEADERS, WHOLE, IDLE, GET + block), COMPRESSION_ERROR)
            for name, block in {
                "an entry that does not exist": b"\xc6",
                "entry 0": b"\x80",
                "a table of another size behind fields": b"\x20",
                "a Huffman code with eight bits of padding": b"\x00\x01x\x82\x1f\xff",
                "a Huffman code padded with zeros": b"\x00\x01x\x81\x18",
                "a Huffman code with its end in it": b"\x00\x01x\x84\xff\xff\xff\xff",
                "a name that is cut off": b"\x00\x09x",
            }.items()
        ),
        case("a table that is too large", frame(HEADERS, WHOLE, IDLE, b"\x3f\xe2\x1f" + GET), COMPRESSION_ERROR),
    ],
)
def test_connection_errors_end_the_connection(data, code):
    server = served()
    server.receive(data)
    assert server.broken
    kind, _flags, _stream, payload = sent(server)[-1]
    assert (kind, int.from_bytes(payload[4:8], "big")) == (GOAWAY, code)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        case("a body behind its end", frame(DATA, END_STREAM, ENDED, b"x"), STREAM_CLOSED),
        case("a head behind the end", frame(HEADERS, WHOLE, ENDED, GET), STREAM_CLOSED),
        case("a second head", frame(HEADERS, END_HEADERS, OPEN, b"\x00\x01x\x01y"), PROTOCOL_ERROR),
        case("trailers with a method", frame(HEADERS, WHOLE, OPEN, b"\x82"), PROTOCOL_ERROR),
        case("a window that grows by nothing", frame(WINDOW_UPDATE, 0, OPEN, number(0)), PROTOCOL_ERROR),
        case("a window beyond the maximum", frame(WINDOW_UPDATE, 0, OPEN, number(2**31 - 1)), FLOW_CONTROL_ERROR),
        case(
            "a body that is shorter than was said",
            frame(HEADERS, END_HEADERS, IDLE, GET + b"\x0f\x0d\x012") + frame(DATA, END_STREAM, IDLE, b"x"),
            PROTOCOL_ERROR,
        ),
        case(
            "a body that is longer than was said",
            frame(HEADERS, END_HEADERS, IDLE, GET + b"\x0f\x0d\x012") + frame(DATA, 0, IDLE, b"xx") * 2,
            PROTOCOL_ERROR,
        ),
    ],
)
def test_stream_errors_reset_only_one_stream(data, code):
    server = served()
    server.receive(data)
    assert not server.broken
    assert [(kind, int.from_bytes(payload, "big")) for kind, _, _, payload in sent(server)] == [(RST_STREAM, code)]
    (delivery,) = server.receive(frame(HEADERS, WHOLE, IDLE + 2, GET))
    assert delivery.head.path == b"/"


@pytest.mark.parametrize(
    "data",
    [
        frame(UNKNOWN, 0xFF, 0, b"anything"),
        frame(UNKNOWN, 0, IDLE, b"anything"),
        frame(PING, ACK, 0, b"12345678"),
        frame(PRIORITY, 0, IDLE, b"\0\0\0\1\xff"),
        frame(PRIORITY, 0, ANSWERED, b"\x80\0\0\1\xff"),
        frame(RST_STREAM, 0, OPEN, number(0xFF)),
        frame(RST_STREAM, 0, ANSWERED, number(CANCEL)),
        frame(WINDOW_UPDATE, 0, ENDED, number(1)),
        frame(WINDOW_UPDATE, 0, ANSWERED, number(1)),
        frame(DATA, PADDED, OPEN, b"\x03x\0\0\0"),
        frame(DATA, 0xF0 | PADDED, OPEN, b"\0x"),
        frame(HEADERS, WHOLE | PADDED | WITH_PRIORITY, IDLE, b"\x01" + number(OPEN) + b"\0" + GET + b"\0"),
        frame(HEADERS, END_STREAM, IDLE, GET[:2]) + frame(CONTINUATION, END_HEADERS, IDLE, GET[2:]),
        frame(HEADERS, END_STREAM, IDLE, GET) + frame(CONTINUATION, 0, IDLE) + frame(CONTINUATION, END_HEADERS, IDLE),
        frame(HEADERS, WHOLE, IDLE, b"\x20\x3f\xe1\x1f" + GET),
        frame(GOAWAY, 0, 0, number(0) + number(0xFF)),
    ],
)  # fmt: skip
def test_valid_frames_cause_no_error(data):
    server = served()
    server.receive(data)
    assert not server.broken
    assert [kind for kind, *_ in sent(server) if kind in (RST_STREAM, GOAWAY)] == []
    assert ENDED in server.streams


def test_pings_and_settings_are_acknowledged():
    server = served()
    server.receive(frame(PING, 0, 0, b"12345678") + frame(SETTINGS, 0, 0))
    assert sent(server) == [(PING, ACK, 0, b"12345678"), (SETTINGS, ACK, 0, b"")]


def test_a_response_respects_the_current_windows():
    server = served()
    stream = server.streams[ENDED]
    server.receive(frame(SETTINGS, 0, 0, setting(INITIAL_WINDOW_SIZE, 3)))
    server.send_body(stream, b"0123456789")

    def body():
        return b"".join(payload for kind, _, _, payload in sent(server) if kind == DATA)

    assert body() == b"012"
    server.receive(frame(SETTINGS, 0, 0, setting(INITIAL_WINDOW_SIZE, 1)))
    server.receive(frame(WINDOW_UPDATE, 0, ENDED, number(2)))
    assert body() == b""  # two less, two more
    server.receive(frame(SETTINGS, 0, 0, setting(INITIAL_WINDOW_SIZE, 50) + setting(INITIAL_WINDOW_SIZE, 5)))
    assert body() == b"3456"
