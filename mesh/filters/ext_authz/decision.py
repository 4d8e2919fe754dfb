"""A provider's decision, whichever protocol has carried it."""

from typing import Final

from mesh.http.fields import Headers
from mesh.proxy.replies import Reply

# The values of Envoy's `HeaderAppendAction`.
APPEND: Final = 0
ADD_IF_ABSENT: Final = 1
OVERWRITE: Final = 2
OVERWRITE_IF_PRESENT: Final = 3


class Decision:
    """A denial with its `reply`, or else an approval with its changes of the request and of the response."""

    def __init__(self, reply: Reply | None = None) -> None:
        self.reply = reply
        self.removed: set[bytes] = set()  # from the request, before `added` are appended
        self.added: Headers = ()
        self.removed_parameters: set[bytes] = set()  # of the query, likewise
        self.added_parameters: Headers = ()
        self.response_edits: list[tuple[int, bytes, bytes]] = []  # an action, a name and a value


def denial(status: int, headers: Headers, body: bytes) -> Decision:
    """Return the decision to respond with these values. The flag and the details are Envoy's."""
    return Decision(Reply(status, body, "UAEX", headers, "ext_authz_denied"))
