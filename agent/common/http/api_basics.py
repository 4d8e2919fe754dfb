"""The parts of the API's client that do not need httpx."""

from typing import Final
from urllib.parse import quote

from agent.common.parsing.error_texts import code_of_text
from mesh.errors import MeshError, Position

# Mesh's own commands and checks must notice an outage, so they accept no last known result.
UNCACHED: Final = {"cache-control": "must-revalidate"}
PROBE_HEADER: Final = "x-mesh-probe"  # on a request that needs no permission from `mesh acl suggest`


class ApiError(MeshError):
    """An error response. `body` is its text."""

    def __init__(self, message: str, status: int, body: str, code: str = "", position: Position | None = None) -> None:
        super().__init__(message, code=code or code_of_text(body), position=position)
        self.status = status
        self.body = body


def segment(text: str) -> str:
    """Percent-encode a name for use as one URL path segment."""
    return quote(text, safe="")
