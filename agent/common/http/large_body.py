"""Response bodies that are too large to be encoded, indented or compressed in one time slice."""

import io
import zlib
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import msgspec

from agent.system.tasks.shared_work import SharedWork
from agent.system.tasks.slices import run_sliced
from mesh.model.slices import Sliced, batches

_STEP_BYTES = 64 * 1024
GZIP_FORMAT = 16 + zlib.MAX_WBITS


class LargeBody:
    """A body that all responses to identical requests share, together with its indented and compressed forms."""

    def __init__(self, data: bytes, cuts: Sequence[int] = ()) -> None:
        """Wrap the bytes. For a JSON list, `cuts` are the positions of its brackets and of commas between rows."""
        self.data = data
        self._cuts = cuts
        self._forms: SharedWork[bytes] = SharedWork()

    async def rendered(self, *, pretty: bool, compress: bool) -> bytes:
        """Return the bytes to send: indented if `pretty` is set, which requires JSON, and gzipped if `compress` is."""
        if not (pretty or compress):
            return self.data
        form = pretty, compress
        return await self._forms.result(form, lambda: run_sliced(self._render(pretty=pretty, compress=compress)))

    def _render(self, *, pretty: bool, compress: bool) -> Sliced[bytes]:
        data = (yield from self._indent()) if pretty else self.data
        return (yield from _compress(data)) if compress else data

    def _indent(self) -> Sliced[bytes]:
        if len(self._cuts) < 2:
            return msgspec.json.format(self.data, indent=4) + b"\n"
        out = io.BytesIO()
        for start, end in pairwise(self._cuts):
            out.write(b"," if start else b"[")
            out.write(msgspec.json.format(b"[%b]" % self.data[start + 1 : end], indent=4)[1:-2])
            yield
        out.write(b"\n]\n")
        return out.getvalue()


def wrap_body(start: bytes, body: LargeBody, end: bytes) -> Sliced[LargeBody]:
    """Return `body` between `start` and `end`, copied in steps."""
    out = io.BytesIO()
    out.write(start)
    for at in range(0, len(body.data), _STEP_BYTES):
        out.write(body.data[at : at + _STEP_BYTES])
        yield
    out.write(end)
    return LargeBody(out.getvalue())


def _compress(data: bytes) -> Sliced[bytes]:
    out, compressor = io.BytesIO(), zlib.compressobj(1, zlib.DEFLATED, GZIP_FORMAT)
    for start in range(0, len(data), _STEP_BYTES):
        out.write(compressor.compress(data[start : start + _STEP_BYTES]))
        yield
    out.write(compressor.flush())
    return out.getvalue()


def json_list[RowT](
    rows: Sequence[RowT], shape: Callable[[RowT], object], is_wanted: Callable[[Any], bool] | None = None
) -> Sliced[LargeBody]:
    """Encode rows as a JSON list, in steps. `shape` converts each row, and `is_wanted` filters the converted rows."""
    out, cuts = io.BytesIO(), []  # BytesIO grows in place, and `getvalue` does not copy
    for batch in batches(rows):
        if is_wanted is None:
            json_forms = list(map(shape, batch))
        else:
            json_forms = []
            for row in map(shape, batch):
                if is_wanted(row):
                    json_forms.append(row)
                yield  # a filter can be costly for a single row
        if json_forms:
            cuts.append(out.tell())
            out.write(b"," if out.tell() else b"[")
            out.write(memoryview(msgspec.json.encode(json_forms))[1:-1])
        yield
    if not cuts:
        return LargeBody(b"[]")
    cuts.append(out.tell())
    out.write(b"]")
    return LargeBody(out.getvalue(), cuts)
