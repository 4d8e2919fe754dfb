"""The parser's event for trailers. It is a Struct, which would keep `events` from being compiled."""

import msgspec

from mesh.http.fields import Headers


class Trailers(msgspec.Struct, frozen=True, gc=False):
    """The trailers of a chunked body, emitted just before EndOfMessage if there are any.

    Names are in lower case, unless the message is verbatim. Values are trimmed, and hop-by-hop fields are dropped.
    """

    headers: Headers
