"""The frames of calls: the same however their bytes are cut, and refused before they fill the memory."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.common.rpc.frames import CLIENT_MESSAGES, FrameDecoder, frame
from mesh.errors import ProtocolError


@given(st.lists(st.binary(max_size=300), max_size=10), st.integers(1, 40))
def test_decoder_gives_the_same_frames_however_the_bytes_are_cut(payloads: list[bytes], step: int):
    data = b"".join(map(frame, payloads))
    decoder = FrameDecoder(300)
    seen = []
    for start in range(0, len(data), step):
        decoder.feed(data[start : start + step])
        while (payload := decoder.next_frame()) is not None:
            seen.append(payload)
    assert seen == payloads
    assert decoder.buffered_bytes == 0


@given(st.binary(max_size=200))
def test_decoder_and_codec_survive_any_bytes(data: bytes):
    decoder = FrameDecoder(64)
    decoder.feed(data)
    try:
        while (payload := decoder.next_frame()) is not None:
            CLIENT_MESSAGES.decode(payload)
    except ProtocolError:
        pass


def test_decoder_rejects_a_length_before_its_bytes_arrive():
    decoder = FrameDecoder(100)
    decoder.feed(struct.pack(">I", 2**32 - 1))
    with pytest.raises(ProtocolError, match="4294967295"):
        decoder.next_frame()
