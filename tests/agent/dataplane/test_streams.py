"""Streams of bytes through a real worker, however they are cut into pieces: plain ones stay in the kernel."""

import os
import random
import threading

import pytest

from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.peers.socket_peers import TIMEOUT_S

pytestmark = pytest.mark.slow

SIZES = (1, 100, 1448, 16_384, 65_536, 300_000)  # of pieces, at most


def open_hops(pair, protocol, kind):
    hops = pair.hops(protocol=protocol)
    hops.is_plain = kind == "plain"
    if hops.is_plain:  # from the outbound listener straight to the application
        hops.apply(target={"plain": True, "endpoints": (EndpointConfig("app", hops.address, hops.app_port),)})
    return hops


@pytest.fixture(params=["plain", "mTLS"])
def hops(pair, request):
    return open_hops(pair, "tcp", request.param)


def send_in_pieces(peer, data, seed, *, ends=False):
    rng = random.Random(seed)
    position = 0
    while position < len(data):
        end = position + rng.randint(1, rng.choice(SIZES))
        peer.send(data[position:end])
        position = end
    if ends:
        peer.end()


def read_in_pieces(peer, seed):
    rng = random.Random(seed)
    pieces = []
    while piece := peer.sock.recv(rng.randint(1, rng.choice(SIZES))):
        pieces.append(piece)
    return b"".join(pieces)


@pytest.mark.parametrize("seed", range(4))
def test_streams_arrive_whole_in_both_directions_concurrently(hops, seed):
    rng = random.Random(seed)
    client, app = hops.client(), hops.app()
    streams = {client: rng.randbytes(rng.randint(1, 6_000_000)), app: rng.randbytes(rng.randint(1, 6_000_000))}
    senders = [
        threading.Thread(target=send_in_pieces, args=(peer, data, f"{seed} {number}"), kwargs={"ends": True})
        for number, (peer, data) in enumerate(streams.items())
    ]
    received = []
    reader = threading.Thread(target=lambda: received.append(read_in_pieces(app, seed)))
    for thread in (*senders, reader):
        thread.start()
    assert read_in_pieces(client, seed) == streams[app]
    for thread in (*senders, reader):
        thread.join()
    assert received == [streams[client]]


def fill(peer):
    """Sends until nobody takes more: what was sent."""
    rng = random.Random(len(SIZES))
    sent = bytearray()
    peer.sock.settimeout(0.3)
    try:
        while True:
            piece = rng.randbytes(65_536)
            sent += piece[: peer.sock.send(piece)]
    except TimeoutError:
        peer.sock.settimeout(TIMEOUT_S)
        return bytes(sent)


def test_a_resumed_reader_gets_all_buffered_data(hops):
    client, app = hops.client(), hops.app()
    sent = fill(client)
    client.end()
    assert app.read(len(sent)) == sent
    assert app.at_end()
    app.send(b"thanks")
    assert client.read(6) == b"thanks"


def test_slow_readers_hold_little_memory_and_no_descriptors(hops):
    worker = hops.pair.worker
    memory, files = worker.rss_bytes(), len(os.listdir(f"/proc/{worker.pid}/fd"))
    for _ in range(5):
        client = hops.client()
        hops.app()
        fill(client)
    assert worker.rss_bytes() - memory < 8 * 1024 * 1024
    sockets = 10 if hops.is_plain else 20
    assert len(os.listdir(f"/proc/{worker.pid}/fd")) - files <= sockets + 2  # and one pipe for all


def test_the_end_of_a_long_stream_arrives_though_nothing_follows(hops):
    client, app = hops.client(), hops.app()
    pieces = 4500  # take longer than a stream flows before the kernel gathers it
    sender = threading.Thread(target=lambda: [client.send(bytes(65_536)) for _ in range(pieces)])
    sender.start()
    left = pieces * 65_536
    while left:
        left -= len(app.sock.recv(min(left, 1_000_000)))
    sender.join()
    for _ in range(3):
        client.send(b"?")
        assert app.read(1) == b"?"
        app.send(b"!")
        assert client.read(1) == b"!"


@pytest.mark.parametrize("who", ["client", "app"])
def test_a_reset_in_the_middle_of_a_stream_reaches_the_other_side(hops, who):
    client, app = hops.client(), hops.app()
    one, other = (client, app) if who == "client" else (app, client)
    fill(one)
    one.reset()
    assert other.was_reset()
    client, app = hops.client(), hops.app()
    one, other = (client, app) if who == "client" else (app, client)
    fill(one)
    other.reset()
    assert one.was_reset()


def test_spliced_bytes_are_counted(hops):
    before = hops.pair.worker.counter("envoy_tcp_downstream_cx_rx_bytes_total")
    client, app = hops.client(), hops.app()
    sender = threading.Thread(target=send_in_pieces, args=(client, bytes(3_000_000), 1))
    sender.start()
    app.read(3_000_000)
    sender.join()
    assert hops.pair.worker.counter("envoy_tcp_downstream_cx_rx_bytes_total") - before in (3_000_000, 6_000_000)


@pytest.mark.parametrize("kind", ["plain", "mTLS"])
@pytest.mark.parametrize("seed", range(3))
def test_bodies_of_any_length_follow_each_other_on_one_connection(pair, kind, seed):
    rng = random.Random(seed)
    hops = open_hops(pair, "http", kind)
    client, app = hops.client(), None
    for number in range(12):
        body = rng.randbytes(rng.choice((0, 1, 16_384, rng.randint(1, 100_000), rng.randint(1, 2_000_000))))
        client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
        app = app or hops.app()
        app.read_head()
        if rng.random() < 0.3:
            head, rest = b"Transfer-Encoding: chunked", b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
            response = head + b"\r\n\r\n" + (rest if body else b"0\r\n\r\n")
        else:
            response = b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
        sender = threading.Thread(target=send_in_pieces, args=(app, b"HTTP/1.1 200 OK\r\n" + response, number))
        sender.start()
        assert client.read_message()[1] == body
        sender.join()


@pytest.mark.parametrize("kind", ["plain", "mTLS"])
def test_a_body_that_ends_early_is_never_taken_for_complete(pair, kind):
    hops = open_hops(pair, "http", kind)
    client = hops.client()
    client.send(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
    app = hops.app()
    app.read_head()
    app.send(b"HTTP/1.1 200 OK\r\nContent-Length: 3000000\r\n\r\n")
    sender = threading.Thread(target=lambda: (app.send(bytes(2_000_000)), app.close()))
    sender.start()
    assert b"content-length: 3000000" in client.read_head().lower()
    assert client.read(2_000_000) == bytes(2_000_000)
    assert client.at_end()
    sender.join()
