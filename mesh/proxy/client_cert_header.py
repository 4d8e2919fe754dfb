"""Editing of x-forwarded-client-cert in incoming requests, so that a caller cannot forge it."""

from collections.abc import Callable
from typing import Final

from mesh.http.fields import HeaderNames, Headers, folded_spellings
from mesh.proxy_settings import ForwardClientCert

HEADER: Final = b"x-forwarded-client-cert"
_SPELLINGS: Final = HeaderNames((HEADER, *folded_spellings(HEADER)))

Edit = Callable[[Headers, bytes], Headers]


def remove_header(headers: Headers) -> Headers:
    """Remove the header in every spelling that an application may accept: CGI and WSGI treat `_` as `-`.

    This runs for every request, so it returns the same object quickly if the header is absent.
    """
    if _SPELLINGS.select(headers):
        return tuple([pair for pair in headers if pair[0].replace(b"_", b"-") != HEADER])
    return headers


def compile_edit(mode: ForwardClientCert) -> Edit | None:
    """Return the mode's edit function, which takes the headers and the caller's element (empty without a certificate).

    Return None for `sanitize`, which only needs the header to be removed if it is present.
    """
    match mode:
        case "sanitize":
            return None
        case "always_forward":
            return lambda headers, _: headers
        case "forward":
            return lambda headers, own: headers if own else remove_header(headers)
        case "sanitize_set":
            return _replace
        case "append_forward":
            return _append


def _replace(headers: Headers, own: bytes) -> Headers:
    added: Headers = ((HEADER, own),) if own else ()
    return remove_header(headers) + added


def _append(headers: Headers, own: bytes) -> Headers:
    if not own:
        return remove_header(headers)
    before = [value for name, value in headers if name == HEADER and value]
    return (*remove_header(headers), (HEADER, b",".join((*before, own))))
