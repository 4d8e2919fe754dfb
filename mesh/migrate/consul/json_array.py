"""An incremental parser for a JSON array of objects, such as a listing of all keys."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

from mesh.errors import ProtocolError
from mesh.migrate.consul.items import Body

OBJECT_CHARS_MAX: Final = 64 << 20

_DECODER: Final = json.JSONDecoder()
_FIRST: Final = re.compile(r"\s*\[\s*(?=\{)")
_NEXT: Final = re.compile(r"\s*,\s*(?=\{)")
_EMPTY: Final = re.compile(r"\s*(\[\s*\]|null)\s*")


def array_objects(blocks: Iterable[str]) -> Iterator[Body]:
    """Yield the objects of the array in `blocks`. Raise ProtocolError if it is incomplete or something else."""
    text, separator = "", _FIRST
    for block in blocks:
        text, position = text + block, 0
        while start := separator.match(text, position):
            try:
                value, position = _DECODER.raw_decode(text, start.end())
            except ValueError, RecursionError:
                break  # the object continues in the next block
            separator = _NEXT
            yield value
        text = text[position:]
        if len(text) > OBJECT_CHARS_MAX:
            break
    if not (_EMPTY.fullmatch(text) if separator is _FIRST else text.strip() == "]"):
        raise ProtocolError("the response is not a complete JSON array of objects")
