"""Request and response objects for API handlers.

They are plain classes, like those of `mesh.http.head`, because they are created for every request. Do not modify an
object that is shared.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import IO, Final

import msgspec

from agent.common.http.body_types import check_body
from agent.common.http.large_body import LargeBody
from agent.common.http.params import Params
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.errors import Code, InvalidRequest, MeshError, Refused, UnknownDatacenter
from mesh.http.fields import Headers
from mesh.model.command import CommandResult, Rejected
from mesh.model.query import Consistency, ReadMeta, ReadOptions
from mesh.parsing.strict_json import DOCUMENT_VALUES_MAX, decode

JSON_TYPE: Final = "application/json"
TEXT_TYPE: Final = "text/plain; charset=utf-8"

EFFECTIVE_CONSISTENCY: Final = {"default": "leader", "consistent": "consistent", "stale": "stale"}

type TextHeaders = tuple[tuple[str, str], ...]

USER_HEADER: Final = "X-Mesh-User"  # names the user of a login for the audit log
FILTERED_HEADER: Final = "X-Consul-Results-Filtered-By-ACLs"
FILTERED_BY_ACLS: Final = ((FILTERED_HEADER, "true"),)


class ApiRequest:
    """An API request. `path` is raw, as received. `captures` are percent-decoded once, after route matching."""

    __slots__ = (
        "authorizer",
        "body",
        "body_file",
        "captures",
        "client_address",
        "fields",
        "headers",
        "is_from_users_port",
        "method",
        "on_denial",
        "params",
        "path",
        "token",
    )  # fmt: skip

    def __init__(
        self,
        method: str,  # handlers see HEAD requests as GET
        path: str,
        params: Params,
        headers: Mapping[str, str] | None = None,  # lower-case names; the first of repeated headers wins
        body: bytes = b"",
        *,
        captures: Mapping[str, str] | None = None,
        fields: tuple[str, ...] = (),  # the JSON body fields that the route accepts
        client_address: str = "",  # IP address, empty on a unix socket
        token: str = "",  # the ACL token's secret, empty if there is none
        is_from_users_port: bool = False,
    ) -> None:
        self.method = method
        self.path = path
        self.params = params
        self.headers = headers or {}
        self.body = body
        self.body_file: IO[bytes] | None = None  # the spooled body, positioned at its end; the handler closes it
        self.captures = captures or {}
        self.fields = fields
        self.client_address = client_address
        self.token = token
        self.is_from_users_port = is_from_users_port
        self.authorizer: AclAuthorizer = ALLOW_ALL  # the caller's permissions, for handlers that authorize
        self.on_denial: Callable[[ApiRequest, MeshError], MeshError] | None = None  # returns the error to send

    def with_params(self, params: Params) -> ApiRequest:
        """Return a copy of the request with the query parameters `params`.

        The copy does not carry the caller's resolved ACL permissions, so it must be authorized again.
        """
        return ApiRequest(
            self.method,
            self.path,
            params,
            self.headers,
            self.body,
            captures=self.captures,
            fields=self.fields,
            client_address=self.client_address,
            token=self.token,
            is_from_users_port=self.is_from_users_port,
        )

    def capture(self, name: str, missing: str = "") -> str:
        """Return the value of the path parameter `:name`.

        If the value is empty and `missing` is given, raise InvalidRequest with `missing` as the message.
        """
        value = self.captures[name]
        if not value and missing:
            raise InvalidRequest(missing)
        return value

    def json(self) -> object:
        """Decode and type-check the JSON body. Raises MalformedJson, which becomes a 400 with Consul's message."""
        value = decode(self.body, values_max=DOCUMENT_VALUES_MAX)
        if self.fields:
            check_body(value, self.fields)
        return value

    def read_options(self) -> ReadOptions:
        """Return the request's blocking query and consistency options. Raise InvalidRequest if they are invalid."""
        return self.params.read_options()

    def check_datacenter(self, own: str) -> None:
        """Raise UnknownDatacenter if the request names a datacenter other than `own`. Used by agent-local endpoints."""
        wanted = self.params.datacenter()
        if wanted and wanted != own:
            raise UnknownDatacenter("No path to datacenter")


