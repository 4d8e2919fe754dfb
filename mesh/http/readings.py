"""The other paths for which an application may take a normalized one. Access rules must hold for all of them.

Applications differ in whether they decode `%2F` and `%5C`, drop a segment's `;parameters`, merge slashes, and resolve
the dot segments that result. The path itself is forwarded unchanged.
"""

import posixpath
import re
from collections.abc import Callable
from typing import Final

from mesh.errors import ProtocolError
from mesh.http.head import RequestHead
from mesh.http.path import normalize_path

ESCAPED_SLASH: Final = "%2F|%5C"
AMBIGUOUS: Final = f"{ESCAPED_SLASH}|;|//"
# A `..` segment that only a reading reveals.
HIDDEN_TRAVERSAL: Final = rf"(?:/|{ESCAPED_SLASH})\.\.(?:$|[/;]|%3B|{ESCAPED_SLASH})"

_PARAMETERS: Final = re.compile(rb";[^/]*")
_SLASHES: Final = re.compile(rb"/{2,}")
_NONE: Final[tuple[RequestHead, ...]] = ()

_Step = Callable[[bytes], bytes]


def _unescaped(path: bytes) -> bytes:
    return path.replace(b"%2F", b"/").replace(b"%5C", b"/")


def _without_parameters(path: bytes) -> bytes:
    return _PARAMETERS.sub(b"", path)


def merged(path: bytes) -> bytes:
    """Return a path without consecutive slashes."""
    return _SLASHES.sub(b"/", path)


def _resolved(path: bytes) -> bytes:
    if b"/." not in path:
        return path
    try:
        return normalize_path(path.replace(b".%3B", b".;"))
    except ProtocolError:
        return posixpath.normpath(path)  # which stops at the root


_STEPS: Final[tuple[_Step, ...]] = (_without_parameters, _unescaped, _without_parameters, merged, _resolved)


def with_path(head: RequestHead, path: bytes) -> RequestHead:
    """Return the same request, with its claims, for another path."""
    other = head.copy()
    other.claims, other.path = head.claims, path
    return other


def other_readings(head: RequestHead) -> tuple[RequestHead, ...]:
    """Return a request with each other reading of its path. An application may take or skip each step."""
    path = head.path
    if b"%" not in path and b";" not in path and b"//" not in path:
        return _NONE
    return tuple([with_path(head, one) for one in path_readings(path)[1:]])


def path_readings(path: bytes) -> list[bytes]:
    """Return a path, followed by its other readings."""
    found = [path]
    for step in _STEPS:
        found = list(dict.fromkeys(found + [step(one) for one in found]))
    return found
