"""An asynchronous client for the HTTP API of the agent in the same pod."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final, TypeVar

import httpx
import msgspec
import trio

from agent.kubernetes.failures import failure_reason
from agent.parsing.error_texts import code_of_response, code_of_text
from mesh.errors import MeshError, Unreachable

T = TypeVar("T")
Params = Mapping[str, str | int]

REQUEST_TIMEOUT_S: Final = 30.0  # a write may wait for an election
BLOCKING_WAIT_S: Final = 60


class AgentError(MeshError):
    """An error response of the agent. `body` is its text."""

    def __init__(self, request: str, status: int, body: str, code: str = "") -> None:
        super().__init__(f"{request}: {status} {body[:1000]}", code=code or code_of_text(body))
        self.status = status
        self.body = body


class AgentClient:
    """A client for one agent. Its methods raise AgentError for an error response, and Unreachable without one."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self._http = http

    async def call(
        self, method: str, path: str, body: object = None, params: Params | None = None, *, token: str = ""
    ) -> bytes:
        """Send `body` as JSON, or unchanged if it is bytes, and return the response's body.

        `token` replaces the client's ACL token.
        """
        return (await self._send(method, path, body, params, token, REQUEST_TIMEOUT_S)).content

    async def get(self, path: str, as_type: type[T], params: Params | None = None) -> T:
        """Send a GET request and return the decoded response."""
        return msgspec.json.decode(await self.call("GET", path, None, params), type=as_type)

    async def wait(self, path: str, as_type: type[T], index: int, params: Params | None = None) -> tuple[T, int]:
        """Send a blocking query, and return its result and index. With the index 0 it returns immediately."""
        blocking = {**(params or {}), "index": index, "wait": f"{BLOCKING_WAIT_S}s"}
        response = await self._send("GET", path, None, blocking, "", BLOCKING_WAIT_S + REQUEST_TIMEOUT_S)
        index = max(1, int(response.headers.get("X-Consul-Index", "1")))
        return msgspec.json.decode(response.content, type=as_type), index

    async def _send(
        self, method: str, path: str, body: object, params: Params | None, token: str, timeout_s: float
    ) -> httpx.Response:
        content = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        headers = {"X-Consul-Token": token} if token else {}
        try:
            with trio.fail_after(timeout_s):
                response = await self._http.request(method, path, params=params, content=content, headers=headers)
        except (httpx.HTTPError, trio.TooSlowError) as error:
            reason = failure_reason(error)
            raise Unreachable(f"{method} {path}: cannot reach the agent at {self._http.base_url}: {reason}") from error
        if not response.is_success:
            raise AgentError(
                f"{method} {path}", response.status_code, response.text.strip(), code_of_response(response)
            )
        return response


@asynccontextmanager
async def open_agent_client(url: str, token: str = "") -> AsyncIterator[AgentClient]:
    """Yield a client for `http://HOST:PORT` or `unix://PATH`."""
    path = url.removeprefix("unix://") if url.startswith("unix://") else None
    async with httpx.AsyncClient(
        base_url="http://localhost" if path else url,
        headers={"X-Consul-Token": token} if token else {},
        transport=httpx.AsyncHTTPTransport(uds=path, verify=False),  # without TLS; this skips loading the system's CAs
        timeout=None,
        trust_env=False,
    ) as http:
        yield AgentClient(http)
