"""Route definitions, and re-exports of the request and response types in `messages`.

A handler is `(ApiRequest) -> ApiResponse`, and `async` if it may have to wait. It raises the errors of `mesh.errors`,
which `agent.common.http.errors` converts to a status and a plain-text message. The server adds the common response
headers.
"""

from collections.abc import Callable, Mapping
from typing import IO, Literal

import msgspec

from agent.common.http.messages import (
    FILTERED_HEADER,
    JSON_TYPE,
    TEXT_TYPE,
)
from agent.common.http.messages import ApiRequest as ApiRequest
from agent.common.http.messages import ApiResponse as ApiResponse
from agent.common.http.messages import Handler as Handler
from agent.common.http.messages import Reply as Reply
from agent.common.http.messages import json_response as json_response
from agent.common.http.messages import text_response as text_response
from agent.common.http.permission import Permission, Precheck

Method = Literal["GET", "PUT", "POST", "DELETE"]
Described = str | tuple[Mapping[str, object], str]  # a parameter's description, after its schema unless it is a string

READ = ("index", "wait", "stale", "consistent", "max_stale", "cached")  # parameters of every cluster state read
READ_HEADERS = (  # response headers of every cluster state read
    "X-Consul-Index",
    "X-Consul-Knownleader",
    "X-Consul-Lastcontact",
    "X-Consul-Effective-Consistency",
    "X-Consul-Query-Backend",
    FILTERED_HEADER,
)

BODY_BYTES_MAX = 512 * 1024  # the default of kv_max_value_size; far larger than any registration


class ResponseSpec(msgspec.Struct, frozen=True):
    """The OpenAPI description of one possible response of a route.

    The field `shape` is the type of the JSON body, or None for plain text. The field `when` is a description of the
    circumstances in which the route returns this response.
    """

    status: int = 200
    shape: object = None
    when: str = ""
    content_type: str | None = None  # overrides the default; empty for no body

    @property
    def media_type(self) -> str:
        """The body's Content-Type."""
        if self.content_type is not None:
            return self.content_type
        return TEXT_TYPE if self.shape is None else JSON_TYPE


NOT_FOUND = ResponseSpec(404, when="Not found")


class Route(msgspec.Struct, frozen=True):
    """A handler for a method and a path pattern such as `/v1/agent/join/:address`.

    `:name` matches one segment. In the last position it matches the rest of the path, which may be empty or contain
    slashes, because IDs can. The pattern with the longest literal prefix wins, then the one with more segments.
    """

    method: Method
    pattern: str
    handler: Handler
    body_bytes_max: int = BODY_BYTES_MAX  # a larger body gets a 413 and is not read
    query: tuple[str, ...] = ()  # supported query parameters, besides `dc` and `pretty`
    body: tuple[str, ...] | None = None  # fields of the JSON body; (): another kind of body; None: no body
    body_schema: Callable[[], Mapping[str, object]] | None = None  # for bodies that `body` cannot describe
    summary: str = ""  # this and the next three fields are for the OpenAPI document
    answer: object = None  # the JSON type of a 200; None: empty body; Never: no 200 except those in `others`
    others: tuple[ResponseSpec, ...] = ()  # further responses, besides the errors common to all routes
    headers: tuple[str, ...] = ()  # response headers, besides those implied by `query`
    make_body_file: Callable[[], IO[bytes]] | None = None  # creates the file for a body too large for memory
    admit: Callable[[ApiRequest], None] | None = None  # may raise a MeshError before the body is read
    permission: Permission | None = None  # every route of the HTTP API has one; probes and the web UI's files do not
    parameters: Mapping[str, Described] = {}  # for the OpenAPI document: its own path and query parameters
    precheck: Precheck | None = None  # for a route with a body whose permission the handler or the servers check

    def __hash__(self) -> int:
        return hash((self.method, self.pattern))
