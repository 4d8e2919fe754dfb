"""The flood guards and memory limits of HTTP/2: ordinary clients never reach them, and floods do."""

import pytest

from mesh.http.head import RequestHead, ResponseHead
from mesh.http2 import frames
from mesh.http2.frames import CANCEL, frame_head, reset_frame, settings_frame, window_frame
from mesh.http2.multiplexer import STREAMS_MAX, ClientMultiplexer, ServerMultiplexer
from mesh.http2.receiver import (
    EARLY_RESET_S,
    FREE_RESETS_PER_S,
    HELD_BYTES_CRITICAL,
    IDLE_FRAMES_MAX,
    RESETS_OF,
    RESPONSE_BLOCK_BYTES_MAX,
    SMALLEST_WINDOW_BYTES,
    STREAM_WINDOW_BYTES,
)
from mesh.http2.sender import RESETS_KEPT_MAX

MIB = 1024 * 1024
POST = RequestHead(b"POST", b"/", None, b"a", (), chunked=True)
PING = frame_head(8, frames.PING, 0, 0) + b"12345678"


def transfer(sender, receiver, now=0.0):
    """Pass all pending frames in one direction, and return the deliveries."""
    deliveries = []
    while data := sender.take():
        deliveries += receiver.receive(data, now)
    return deliveries


def connected(count):
    """Return a client, a server, and `count` open streams as each of them sees them."""
    client, server = ClientMultiplexer(), ServerMultiplexer()
    transfer(server, client)
    opened = [client.begin(POST) for _ in range(count)]
    return client, server, opened, [delivery.stream for delivery in transfer(client, server)]


def download(size):
    """Return a server that has sent `size` body bytes on stream 1."""
    _, server, _, (stream,) = connected(1)
    server.receive(settings_frame({frames.INITIAL_WINDOW_SIZE: size}) + window_frame(0, size))
    server.respond(stream, ResponseHead(200), POST)
    server.send_body(stream, bytes(size))
    while server.take():
        pass
    return server


