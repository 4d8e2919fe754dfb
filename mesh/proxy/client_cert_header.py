"""Removal of x-forwarded-client-cert from incoming requests, so that a caller cannot forge it."""

from typing import Final

from mesh.http.fields import Headers

HEADER: Final = b"x-forwarded-client-cert"
_HEADER_BYTES: Final = len(HEADER)


def remove_header(headers: Headers) -> Headers:
    """Remove the header in every spelling that an application may accept: CGI and WSGI treat `_` as `-`.

    This runs for every request, so it returns the same object quickly if the header is absent.
    """
    for name, _ in headers:
        if len(name) == _HEADER_BYTES and name.replace(b"_", b"-") == HEADER:
            return tuple([pair for pair in headers if pair[0].replace(b"_", b"-") != HEADER])
    return headers
