"""Runs `mesh check` on an agent's recorded responses, as they are and with every message replaced."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from unittest import mock

import httpx
from click.testing import CliRunner

from agent.cli.main import cli
from mesh.errors import CODE_HEADER

# It matches the patterns for Consul's texts, so it also shows a fallback that ignores the code or the cause.
REWORDED = "Envoy rejected: already in use; no Envoy is connected; cannot decrypt; ACL not found"
# Fields with several words that are names, or the fix itself.
_KEPT = {"Name", "FailingCheck", "Subject", "Advice", "Fix"}

Verdict = tuple[str, str, str, str]  # a finding's group, name, result and fix


def _reword(value: object) -> object:
    if isinstance(value, dict):
        return {key: one if key in _KEPT else _reword(one) for key, one in value.items()}
    if isinstance(value, list):
        return list(map(_reword, value))
    return REWORDED if isinstance(value, str) and " " in value else value


def _reworded_body(response: httpx.Response, body: bytes) -> bytes:
    for texts in ([body], body.splitlines()):  # a tap has one value on each line
        with suppress(ValueError):
            return b"\n".join(json.dumps(_reword(json.loads(text))).encode() for text in texts)
    return REWORDED.encode() if CODE_HEADER in response.headers else body


class _Tee(httpx.SyncByteStream):
    def __init__(self, stream: httpx.SyncByteStream, copy: bytearray) -> None:
        self._stream, self._copy = stream, copy

    def __iter__(self) -> Iterator[bytes]:
        for chunk in self._stream:
            self._copy += chunk
            yield chunk

    def close(self) -> None:
        self._stream.close()


class Recording:
    """The HTTP responses that one command of the CLI got in this process."""

    def __init__(self) -> None:
        self._responses: dict[httpx.URL, tuple[httpx.Response, bytearray]] = {}

    @contextmanager
    def recorded(self) -> Iterator[None]:
        """Replace the recording with the responses to the requests of the block."""
        self._responses.clear()
        send = httpx.HTTPTransport.handle_request

        def record(transport: httpx.HTTPTransport, request: httpx.Request) -> httpx.Response:
            request.headers["accept-encoding"] = "identity"
            response, body = send(transport, request), bytearray()
            response.stream = _Tee(response.stream, body)
            self._responses[request.url] = response, body
            return response

        with mock.patch.object(httpx.HTTPTransport, "handle_request", record):
            yield

    def verdicts(self, url: str, *flags: str) -> list[Verdict]:
        """Return the findings of the recorded `mesh check`, and assert that rewording changes none of them."""
        found = self._replay(url, flags, lambda _response, body: body)
        assert self._replay(url, flags, _reworded_body) == found
        return found

    def _replay(
        self, url: str, flags: tuple[str, ...], edit: Callable[[httpx.Response, bytes], bytes]
    ) -> list[Verdict]:
        def respond(_transport: httpx.HTTPTransport, request: httpx.Request) -> httpx.Response:
            if request.url not in self._responses:
                raise httpx.ConnectError("Connection refused")
            response, body = self._responses[request.url]
            return httpx.Response(response.status_code, headers=response.headers, content=edit(response, bytes(body)))

        with mock.patch.object(httpx.HTTPTransport, "handle_request", respond):
            return check_verdicts(url, *flags)


def check_verdicts(url: str, *flags: str) -> list[Verdict]:
    """Run `mesh check` against the agent at `url`, and return the findings that are not OK, in their order."""
    arguments = ("check", "-format=json", *flags)
    done = CliRunner().invoke(cli, arguments, env={"MESH_HTTP_ADDR": url}, catch_exceptions=False)
    rows = sorted(json.loads(done.stdout)["Findings"], key=lambda one: one["Rank"])
    return [(one["Group"], one["Name"], one["Result"], one["Fix"]) for one in rows if one["Result"] != "ok"]
