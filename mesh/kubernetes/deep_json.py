"""Decoding of objects of any depth. Kubernetes accepts more levels in a free-form field than Python can decode."""

import re
from typing import Final

import msgspec

DEPTH_MAX: Final = 128  # more than Mesh accepts, so that an object that was cut is rejected

_TOKEN: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|[][{}]')


def decoded_to_depth[T](data: bytes | msgspec.Raw, as_type: type[T]) -> T:
    """Decode JSON. If it is too deep, everything below DEPTH_MAX becomes null."""
    try:
        return msgspec.json.decode(data, type=as_type)
    except RecursionError:
        return msgspec.json.decode(_cut_deep_values(bytes(data)), type=as_type)


def _cut_deep_values(data: bytes) -> bytes:
    parts, depth, kept_from = [], 0, 0
    for token in _TOKEN.finditer(data):
        if token[0] in (b"[", b"{"):
            depth += 1
            if depth == DEPTH_MAX + 1:
                parts.append(data[kept_from : token.start()])
        elif token[0] in (b"]", b"}"):
            depth -= 1
            if depth == DEPTH_MAX:
                kept_from = token.end()
    return b"null".join((*parts, data[kept_from:]))