@pytest.mark.parametrize("step", [4096, 1024])
def test_a_client_may_return_its_window_in_small_steps(step):
    """Go's net/http returns both windows after every 4 KiB that the program reads."""
    server = download(4 * MIB)
    server.receive((window_frame(0, step) + window_frame(1, step)) * (4 * MIB // step))
    assert not server.broken


def test_a_download_justifies_only_a_proportional_number_of_window_updates():
    server = download(MIB)
    server.receive(window_frame(0, 1) * 6000)
    assert "control or empty frames" in server.broken


def test_a_download_justifies_no_flood_of_pings():
    server = download(MIB)
    server.receive(PING * (IDLE_FRAMES_MAX + 1))
    assert "control or empty frames" in server.broken


@pytest.mark.parametrize(("interval_s", "broken"), [(10.0, False), (0.02, False), (0.001, True)])
def test_keepalive_pings_never_end_a_silent_stream_but_a_flood_does(interval_s, broken):
    _, server, _, _ = connected(1)
    for count in range(3 * IDLE_FRAMES_MAX):
        server.receive(PING, 5000.0 + count * interval_s)
    assert bool(server.broken) == broken


@pytest.mark.parametrize(
    "frame_of",
    [
        lambda number: reset_frame(number, CANCEL),
        lambda number: frame_head(0, frames.DATA, frames.END_STREAM, number),
        lambda number: window_frame(number, 5) + window_frame(0, 5),
        lambda number: frame_head(5, frames.PRIORITY, 0, number) + bytes(5),
    ],
    ids=["cancel", "half-close", "window", "priority"],
)
def test_a_client_may_act_on_all_its_streams_concurrently(frame_of):
    _, server, opened, _ = connected(STREAMS_MAX)
    server.receive(b"".join(frame_of(stream.number) for stream in opened), 60.0)
    assert not server.broken
    assert not server.rapid_reset_detected


def test_a_server_may_update_the_windows_of_many_new_streams():
    client, _, opened, _ = connected(STREAMS_MAX)
    client.receive(b"".join(window_frame(stream.number, 5) for stream in opened))
    assert not client.broken


def test_data_in_flight_for_many_cancelled_streams_is_ignored():
    client, server, opened, accepted = connected(RESETS_KEPT_MAX + 10)
    for stream in accepted:
        server.respond(stream, ResponseHead(200), POST)
        server.send_body(stream, b"late")
    for stream in opened:
        client.reset(stream, CANCEL)
    assert transfer(server, client) == []
    assert not client.broken


def test_empty_frames_on_a_reset_stream_are_a_flood():
    _, server, _, (stream,) = connected(1)
    server.reset(stream, CANCEL)
    server.receive(frame_head(0, frames.DATA, 0, 1) * 2 * IDLE_FRAMES_MAX)
    assert "control or empty frames" in server.broken


@pytest.mark.parametrize(("age_s", "rapid_reset_detected"), [(EARLY_RESET_S / 20, True), (EARLY_RESET_S * 1.5, False)])
def test_timeouts_are_not_a_rapid_reset_attack(age_s, rapid_reset_detected):
    client, server, opened, _ = connected(2 * RESETS_OF)
    for stream in opened:
        client.reset(stream, CANCEL)
    transfer(client, server, age_s)
    assert server.rapid_reset_detected == rapid_reset_detected


@pytest.mark.parametrize(("rate", "rapid_reset_detected"), [(FREE_RESETS_PER_S, False), (3 * FREE_RESETS_PER_S, True)])
def test_short_timeouts_are_an_attack_only_at_a_high_rate(rate, rapid_reset_detected):
    client, server, _, _ = connected(0)
    for count in range(10 * RESETS_OF):
        client.reset(client.begin(POST), CANCEL)
        transfer(client, server, 5000.0 + count / rate)
    assert server.rapid_reset_detected == rapid_reset_detected


def test_an_idle_connection_saves_one_second_of_free_resets():
    client, server, _, _ = connected(1)
    for _ in range(FREE_RESETS_PER_S + 2 * RESETS_OF):
        client.reset(client.begin(POST), CANCEL)
    transfer(client, server, 5000.0)
    assert server.rapid_reset_detected


def test_a_huge_error_message_fails_only_its_own_stream():
    client, server, _, (first, second) = connected(2)
    known = ResponseHead(200, ((b"x-known", b"1"),))
    server.respond(first, known, POST)
    server.end(first, ((b"grpc-message", b"e" * 4 * MIB),))
    server.respond(second, known, POST)
    *_, failed, other = transfer(server, client)
    assert "61440 bytes" in failed.fault
    assert other.head.headers == known.headers


def test_an_endless_response_header_block_ends_the_connection():
    client, _, _, _ = connected(1)
    more = frame_head(65536, frames.CONTINUATION, 0, 1) + bytes(65536)
    client.receive(frame_head(1, frames.HEADERS, 0, 1) + b"\x88" + more * (RESPONSE_BLOCK_BYTES_MAX // 65536))
    assert "a header block of more than" in client.broken
    assert frames.goaway_frame(0, frames.ENHANCE_YOUR_CALM, client.broken) in client.take()


def test_a_later_goaway_never_names_a_higher_stream():
    client, server, _, _ = connected(1)
    server.refuse_now()
    client.begin(POST)
    server.receive(client.take() + window_frame(0, 0))
    assert server.take().endswith(frames.goaway_frame(1, frames.PROTOCOL_ERROR, server.broken))


def test_a_rapid_reset_attack_starts_a_bounded_number_of_requests():
    client, server, _, _ = connected(0)
    for _ in range(10 * RESETS_OF):
        client.reset(client.begin(POST), CANCEL)
    assert len(transfer(client, server)) == 2 * RESETS_OF


def upload(client, server, unread):
    """Exchange frames until none flow. Pause the streams with IDs in `unread`. Return the bytes received by ID."""
    received = {}
    while client.has_more or server.has_more:
        transfer(server, client)
        for delivery in server.receive(client.take()):
            number = delivery.stream.number
            received[number] = received.get(number, 0) + sum(map(len, delivery.pieces))
            if number in unread:
                server.pause(delivery.stream)
    assert not client.broken
    assert not server.broken
    return received


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("count", [30, 200, STREAMS_MAX - 1])
def test_unread_streams_stall_no_other_and_hold_bounded_memory(count, together):
    client, server, (other, *slow), _ = connected(count + 1)
    body, unread, held = bytes(MIB), {stream.number for stream in slow}, 0
    client.send_body(other, bytes(STREAM_WINDOW_BYTES // 3))  # more than a shrunk window, but too little to return
    upload(client, server, unread)
    for stream in slow:
        client.send_body(stream, body)
        if not together and stream.number < 600:
            held += sum(upload(client, server, unread).values())
    held += sum(upload(client, server, unread).values())
    assert held <= HELD_BYTES_CRITICAL + 2 * MIB + 2 * count * SMALLEST_WINDOW_BYTES
    client.send_body(other, body * 3)
    assert upload(client, server, unread) == {other.number: 3 * MIB}


def test_paused_streams_complete_when_they_are_read_and_the_window_grows_again():
    client, server, (later, *slow), accepted = connected(101)
    for stream in slow:
        client.send_body(stream, bytes(400_000))
    first = upload(client, server, {stream.number for stream in slow})
    for stream in accepted:
        server.resume(stream)
    rest = upload(client, server, ())
    assert {first[stream.number] + rest[stream.number] for stream in slow} == {400_000}
    transfer(server, client)
    client.send_body(later, bytes(MIB))
    assert sum(len(delivery.body) for delivery in transfer(client, server)) == STREAM_WINDOW_BYTES


def test_a_peer_that_ignores_smaller_windows_gets_no_connection_window_until_streams_end():
    _, server, _, accepted = connected(200)
    held = 0
    for stream in accepted:
        server.take()
        server.pause(stream)
        server.receive((frame_head(65536, frames.DATA, 0, stream.number) + bytes(65536)) * 4)
        held += STREAM_WINDOW_BYTES
        if held % (2 * STREAM_WINDOW_BYTES) == 0 and not server.has_more:
            break
    assert HELD_BYTES_CRITICAL < held < HELD_BYTES_CRITICAL + 8 * MIB
    for stream in accepted[:20]:
        server.reset(stream, CANCEL)
    assert window_frame(0, 2 * STREAM_WINDOW_BYTES) in server.take()


def test_only_output_that_the_peer_caused_counts_toward_pausing_reads():
    client = ClientMultiplexer()
    client.take()
    client.begin(POST.with_headers(((b"x-large", b"v" * 50_000),)))
    assert client.other_bytes == 0
    client.receive(settings_frame({}) + PING)
    assert client.other_bytes == frames.FRAME_HEAD_BYTES + len(PING)
