"""A text that is generated while it is sent."""

import gzip

import pytest

from agent.common.http.messages import ApiRequest
from agent.common.http.params import Params
from agent.common.http.streamed_text import CHUNK_CHARACTERS, streamed_text


@pytest.mark.parametrize(("accepted", "is_compressed"), [("", False), ("gzip", True), ("br, gzip;q=0", False)])
async def test_a_text_is_sent_before_its_end_is_generated_and_compressed_on_request(accepted, is_compressed):
    lines = [f"é {number**7}\n" for number in range(CHUNK_CHARACTERS // 8)]
    pieces, chunks, left = iter(lines), [], []

    async def send(chunk):
        chunks.append(chunk)
        left.append(pieces.__length_hint__())

    response = streamed_text(ApiRequest("GET", "/", Params(""), {"accept-encoding": accepted}), pieces, "text/plain")
    await response.stream(send)
    body = b"".join(chunks)
    assert (gzip.decompress(body) if is_compressed else body).decode() == "".join(lines)
    assert (("Content-Encoding", "gzip") in response.headers) == is_compressed
    assert left[0] > len(lines) // 2
    assert all(chunks)  # an empty chunk would end the body
