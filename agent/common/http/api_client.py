"""The client of an agent's HTTP API, with a blocking transport (`Client`) and an asynchronous one (`AgentClient`).

Both raise ApiError for an error response, and Unreachable if there is no response. They also work with Consul.
"""

import re
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Final

import httpx
import msgspec

from agent.common.http.api_basics import UNCACHED, ApiError
from agent.common.parsing.error_texts import code_of_response, position_of_response
from agent.system.net.reasons import short_reason
from agent.system.progress import move_on_unless_starved
from mesh.errors import Unreachable

Params = Mapping[str, str | int | Sequence[str]]

REQUEST_TIMEOUT_S: Final = 30.0  # a write may wait for an election
_BLOCKED_SHARE: Final = 2 / 3  # of the timeout of a blocking query, in which no response is due
BLOCKING_WAIT_S: Final = 60
ERROR_CHARS_MAX: Final = 1000
TOKEN_HEADER: Final = "X-Consul-Token"


class AgentError(ApiError):
    """An error response of the local agent, whose address the message leaves out."""

    def __init__(self, request: str, status: int, body: str, code: str = "") -> None:
        super().__init__(f"{request}: {status} {body[:ERROR_CHARS_MAX]}", status, body, code)


def is_filtered(response: httpx.Response) -> bool:
    """Return True if ACLs removed results. Agents report that only for requests that carry an ACL token."""
    return bool(response.headers.get("X-Consul-Results-Filtered-By-ACLs") == "true")


def shown_path(path: str) -> str:
    """Return a path for a message. A prepared query's ID is a credential, so only its start is kept."""
    return re.sub(r"^(/v1/query/.{8}).+", r"\1...", path)


class _Base[Http: (httpx.Client, httpx.AsyncClient)]:
    def __init__(self, http: Http, defaults: Params | None = None, *, name: str = "the agent", hint: str = "") -> None:
        """Add the parameters `defaults` to every request. `hint` ends the message of a failed connection."""
        self.name = name
        self._http: Http = http
        self._defaults = defaults or {}
        self._hint = hint

    def __str__(self) -> str:
        return f"{self.name} at {self._http.base_url.copy_with(userinfo=b'')}"

    def _request(self, method: str, path: str, body: object, params: Params | None) -> httpx.Request:
        is_json = not (body is None or isinstance(body, bytes))
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        headers = {"Content-Type": "application/json"} if is_json else UNCACHED if method == "GET" else {}
        query = {**self._defaults, **(params or {})}
        return self._http.build_request(method, path, params=query, content=content, headers=headers)

    @contextmanager
    def _reaching(self, method: str, path: str) -> Iterator[None]:
        """Raise Unreachable for an error of httpx, which becomes its `__cause__`."""
        try:
            yield
        except httpx.HTTPError as error:
            reason = "timed out" if isinstance(error, httpx.TimeoutException) else short_reason(error)
            if self._hint and isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
                reason = f"{reason}; {self._hint}"
            raise Unreachable(f"cannot reach {self} ({method} {shown_path(path)}): {reason}") from error


class Client(_Base[httpx.Client]):
    """A blocking client for one agent."""

    def call(
        self, method: str, path: str, body: object = None, params: Params | None = None, *, accept: Sequence[int] = ()
    ) -> httpx.Response:
        """Send `body` as JSON, or unchanged if it is bytes. The statuses in `accept` are not errors."""
        with self.stream(method, path, body, params, accept=accept) as response:
            response.read()
            return response

    @contextmanager
    def stream(
        self,
        method: str,
        path: str,
        body: object = None,
        params: Params | None = None,
        *,
        accept: Sequence[int] = (),
        timeout: httpx.Timeout | None = None,
    ) -> Iterator[httpx.Response]:
        """Send a request like `call`, and yield the response before its body is read."""
        request = self._request(method, path, body, params)
        if timeout is not None:
            request.extensions["timeout"] = timeout.as_dict()
        with self._reaching(method, path), closing(self._http.send(request, stream=True)) as response:
            self._check(response, path, accept)
            yield response

    def _check(self, response: httpx.Response, path: str, accept: Sequence[int]) -> None:
        if not response.is_success and response.status_code not in accept:
            response.read()
            status, text, request = response.status_code, response.text.strip(), response.request
            message = f"{self} responded to {request.method} {shown_path(path)} with {status}: {text[:ERROR_CHARS_MAX]}"
            raise ApiError(message, status, text, code_of_response(response), position_of_response(response))


class AgentClient(_Base[httpx.AsyncClient]):
    """An asynchronous client for an agent on this host."""

    async def call(
        self, method: str, path: str, body: object = None, params: Params | None = None, *, token: str = ""
    ) -> bytes:
        """Send `body` as JSON, or unchanged if it is bytes, and return the response's body.

        `token` replaces the client's ACL token.
        """
        return (await self._send(method, path, body, params, token, REQUEST_TIMEOUT_S)).content

    async def get[T](self, path: str, as_type: type[T], params: Params | None = None) -> T:
        """Send a GET request and return the decoded response."""
        return msgspec.json.decode(await self.call("GET", path, None, params), type=as_type)

    async def wait[T](self, path: str, as_type: type[T], index: int, params: Params | None = None) -> tuple[T, int]:
        """Send a blocking query, and return its result and index. With the index 0 it returns immediately."""
        blocking = {**(params or {}), "index": index, "wait": f"{BLOCKING_WAIT_S}s"}
        response = await self._send("GET", path, None, blocking, "", BLOCKING_WAIT_S + REQUEST_TIMEOUT_S)
        index = max(1, int(response.headers.get("X-Consul-Index", "1")))
        return msgspec.json.decode(response.content, type=as_type), index

    async def _send(
        self, method: str, path: str, body: object, params: Params | None, token: str, timeout_s: float
    ) -> httpx.Response:
        request = self._request(method, path, body, params)
        if token:
            request.headers[TOKEN_HEADER] = token
        idle_s = timeout_s * _BLOCKED_SHARE if "wait" in request.url.params else 0.0
        with self._reaching(method, path):
            with move_on_unless_starved(timeout_s - idle_s, after_s=idle_s) as deadline:
                response = await self._http.send(request)
            if deadline.cancelled_caught:
                raise httpx.TimeoutException("")
        if not response.is_success:
            text, code = response.text.strip(), code_of_response(response)
            raise AgentError(f"{method} {shown_path(path)}", response.status_code, text, code)
        return response


@asynccontextmanager
async def open_agent_client(url: str, token: str = "") -> AsyncIterator[AgentClient]:
    """Yield a client for `http://HOST:PORT` or `unix://PATH`."""
    path = url.removeprefix("unix://") if url.startswith("unix://") else None
    async with httpx.AsyncClient(
        base_url="http://localhost" if path else url,
        headers={TOKEN_HEADER: token} if token else {},
        transport=httpx.AsyncHTTPTransport(uds=path, verify=False),  # without TLS; this skips loading the system's CAs
        timeout=None,
        trust_env=False,
    ) as http:
        yield AgentClient(http)
