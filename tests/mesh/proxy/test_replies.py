"""Answers of our own to gRPC requests, as a real Envoy gave them."""

import pytest

from mesh.proxy.grpc_status import grpc_response


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (200, b"2"), (301, b"2"), (400, b"13"), (401, b"16"), (403, b"7"), (404, b"12"), (408, b"2"), (429, b"14"),
        (431, b"2"), (500, b"2"), (501, b"2"), (502, b"14"), (503, b"14"), (504, b"14"),
    ],
)  # fmt: skip
def test_grpc_statuses_and_messages_are_sent_in_headers(status, code):
    head = grpc_response(status, "é a%b\n".encode(), ((b"content-type", b"text/plain"), (b"x-a", b"1")))
    assert (head.status, head.content_length) == (200, 0)
    assert head.headers == (
        (b"x-a", b"1"),
        (b"content-type", b"application/grpc"),
        (b"grpc-status", code),
        (b"grpc-message", b"%C3%A9 a%25b%0A"),
    )
