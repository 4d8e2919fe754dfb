"""Header changes: a route removes, sets and adds headers of requests and responses."""

import msgspec

from mesh.filters.checks import HEADER_VALUE, TOKEN, Location

_PROTECTED = frozenset(
    (
        "host", "connection", "keep-alive", "proxy-connection", "te",
        "trailer", "transfer-encoding", "upgrade", "http2-settings", "content-length", "expect",
        "x-forwarded-client-cert",
    )
)  # fmt: skip


class HeaderEdits(msgspec.Struct, frozen=True):
    """Header manipulation, applied in the order `remove`, `set` (replace), `add`.

    Names are in lower case. Framing headers, Host and pseudo-headers cannot be edited. Values may contain access log
    operators such as `%DOWNSTREAM_PEER_URI_SAN%`. Write a literal percent sign as `%%`.
    """

    set: tuple[tuple[str, str], ...] = ()
    add: tuple[tuple[str, str], ...] = ()
    remove: tuple[str, ...] = ()

    def describe(self, direction: str) -> str:
        """Describe the edits of a `request` or a `response`, or return "" if there are none."""
        count = len(self.set) + len(self.add) + len(self.remove)
        return f"{count} {direction} header edits" if count else ""


def check_edits(edits: HeaderEdits, place: Location) -> None:
    """Raise InvalidRoute for an invalid or protected header."""
    for field, pairs in (("set", edits.set), ("add", edits.add), ("remove", tuple((one, "") for one in edits.remove))):
        for name, value in pairs:
            here = place.inside(field, name)
            here.require(not name.startswith(":") and name.lower() not in _PROTECTED, "this header cannot be edited")
            here.require(TOKEN.fullmatch(name), "invalid header name")
            here.require_value(HEADER_VALUE.fullmatch(value), value, "has characters that are invalid in a header")