type Send = Callable[[bytes], Awaitable[None]]


class ApiResponse:
    """An API response. The server adds Content-Length, Vary, Date and the configured headers.

    If `stream` is set, the server calls it to send the body in pieces. It is cancelled when the client disconnects or
    the agent stops. Only the write timeout applies to it.
    """

    __slots__ = ("body", "content_type", "headers", "large", "sent", "status", "stream")

    def __init__(
        self,
        status: int = 200,
        body: bytes = b"",
        content_type: str = TEXT_TYPE,
        headers: TextHeaders = (),
        stream: Callable[[Send], Awaitable[None]] | None = None,
    ) -> None:
        self.status = status
        self.body = body
        self.content_type = content_type
        self.headers = headers
        self.stream = stream
        self.large: LargeBody | None = None  # the source of `body`, if it was encoded in slices
        self.sent: Sent | None = None  # the cached encoding, for a response that is reused


class Sent:
    """The cached bytes of an encoded response, which can be reused until its Date header is out of date."""

    __slots__ = ("common", "compressed", "data", "second")

    def __init__(self, data: bytes, second: int, common: Headers, *, compressed: bool) -> None:
        self.data = data
        self.second = second
        self.common = common
        self.compressed = compressed

    def fits(self, second: int, common: Headers, *, compressed: bool) -> bool:
        """Return whether the cached response bytes can be sent again.

        They can if they were encoded in the same Unix second, with the same server-wide headers (`common`), and with
        the same choice of gzip compression.
        """
        return self.second == second and self.common is common and self.compressed == compressed


type Reply = ApiResponse | Awaitable[ApiResponse]
"""A handler's result: a response that is ready, which needs no task, or an awaitable response."""
type Handler = Callable[[ApiRequest], Reply]


def json_response(value: object, *, status: int = 200, headers: TextHeaders = ()) -> ApiResponse:
    """Return a response with `value` (dicts, sequences, scalars, Structs) encoded as JSON."""
    return ApiResponse(status, msgspec.json.encode(value), JSON_TYPE, headers)


def empty_response() -> ApiResponse:
    """Return a 200 with an empty body, as Consul does for writes without a result."""
    return ApiResponse()


def text_response(text: str, *, status: int = 200, headers: TextHeaders = ()) -> ApiResponse:
    """Return a plain-text response. All errors use this format."""
    return ApiResponse(status, text.encode("utf-8", "replace"), TEXT_TYPE, headers)


def query_headers(meta: ReadMeta, options: ReadOptions) -> TextHeaders:
    """Return the X-Consul-* headers for a read of replicated state, spelled as Consul sends them."""
    last_contact_ms = max(0, round(meta.last_contact_s * 1000)) if meta.last_contact_s else 0
    headers = index_header(meta.index) + _freshness_headers(
        last_contact_ms, options.consistency, known_leader=meta.known_leader
    )
    return headers + FILTERED_BY_ACLS if meta.is_less else headers


@lru_cache(maxsize=256)
def _freshness_headers(last_contact_ms: int, consistency: Consistency, *, known_leader: bool) -> TextHeaders:
    return (
        ("X-Consul-Knownleader", "true" if known_leader else "false"),
        ("X-Consul-Lastcontact", str(last_contact_ms)),
        ("X-Consul-Effective-Consistency", EFFECTIVE_CONSISTENCY[consistency]),
        ("X-Consul-Query-Backend", "blocking-query"),
    )


def index_header(index: int) -> TextHeaders:
    """Return the X-Consul-Index header. It is at least 1, because clients take 0 to mean "do not block"."""
    return (("X-Consul-Index", str(max(1, index))),)


def require_applied(result: CommandResult, *, prefix: str = "") -> bool:
    """Return whether a write to the cluster's state took effect. A failed compare-and-set returns False.

    If the state machine rejected the write, raise Refused. The message is `prefix` followed by the reason.
    """
    if isinstance(result, Rejected):
        raise Refused(prefix + result.reason, code=result.code or Code.OTHER)
    return result.ok
