"""A blocking client for the HTTP API of either side of a migration.

Threads that share it must retry after Unreachable: httpcore's pool can close a connection that another thread has just
taken.
"""

import copy
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

import httpx
import msgspec

from agent.parsing.error_texts import code_of_response, code_of_text
from mesh.errors import MeshError, PermissionDenied, ProtocolError, Unreachable

T = TypeVar("T")
Params = Mapping[str, str | int]

_ERROR_CHARS_MAX: Final = 1000
_QUERY_ID: Final = re.compile(r"^(/v1/query/.{8}).+")  # a credential, so messages have only its start


class ApiError(MeshError):
    """An error response. `body` is its text."""

    def __init__(self, message: str, status: int, body: str, code: str = "") -> None:
        super().__init__(message, code=code or code_of_text(body))
        self.status = status
        self.body = body


class Cluster:
    """A client for one agent. `name` is "Consul" or "Mesh", and `hint` ends the message of a failed connection.

    Its methods raise Unreachable without a response, ApiError for an error response, and PermissionDenied for a
    response that ACLs have filtered. A partial result is therefore never taken for a complete one.

    Every read is consistent. In the default mode, a Consul server that has restarted responds with a part of its data
    while it replays its log, and an agent with `discovery_max_stale` asks any follower.
    """

    def __init__(self, name: str, http: httpx.Client, defaults: Params | None = None, *, hint: str = "") -> None:
        self.name = name
        self.missing_kinds: dict[str, set[str]] = {}  # the kinds of config entries that each build of Consul rejected
        self._http = http
        self._hint = hint
        self._defaults = {key: value for key, value in (defaults or {}).items() if key != "stale"}
        self._before_write: Callable[[], None] = lambda: None

    def __str__(self) -> str:
        return f"{self.name} at {self._http.base_url.copy_with(userinfo=b'')}"

    def guarded(self, before_write: Callable[[], None]) -> "Cluster":
        """Return a client that calls `before_write` immediately before each request other than a GET."""
        client = copy.copy(self)
        client._before_write = before_write
        return client

    def call(
        self, method: str, path: str, body: object = None, params: Params | None = None, *, accept: Sequence[int] = ()
    ) -> httpx.Response:
        """Send `body` as JSON, or unchanged if it is bytes. The statuses in `accept` are not errors."""
        with self.stream(method, path, body, params, accept=accept) as response:
            response.read()
            return response

    def get(self, path: str, as_type: type[T], params: Params | None = None) -> T:
        """Send a GET request and return the decoded JSON."""
        return self.decoded(self.call("GET", path, None, params), as_type)

    def decoded(self, response: httpx.Response, as_type: type[T]) -> T:
        """Return the JSON of a response. Raise ProtocolError if it is something else."""
        try:
            return msgspec.json.decode(response.content, type=as_type)
        except (msgspec.DecodeError, ValueError) as error:
            raise ProtocolError(f"{self} sent an unexpected response to {response.url.path}: {error}") from error

    @contextmanager
    def stream(
        self, method: str, path: str, body: object = None, params: Params | None = None, *, accept: Sequence[int] = ()
    ) -> Iterator[httpx.Response]:
        """Send a request like `call`, and yield the response before its body is read."""
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        params = {**self._defaults, **({"consistent": ""} if method == "GET" else {}), **(params or {})}
        shown = _QUERY_ID.sub(r"\1...", path)
        if method != "GET":
            self._before_write()
        try:
            with self._http.stream(method, path, params=params, content=content) as reply:
                if not reply.is_success and reply.status_code not in accept:
                    reply.read()
                    text = reply.text.strip()[:_ERROR_CHARS_MAX]
                    message = f"{self} responded to {method} {shown} with {reply.status_code}: {text}"
                    raise ApiError(message, reply.status_code, text, code_of_response(reply))
                if reply.headers.get("X-Consul-Results-Filtered-By-ACLs") == "true":
                    raise PermissionDenied(f"the ACL token for {self} may read only a part of {shown}")
                yield reply
        except httpx.HTTPError as error:
            reason = "timed out" if isinstance(error, httpx.TimeoutException) else str(error) or type(error).__name__
            if self._hint and isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
                reason = f"{reason}; {self._hint}"
            raise Unreachable(f"cannot reach {self} ({method} {shown}): {reason}") from error
